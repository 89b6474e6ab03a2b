"""
Checks a class against a server's data directory, before the server starts. The server calls these through
`txraft.features`.

`check_class` serves `--check-config`, and `new_version` each start.
"""
