"""
Makes a backup of an earlier state from a server's history: `raftctl backup --before`.

- `service` runs in the server. It prunes the history, and starts one *director* at a time.
- `director` is the program of that process. It reads the files, so that the server's interpreter serves only clients.
- `route` finds the snapshot to begin with, the code of each entry, and the digests to compare.
- `replaying` follows that route, with one child of `txraft.deploy.source_archive` for each code.

`txraft.storage.history` has the files.
"""
