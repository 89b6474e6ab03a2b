"""
What a server with a user's state machine does at a clean stop, so that changed code has nothing to replay.

Before the server transfers the leadership, another server must be able to take over (`Deployments.hand_over`). The last
server with the active code has two ways to confirm a standby: it compares their states, or it copies its own. It begins
with the one that `switch.prefers_copy` chooses, and tries the other if that fails.

After its last answer to a client, the server records how far it has served, applies the entries that it has, and takes
a snapshot. If these steps fail or are cut short, the stop counts as a crash.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.logger import Logger

from txraft.core.leader import Leader
from txraft.core.raft import Raft
from txraft.deploy.deployments import Deployments
from txraft.deploy.replicas.comparison import Replicas
from txraft.deploy.rules.snapshots import CLEAN_STOP
from txraft.deploy.rules.switch import HAND_OVER_S
from txraft.deploy.tracked_state import TrackedState
from txraft.errors import Refusal, StorageError
from txraft.node.local_server import LocalServer
from txraft.node.snapshots.keeper import SnapshotKeeper
from txraft.seams import ILogStore

LONGEST_WAIT_S = 75.0
"""A server waits for no peer beyond this time after the signal. The shipped manifests allow 90 s for the whole stop."""

OFFER_S = 1.0
"""How long the transfer of the final snapshot may take to begin."""

SLOW_LINK_S = 5.0
"""If no voter has that snapshot after this time, a comparison may be quicker after all."""

_log = Logger("txraft.node.deployments.stopping")


class Stopping:
    """Prepares a clean stop, so that the server can restart with changed code. No step fails; errors are logged."""

    def __init__(
        self,
        server: LocalServer,
        state: TrackedState,
        store: ILogStore,
        snapshots: SnapshotKeeper,
        replicas: Replicas,
        deployments: Deployments,
    ) -> None:
        self._server = server
        self._state = state
        self._store = store
        self._snapshots = snapshots
        self._replicas = replicas
        self._deployments = deployments
        self._shutdown = deployments.shutdown
        self._has_recorded = False
        self._may_leave = False
        self._signalled_at = 0.0
        self._restoring_at = -math.inf

    # -- passing the state on

    def hand_over(self) -> Deferred[None]:
        """Fire when another server can take over the clients, or when it is no use to wait for that."""
        return Deferred.fromCoroutine(self._hand_over())

    async def _hand_over(self) -> None:
        shutdown = self._shutdown
        self._may_leave = False
        self._signalled_at = self._server.clock.seconds()
        await self._wait(lambda: shutdown.is_copying, HAND_OVER_S)
        if (raft := self._server.live) is None or not shutdown.is_handing_over:
            return
        has_compared = not shutdown.is_copying
        if not (self._may_leave or await self._copy(raft, has_compared) or has_compared):
            _log.warn("no standby has got a snapshot, so this server compares the states instead")
            shutdown.is_copying = False
            await self._wait(lambda: False, HAND_OVER_S)
        if not self._may_leave:
            _log.warn("stopping although no other server is ready to take over; `raftctl health` shows how they go on")
        elif self._server.refuses_commands and isinstance(raft.role, Leader) and raft.role.may_append:
            # A successor on txraft 0.10 wouldn't append this check. That of a plugin must follow the switch.
            self._replicas.check_copied_state(raft.role)
        shutdown.readable_index = -math.inf
        if self._server.live is not None:
            self._deployments.evaluate(raft)

    async def _copy(self, raft: Raft, has_compared: bool) -> bool:
        """Take the final snapshot, and wait while the standbys get it. Return False if comparing may still help."""
        shutdown = self._shutdown
        if self._snapshots.first_of(CLEAN_STOP.obstacles_to_begin, raft):
            return False
        _log.info("this server sends its snapshot to the standbys; commands wait until one has restored it")
        shutdown.is_copying = True
        self._server.has_final_state = True
        if not await self._wait(lambda: shutdown.is_idle(raft), HAND_OVER_S):
            return self._may_leave
        self._replicas.own.end_digest()
        shutdown.readable_index = raft.applied_index
        saved: list[object] = []
        Deferred.fromCoroutine(self._take_final_snapshot(raft)).addBoth(saved.append)
        if not await self._wait(lambda: bool(saved)) or saved != [True]:
            return self._may_leave
        until = self._server.clock.seconds() + OFFER_S
        if not has_compared and self._replicas.check_s <= HAND_OVER_S:
            has_ended = await self._wait_for_transfers(raft, until, SLOW_LINK_S)
            if not (has_ended or self._may_leave or shutdown.voters_with_snapshot(raft)):
                _log.info("the snapshot travels slowly, so this server also compares the states")
                self._replicas.append_check(raft).addErrback(lambda _: None)
                until = self._server.clock.seconds() + HAND_OVER_S
        await self._wait_for_transfers(raft, until)
        return self._may_leave or self._progress_at(raft) >= self._signalled_at

    async def _wait_for_transfers(self, raft: Raft, until: float, limit_s: float = math.inf) -> bool:
        """Like `_wait`, up to the time `until`, and then until no voter has made progress for `HAND_OVER_S`."""
        seconds = self._server.clock.seconds
        return await self._wait(lambda: seconds() >= max(until, self._progress_at(raft) + HAND_OVER_S), limit_s)

    def _progress_at(self, raft: Raft) -> float:
        """Return when a voter last came closer to having this server's state."""
        staying = self._deployments.facts(raft).staying.values()
        if self._shutdown.answers_queries and any(each.is_restoring for each in staying):
            # Until that restore has ended, only this server can answer queries.
            self._restoring_at = self._server.clock.seconds()
        reached = self._replicas.quarantine.sender.reached.items()
        return max([self._restoring_at, *(each.at for name, each in reached if raft.membership.is_voter(name))])

    async def _wait(self, is_done: Callable[[], bool], limit_s: float = math.inf) -> bool:
        """Advance the hand-over until `is_done`. Return False if the time is up first, or if this server may leave."""

        def is_over() -> bool:
            self._may_leave = self._may_leave or self._deployments.hand_over()
            return self._may_leave or is_done()

        left_s = self._signalled_at + LONGEST_WAIT_S - self._server.clock.seconds()
        await self._until(is_over, min(limit_s, left_s))
        return self._server.live is not None and not self._may_leave and is_done()

    # -- saving the state

    def save_state(self) -> Deferred[None]:
        """
        Take a final snapshot, so that the next start replays nothing. Call this after the last answer to a client.
        """
        return Deferred.fromCoroutine(self._save_state())

    def record_served(self) -> Deferred[None]:
        """
        Write to disk the last entry whose effect clients may have seen. Further calls do nothing.

        After a restart, changed code can safely apply the later entries, since that changes no acknowledged result.
        """
        return Deferred.fromCoroutine(self._record_served())

    async def _record_served(self) -> None:
        if self._has_recorded or not self._deployments.is_enabled:
            return
        self._has_recorded = True
        try:
            await self._store.note_served(self._deployments.served_index)
        except StorageError as error:
            _log.warn("cannot record that this server has stopped in order: {why}", why=error)

    async def _save_state(self) -> None:
        raft = self._server.live
        state = self._state
        settings = self._server.settings
        if raft is None or state.code is None or not raft.is_restored:
            return
        self._deployments.shutdown.begin()
        await self.record_served()
        if len(raft.membership.members) > 1:
            # If all servers stop at once, a heartbeat must still tell each of them what is committed.
            await self._until(lambda: False, 2 * settings.heartbeat_rate / 1000)
        last_index = raft.log.last_index
        await self._until(
            lambda: raft.applied_index >= last_index or not state.is_trusted, raft.liveness.longest_timeout_s()
        )
        try:
            await self._take_final_snapshot(raft)
        except Exception as error:
            # The machine may raise anything.
            if not isinstance(error, Refusal) or self._server.live is not None:
                _log.error("stopping without a snapshot, so the next start replays the log: {why}", why=error)

    async def _take_final_snapshot(self, raft: Raft) -> bool:
        """Have the present state in a regular snapshot, and return whether it is. Fails like `SnapshotKeeper.take`."""
        await self.record_served()
        # Try twice: the first call may join a snapshot that had begun earlier, and lacks the last entries.
        for _ in range(2):
            changed_index = self._state.changed_index
            if self._snapshots.first_of(CLEAN_STOP.obstacles_to_begin, raft):
                break
            if changed_index <= self._snapshots.newest_index:
                await self._promote_timed_snapshot(raft)
                return True
            if (await self._snapshots.take(CLEAN_STOP)).meta.last_index >= changed_index:
                return True
        return False

    async def _promote_timed_snapshot(self, raft: Raft) -> None:
        """
        Make a timed snapshot a regular one if no command follows it, so that `backup --before` can begin at this stop.

        Writing the state again would take longer, and would keep the effect of a faulty `restore`.
        """
        if raft.log.first_command_after(raft.applied_index) is None:
            await self._snapshots.timed.promote_marked()

    async def _until(self, is_done: Callable[[], bool], limit_s: float) -> None:
        clock = self._server.clock
        deadline = clock.seconds() + limit_s
        while self._server.live is not None and clock.seconds() < deadline and not is_done():
            await deferLater(clock, self._server.settings.tick_s)
