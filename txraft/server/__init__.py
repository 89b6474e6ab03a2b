"""
Puts a server together (`plan`, `assembly`) and runs it: `tap` for `twistd`, `embedded` in another program.

- `assembly` is the one place that picks the real disk and sockets.
- Old objects are frozen, so that Python's garbage collector doesn't pause a server with a large state (`collector`).
- The default of a new field is checked at the start, against the end of the log (`new_version`). A replay can't do
  that, since it can't tell whether a field is still new.
"""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.server.service")
