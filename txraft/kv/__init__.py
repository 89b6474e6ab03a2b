"""
A replicated key-value store for Redis clients and telnet.

- `store`: everything that runs in `apply`, and must therefore behave identically on every server. It may not import
  `server`.
- `server`: the Redis port. It parses requests, keeps the state of connections, and sends replies.
- `plugin` registers both with txraft, and `options` defines their keys in raft.conf.

A request goes from `server.parser` through `store.commands` into the log, and from there to `store.machine`.
"""
