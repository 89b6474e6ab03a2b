"""
What operators can do with a typed class. `txraft.features` leads here.

- `routes`, `answers` and `application` are the server's side, and `call` has `raftctl call` and `raftctl show`. Work
  that grows with the state runs in a forked child, which doesn't block the server and sees the state as of one entry.
- `follow` has `raftctl follow`.
- `method_counts` has the route and the metrics for the calls of each method.
- `raftctl copy-code` starts in `copy_code`. `copy_imports` rewrites the imports in the copy, and `active_code` finds
  the code that a server is running.
"""
