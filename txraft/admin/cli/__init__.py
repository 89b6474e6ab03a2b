"""The programs `raftctl`, `reconfigure` and `log_reader`. `raftctl.COMMANDS` names the module of each command."""
