"""
Source archives: copies of the user's code in a data directory, and the child processes that replay a log with them.

A restarted server may no longer have the code that its log needs. `txraft.deploy.replay.replay_job` defines the
interface that the node uses to run such code.

- `collecting` reads the user's modules at startup. `late_imports` makes the server's later imports use these bytes.
- `archives` defines the file format, and manages the directory.
- `service` is the node's `ISourceArchive`. It starts a `process`, and talks to it with the protocol in `channel`.
- `child` is the program of that process. `shadowing` makes it import from the archive instead of the installed files,
  and `old_files` does the same for data files.

A source archive never runs in the server's own process, nor in that of `raftctl`. The children of `raftctl rehearse`
run it, but only as the owner of the data directory.
"""
