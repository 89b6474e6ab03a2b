"""
The programs `raftctl`, `reconfigure` and `log_reader`. `raftctl.COMMANDS` maps each subcommand to its module.

- `raftctl lock` must terminate the user's command even if raftctl itself is killed or frozen. So a second process,
  `watchdog`, runs the command and terminates it at a deadline, which each lock renewal extends.
- `raftctl copy-code` starts in `copy_code`. `copy_imports` rewrites the imports in the copy, and `active_code` finds
  the code that a server is running.
- When run as root, a subcommand writes files as the owner of the data directory (see `owners`). It never calls `chown`
  on a new file.
"""
