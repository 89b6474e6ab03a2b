"""
What operators can do with jobs. `txraft.features` leads here.

`routes`, `answers` and `operations` are the server's side. `command` and `cancel_all` are `raftctl jobs`. Both sides
can put a job with `requests`.
"""
