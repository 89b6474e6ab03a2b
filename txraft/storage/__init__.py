"""
What a server keeps on disk: the log, its term and vote, its identity, and snapshots.

`store` is what the node uses. It puts the other modules together:

- `segment` describes the log's files, `wal` writes them, and `recovery` reads them at a start, into a
  `run_list`.
- `state_file` has term, vote and identity.
- `snapshot_file` describes, writes and reads one snapshot. `snapshots` manages their directory.
- `history` keeps the files that compaction no longer needs, and `history_reader` reads them with the live ones.
- `files` has every system call. `writer` is the thread that makes them.
- `replacement` notices when an operator replaces a directory of a running server.
- `stopped` is for tools that read or change the data of a stopped server.

Each module with a file format also lists what a crash can leave, and what the next start does about it.

- A failed sync is fatal. The operating system may have dropped the data, and the next sync would succeed without it.
- Each write of the log is one record, so a crash can tear only the last record. Segments are filled with zeros in
  advance, or only reserved while records are large. A torn record thus has sectors that were never written, and can be
  told from damage, which is refused.
- A start verifies the checksums of all records, since an older snapshot may need them one day. It decodes only those
  that the server keeps in memory (`StartNeeds`).
- A snapshot counts only after the server has read it back, renamed it and synced the directory. Then the log may
  shrink. The next start discards a log that doesn't fit the newest snapshot, so a crash in between needs no special
  case.
- A snapshot's digest covers two CRCs of each record, so it finds damaged and misplaced records without hashing the
  data. Replicas are compared by another digest.
- Only the writer's thread touches these files. So while the disk hangs, the server still answers its peers, and can
  step down. A server with a `Database` can't, because SQLite works on the reactor's thread.
- `--check-config` reads the data of a running server without its lock (`peeking`).
"""
