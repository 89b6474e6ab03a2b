"""
`Database`: SQLite as a part of a state machine.

The central rule: **the SQLite file is only a cache.** The authoritative data is in the snapshot and the log. The file
is anonymous and is never synced, so a restarted server can't find it, let alone trust it.

| module | job |
|---|---|
| `state` | the public class. Clients import it, so it must not need apsw |
| `store` | owns the connection, and runs statements, scripts and migrations: see `txraft.typed.model.stores` |
| `shared_transaction` | a savepoint for each command, the size limit, and when SQLite commits |
| `query_timer` | interrupts slow queries, and logs slow commands |
| `frozen` | a point-in-time image of the database, which produces snapshot chunks and digests |
| `receiving` | reads those chunks, without apsw |
| `sums` | updates each table's digest incrementally |
| `connection` | a connection that runs only statements that give the same result on every server |
| `revision_rules` | the behavior that differs between revisions, so that old entries replay as they first ran |
| `hooks` | detects statements from release 0.4 that depend on the application's apsw hooks |
| `engine` | txraft's private instance of apsw |
| `dates` | SQL's date functions, using the cluster's clock |
| `values` | converts Python values to parameters, and rows to objects |
| `counters` | preserves AUTOINCREMENT counters across a migration |
| `schema` | creates the tables, and checks that they match the declared schema |
| `extending` | the schema changes that a higher version may make without a migration, or that a migration leaves out |
| `scripts`, `trial` | an operator's SQL script, and its dry run before it is proposed |
| `doubts` | warnings about a schema |
| `typos` | compiles a class's statements for `--check-config` |
| `blanking` | zeroes unused bytes, to keep deleted data out of snapshots |
| `importing`, `source_file`, `exporting` | import from and export to an ordinary SQLite file |
| `column_types`, `conversions` | refuse imported values that don't fit their column's type, and propose an `UPDATE` |
| `misfits` | warnings about imported values whose meaning changes |
| `indexes` | finds indexes that have become stale under a different SQLite version |
| `pages` | the page store, with checksums, and frozen views of it for forked children |
| `tokens` | a minimal SQL tokenizer |
| `operators` | the functions behind `raftctl sql` and the dashboard |
| `admin` | the routes and the `raftctl` commands |
| `machine_files` | the server's services for the file: its directory, its failures, and the check of indexes |

- SQLite accesses its file through a page table with checksums, and has no write-ahead log. A forked child reads a
  frozen copy of that table, while changed pages are written to new locations. So no checkpoint blocks the server, and
  corruption stops the server before it gets into a snapshot.
- A snapshot zeroes the bytes that no row uses, and moves nothing. `VACUUM` would give a restored server different pages
  and rowids from a running server, and therefore different results.
- txraft loads its own instance of SQLite. So the application's hooks and limits can't change a result, and no mutex
  held by one of the application's threads stays locked in a forked child.
- Each command is a savepoint in a shared transaction. ROLLBACK is refused and a write is never interrupted, since
  either would end that transaction.
- A committed entry must succeed. So without a migration, a higher version may only make additions that can't fail on
  any existing row. The tables follow the schema in the entry, not the one in the server's class. All triggers are
  recreated, so that they fire in the same order as in a new cluster.
"""
