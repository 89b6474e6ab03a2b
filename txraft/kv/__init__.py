"""
A replicated key-value store for Redis clients and telnet.

- `machine`: the state machine, its commands as bytes, and its snapshots.
- `versions`: what began with which version of the machine.
- `values`: the keys with their values, and the types of results. `containers` has the collections.
- `capacity`: the limit of the state. `garbage` frees large values in slices. `upkeep` drives both.
- `calls`: commands that the machine knows by name. They are in `strings`, `hashes`, `sets` and `sorted_sets`.
- `decimals`: sums of decimal numbers.
- `glob`: the patterns of KEYS and SCAN.
- `resp`: parses requests and formats replies, in the Redis protocol and as plain lines.
- `commands`: the table of Redis commands.
- `connection`: the state of a connection, and the commands about it.
- `transactions`: MULTI, EXEC and WATCH.
- `budget`: the limits of one script or transaction. `costs` has the prices of commands.
- `scripts`: Lua scripts. `interpreter` runs them, with `metering`, `lua_states` and the files in `lua/`. `sandbox` runs
  those in entries of version 2.
- `notifications`: tells subscribers which keys change.
- `server`: connections, and the port.
- `options`: the keys in raft.conf.
- `plugin`: makes the store known to txraft.
"""
