"""
Assembles a server (`plan`, `assembly`) and runs it: `tap` under `twistd`, and `embedded` inside another program.

- `assembly` is the only place that chooses the real disk and sockets.
- Long-lived objects are frozen with `gc.freeze`, so that Python's garbage collector doesn't pause a server with a large
  state (`collector`).
- The default of a new field is checked at startup, against the end of the log (`new_version`). A replay can't do that,
  since it can't tell whether a field is still new.
"""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.server.service")
