"""
The programs `raftctl`, `reconfigure` and `log_reader`. `raftctl.COMMANDS` names the module of each command.

- `raftctl lock` must end its command even if raftctl itself is killed or frozen. So a second process, `watchdog`, runs
  the command, and ends it at a deadline that each renewal of the lock moves.
- `raftctl copy-code` begins in `copy_code`. `copy_imports` rewrites the imports of the copy, and `active_code` finds
  the code that a server runs.
- Run as root, a command writes as the owner of the data directory (`owners`). It never calls `chown` on a new file.
"""
