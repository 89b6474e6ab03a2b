"""
Runs a server inside another program. Start reading at `embedding`.

The calls of a typed class go through `txraft.client.embedded`, which a plugin's server doesn't load.
"""
