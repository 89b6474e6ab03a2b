"""
Job queues. `state` is replicated, and `working` is the client's side.

To save a round trip, a worker may get a job before its loop asks for it: with the answer to a finish, or in a batch
(`prefetching`). The servers can't know whether such a job has begun. So a job's last attempt is never prefetched, and
an expired lease uses an attempt. Only the first batch that a job is lost in uses none, and the job then runs alone. The
payloads of a batch travel by query, so the state never depends on their encoded size.

Idle workers have no leases, which would cost entries all day. A queue without jobs holds a roll call instead. For the
same reason, `put` starts no job for an idle worker, which may be dead: a short lease would repeat jobs, and a whole one
would delay them.
"""

from txraft.compat.moved import also_has_names_of
from txraft.parts.jobs.records import Claimed, Failed, JobInfo, QueueInfo, Totals
from txraft.parts.jobs.state import Jobs, on_failed

__all__ = ["Claimed", "Failed", "JobInfo", "Jobs", "QueueInfo", "Totals", "on_failed"]

also_has_names_of(__name__, "txraft.parts.jobs.state", "txraft.parts.jobs.working")
