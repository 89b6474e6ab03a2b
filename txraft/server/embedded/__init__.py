"""
Runs a server inside of another program. Start at `embedding`.

An embedded call uses the ordinary client and the ordinary port, joined in memory (`direct`). So permissions, limits and
quarantine are implemented only once.
"""
