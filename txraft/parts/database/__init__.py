"""
`Database`: SQLite as a part of a machine.

The one rule: **the SQLite file is only a cache.** The truth is in the snapshot and the log. The file has no name and is
never synced, so no start can find it, let alone trust it.

| module | job |
|---|---|
| `state` | the public class. Clients import it, so it needs no apsw |
| `store` | holds the connection, and runs statements, scripts and migrations: see `txraft.typed.model.stores` |
| `shared_transaction` | a savepoint for each command, the size limit, and when SQLite commits |
| `query_timer` | interrupts slow queries, and logs slow commands |
| `frozen` | an image of the rows at one moment, with its chunks and digests |
| `receiving` | reads those chunks, without apsw |
| `sums` | keeps each table's digest up to date |
| `connection` | one connection, which runs only statements that give the same result on every server |
| `revision_rules` | what differs between revisions, so that old entries replay as they ran |
| `hooks` | finds statements of release 0.4 that need the program's hooks of apsw |
| `engine` | txraft's own instance of apsw |
| `dates` | SQL's date functions, with the cluster's clock |
| `values` | parameters, and rows as objects |
| `counters` | AUTOINCREMENT across a migration |
| `schema` | the tables: how they are made, and whether they are as declared |
| `extending` | what a higher version may add to the tables |
| `scripts`, `trial` | an operator's script, and its trial before the entry |
| `doubts` | warnings about a schema |
| `blanking` | keeps deleted data out of snapshots |
| `importing`, `source_file`, `exporting` | from and to an ordinary SQLite file |
| `misfits` | warnings about imported values whose meaning changes |
| `indexes` | finds indexes that another SQLite has made stale |
| `pages` | the file, with checksums, and frozen views of it for forked children |
| `tokens` | the words of SQL |
| `operators` | what `raftctl sql` and the dashboard need |

- SQLite reaches its file through a table of pages with checksums, and has no write-ahead log. A forked child reads a
  frozen copy of that table, while changed pages go to new places. So no checkpoint blocks the server, and damage stops
  the server before it gets into a snapshot.
- A snapshot blanks what no row uses, and moves nothing. `VACUUM` would give a restored server other pages and rowids
  than a running one, and so other results.
- txraft loads its own instance of SQLite. So the program's hooks and limits change no result, and no mutex of the
  program's threads stays locked in a child.
- Each command is a savepoint in a shared transaction. ROLLBACK is refused and a write is never interrupted, since
  either would end that transaction.
- A committed entry must succeed. So without a migration, a higher version may only make additions that can't fail on
  any existing row. The tables follow the schema in the entry, and not the server's class. All triggers are made again,
  so that they fire in the same order as in a new cluster.
"""
