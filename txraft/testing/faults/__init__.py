"""Fault injection for simulated runs. `profiles` sets the rates, `schedule` the times, and `kinds` applies them."""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.testing.faults.kinds")
