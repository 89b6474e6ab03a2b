"""
What operators can do with a `Database`. `txraft.features` leads here.

`routes`, `answers` and `operations` are the server's side. `command` has `raftctl sql` and `raftctl export`, `writing`
has `raftctl sql --write`, and `import_command` has `raftctl import`.
"""
