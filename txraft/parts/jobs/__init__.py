"""Job queues. `state` is replicated, and `working` is the client's side."""

from txraft.compat.moved import also_has_names_of
from txraft.parts.jobs.records import Claimed, Failed, JobInfo, QueueInfo, Totals
from txraft.parts.jobs.state import Jobs, on_failed

__all__ = ["Claimed", "Failed", "JobInfo", "Jobs", "QueueInfo", "Totals", "on_failed"]

also_has_names_of(__name__, "txraft.parts.jobs.state", "txraft.parts.jobs.working")
