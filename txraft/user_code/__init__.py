"""
Determines what the user's code consists of, so that a server can detect when that code changes.

- `fingerprint` hashes the state machine's source. `modules` finds that source, and `syntax` serializes it.
- `libraries` finds the distributions that the source imports.
- `dependencies` adds the other modules and data files that the import loads. To find them, `import_trace` runs `tracer`
  in a child process, whose writes go to an `overlay`.
- `layout` and `ownership` decide which files are the user's.
- `launching` and `references` let a child process import the state machine.
- `loaded` and `staleness` detect files that have changed since their import.
- `originals` provides the original data files to an old class that was copied for a migration.
- `old_imports` resolves the former import paths that such a copy, or a source archive, may contain.
"""
