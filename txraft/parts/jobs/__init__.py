"""Job queues. `state` is replicated, and `working` is the client's side."""

from txraft.compat.moved import also_has_names_of
from txraft.parts.jobs.state import Claimed, Failed, Jobs, QueueInfo, Totals

__all__ = ["Claimed", "Failed", "Jobs", "QueueInfo", "Totals"]

also_has_names_of(__name__, "txraft.parts.jobs.state", "txraft.parts.jobs.working")
