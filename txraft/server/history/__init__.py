"""
Makes a backup of an earlier state from a server's history: `raftctl backup --before`.

- `service` runs in the server. It prunes the history, and starts one *restore worker* at a time.
- `worker` is the program of that process. It reads the files, so that the server's interpreter serves only clients.
- `replay_plan` finds the snapshot to begin with, the code of each entry, and the digests to compare.
- `replaying` executes that plan, with one child of `txraft.deploy.source_archive` for each code.

`txraft.storage.history` has the files.
"""
