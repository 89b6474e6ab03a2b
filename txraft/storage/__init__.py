"""
What a server keeps on disk: the log, its term and vote, its identity, and snapshots.

The node uses `store`, which combines the other modules:

- `segment` defines the format of the log files, `wal` writes them, and `recovery` reads them at startup, into a
  `run_list`.
- `state_file` stores the term, the vote and the identity.
- `snapshot_file` defines, writes and reads one snapshot. `snapshots` manages the snapshot directory, and
  `snapshot_store` runs that on the writer thread.
- `history` keeps the files that compaction no longer needs, and `history_reader` reads them together with the live
  files.
- `files` makes every system call. `writer` is the thread on which they run.
- `replacement` detects when an operator replaces a directory of a running server.
- `stopped` is for tools that read or change the data of a stopped server.

Each module with a file format also lists what a crash can leave behind, and how the next start handles it.

- A failed sync is fatal. The operating system may have dropped the data, and the next sync would succeed without it.
- Each write to the log is one record, so a crash can tear only the last record. Segments are zero-filled in advance, or
  only preallocated while records are large. A torn record thus has sectors that were never written, which distinguishes
  it from damage. A damaged log is refused.
- Startup verifies the checksums of all records, since an older snapshot may need them one day. It decodes only those
  that the server keeps in memory (`StartNeeds`).
- A snapshot is used only after the server has read it back, renamed it and synced the directory. Then the log may be
  compacted. The next start discards a log that doesn't match the newest snapshot, so a crash in between needs no
  special case.
- A snapshot's digest covers two CRCs per record, so it detects damaged and misplaced records without hashing the data.
  Replicas are compared by a different digest.
- Only the writer thread touches these files. So while the disk hangs, the server still answers its peers, and can step
  down. A server with a `Database` can't, because SQLite runs on the reactor thread.
- `--check-config` reads the data of a running server without taking its lock (`peeking`).
"""
