"""
What operators can do with locks. `txraft.features` leads here.

`routes`, `answers` and `operations` are the server's side, and `command` is `raftctl lock`. Both sides can call the
part with `requests`.

`raftctl lock` must terminate the user's command even if raftctl itself is killed or frozen. So a second process,
`watchdog`, runs the command and terminates it at a deadline, which each lock renewal extends.
"""
