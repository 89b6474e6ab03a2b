"""
A replicated key-value store for Redis clients and telnet.

- `store`: all that runs in `apply`, and so must be the same on every server. It may not import `server`.
- `server`: the Redis port. It parses requests, keeps the state of connections, and sends replies.
- `plugin` makes both known to txraft, and `options` has their keys in raft.conf.

A request goes from `server.parser` through `store.commands` into the log, and from there to `store.machine`.
"""
