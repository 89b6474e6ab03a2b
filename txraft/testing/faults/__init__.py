"""What goes wrong in a simulated run. `profiles` says how often, `schedule` says when, and `kinds` does it."""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.testing.faults.kinds")
