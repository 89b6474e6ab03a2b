"""
The configuration file, raft.conf.

- `keys`: the table of keys, with the default and description of each. The value types are in `txraft.config_values`.
- `sources`: collects the settings from a file, the environment and the command line.
- `reading`: validates the settings and builds a `Config`.
- `data_paths`: finds the paths that would hide the data, or expose it to logrotate.
- `report`: what `--check-config` and the log say about a valid configuration.
- `reference`: generates a raft.conf with every key, for `twistd raftcore --list-keys`.
- `plugins`: finds the state machine that a configuration names.
- `embedded`: the settings of a server that is embedded in another program.
- `disk`: creates the log store for a configuration.
"""
