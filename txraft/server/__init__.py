"""
Puts a server together (`plan`, `assembly`) and runs it: `tap` for `twistd`, `embedding` in another program.

- `assembly` is the one place that picks the real disk and sockets.
- An embedded call uses the ordinary client and the ordinary port, joined in memory (`direct`). So permissions, limits
  and quarantine are implemented only once.
- A command is never interrupted, since it could catch the exception, and replicas would differ. Instead, a thread reads
  the stack of a blocked reactor, and logs the call (`hangs`). If a stop has waited for too long, that thread ends the
  process as in a crash.
- The default of a new field is checked at the start, against the end of the log (`new_version`). A replay can't do
  that, since it can't tell whether a field is still new.
"""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.server.service")
