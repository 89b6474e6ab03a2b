"""
The configuration file, raft.conf.

- `keys`: the table of keys, with default and explanation of each. `txraft.config_values` has the kinds of values.
- `sources`: finds the settings in a file, in the environment and on the command line.
- `reading`: makes a checked `Config` of them.
- `report`: what `--check-config` and the log say about a valid configuration.
- `reference`: writes a raft.conf with every key, for `twistd raftcore --list-keys`.
- `plugins`: finds the state machine that a file names.
- `embedded`: the settings of a server inside of another program.
- `disk`: makes the log store for a configuration.
"""
