"""
Runs a server inside another program. Start reading at `embedding`.

An embedded call uses the ordinary client and the ordinary client port, connected in memory (`direct`). So permissions,
limits and quarantine are implemented only once.
"""
