"""
Finds out what the user's code consists of, so that a server notices when that code changes.

- `fingerprint` hashes the state machine's source, and `libraries` finds the distributions that the source imports.
- `dependencies` adds the other modules and data files that the import loads. To find them, `import_trace` runs
  `tracer` in a child process, whose writes go to an `overlay`.
- `layout` and `ownership` say which files are the user's.
- `launching` and `references` let a child process import the state machine.
- `loaded` and `staleness` notice files that have changed since their import.
- `originals` gives the copy of an old class, from which a migration reads, the data files that it had.
"""
