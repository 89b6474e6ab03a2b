"""
The programs `raftctl`, `reconfigure` and `log_reader`. `raftctl.COMMANDS` maps each subcommand to its module. The
subcommands for typed classes and their parts lie beside those features, in their `admin` packages.

When run as root, a subcommand writes files as the owner of the data directory (see `owners`). It never calls `chown` on
a new file.
"""
