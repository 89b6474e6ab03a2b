"""
Makes a backup of an earlier state from a server's history: `raftctl backup --before`.

- `service` runs in the server. It prunes the history, and starts one *restore worker* process at a time.
- `worker` is the main program of that process. It reads the files, so that the server's interpreter stays free for
  clients.
- `replay_plan` finds the snapshot to start from, the code version for each entry, and the digests to compare.
- `replaying` executes that plan, with one child process of `txraft.deploy.source_archive` for each code version.

`txraft.storage.history` manages the files.
"""
