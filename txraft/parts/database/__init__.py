"""
`Database`: SQLite as a part of a machine.

The one rule: **the SQLite file is only a cache.** The truth is in the snapshot and the log. The file has no name and is
never synced, so no start can find it, let alone trust it.

| module | job |
|---|---|
| `state` | the public class. Clients import it, so it needs no apsw |
| `store` | transactions, limits, snapshots and migrations: what `txraft.typed.model.stores` asks for |
| `connection` | one connection, which runs only statements that give the same result on every server |
| `engine` | txraft's own instance of apsw |
| `dates` | SQL's date functions, with the cluster's clock |
| `values` | parameters, and rows as objects |
| `counters` | AUTOINCREMENT across a migration |
| `schema` | the tables: whether they are as declared, and a digest of their rows |
| `indexes` | finds indexes that another SQLite has made stale |
| `pages` | the file, with checksums, and frozen views of it for forked children |
| `tokens` | the words of SQL |
| `operators` | what `raftctl sql` and the dashboard need |
"""
