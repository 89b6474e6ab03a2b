"""
A fast path for `read_lease`: a lone query is answered on arrival, since a flush would cost more than the query.

This only applies to a client port's waiter whose `txraft_is_alone` is true. Such a caller's next request comes from the
network, so an immediate answer can't cause an endless loop. The flag also means that few connections have requests in
this reactor turn; many queries are faster as a batch. All other reads wait for the flush, as does any read that finds
other work pending.
"""

from __future__ import annotations

from collections.abc import Callable

import attrs

from txraft.core.leader import Leader
from txraft.core.raft import Raft
from txraft.machine_extras import Unfinished
from txraft.node.local_server import LocalServer
from txraft.node.meters import Meters
from txraft.node.requests.reads import Reads, answer_of
from txraft.node.requests.waiters import Waiter, tell
from txraft.node.snapshots.taking import SnapshotTaker


@attrs.define(eq=False)
class SingleReads:
    """Answers a single query as it arrives, without a flush, while this leader's read lease is valid."""

    _server: LocalServer
    _reads: Reads
    _meters: Meters
    _taker: SnapshotTaker
    _query: Callable[[bytes], object]

    def answer(self, raft: Raft, request: bytes, waiter: Waiter) -> bool:
        """
        Try to answer an accepted read immediately under the read lease. Return False if it must wait for the flush.
        """
        server = self._server
        leader = raft.role
        meters = self._meters
        if not isinstance(leader, Leader) or server.is_flush_armed or raft.applied_index < raft.commit_index:
            return False
        if not raft.is_restored or self._taker.holds_state or server.extension.holds_state():
            return False
        began = meters.seconds()
        # Many connections may each have a query. If the core has had no input for this long, it may need to send a
        # heartbeat first.
        if 1000 * began - raft.monotonic_ms > raft.settings.tick_ms + server.settings.apply_slice_ms:
            return False
        if not leader.confirm_read_now(1000 * server.lease_clock()):
            return False
        answer = answer_of(self._query, request)
        if type(answer) is Unfinished:
            self._reads.finish(answer, (request,), False, waiter)
        else:
            tell(waiter.errback if isinstance(answer, Exception) else waiter.callback, answer)
        meters.reads_confirmed += 1
        meters.reads.add(meters.seconds() - began)
        server.after_queries(began)
        return True
