"""Counts the situations that simulated servers reach, and checks that transfers and member changes end in time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import attrs
from twisted.python.failure import Failure

from tests.rig.coverage import situations
from tests.rig.coverage.cells import cells_of
from tests.rig.coverage.step import Step
from txraft.core.candidate import PreCandidate
from txraft.core.change import MAX_IDLE_TIMEOUTS
from txraft.core.follower import Follower
from txraft.core.leader import Leader
from txraft.core.messages import AppendEntries, Message
from txraft.core.progress import ReplicationState
from txraft.core.raft import Persist, Raft, Ready
from txraft.core.role import Role
from txraft.core.snapshot import SnapshotMeta
from txraft.sessions.table import EXECUTE, Key, NewCommands, SessionCommand
from txraft.testing.checks.invariants import broken, require
from txraft.testing.simulation import Simulation
from txraft.testing.world.cluster import Cluster
from txraft.testing.world.disk import FakeDisk
from txraft.testing.world.server import Server


def observe_simulations() -> None:
    """Give each further simulation of this process a `Coverage`."""
    Simulation.make_observer = Coverage


@attrs.define
class LogArchive:
    """
    What the earlier processes of a server did.

    :ivar incarnation: identifies their data directory. A server with a new one has a new `LogArchive`.
    :ivar votes: their votes, by term.
    :ivar commit_index: the last process's commit index.
    :ivar cut_index: last log index after a torn record was last cut off, or None if that never happened.
    """

    incarnation: int
    votes: dict[int, str] = attrs.field(factory=dict)
    commit_index: int = 0
    cut_index: int | None = None
    writes: int = 0
    """Number of `pwrite` calls on the disk when the last process ended."""


class Coverage:
    """
    The counters of one run.

    :ivar cluster: the observed cluster. Each server is observed from its next start on.
    :ivar last_led_term: the highest term that had a leader.
    :ivar committed_index: the highest commit index of any server before the current message.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.last_led_term = 0
        self.committed_index = 0
        self._cells: Counter[str] = Counter()
        self._rows: set[str] = set()
        self._candidates: dict[int, str] = {}
        self._pasts: dict[str, LogArchive] = {}
        self._watches: dict[str, Watch] = {}
        cluster.on_start = self._started
        cluster.on_crash = self._crashes

    def reached(
        self, faults: Mapping[str, int], outcomes: Mapping[str, int], rows: Iterable[str] = ()
    ) -> dict[str, int]:
        """
        Return the counters by name, see `EVERYTHING`. A row counts as 1 if it was reached.

        :param faults: number of faults in this run, by kind.
        :param outcomes: number of clients' answers and errors, by name.
        :param rows: rows that other checks have reached.
        """
        seen = self._rows.union(rows, situations.of_run(faults, outcomes))
        return dict(sorted((self._cells + Counter(seen)).items()))

    def note(self, rows: Iterable[str]) -> None:
        """Mark these rows as reached."""
        self._rows.update(rows)

    def check_step(self, step: Step) -> None:
        """Count a message after a server has handled it."""
        server_id = step.raft.server_id
        try:
            for name in cells_of(step):
                self._cells[name] += 1
        except KeyError as error:
            broken("a message had an outcome that the coverage table lists as impossible", error.args[0], server_id)
        self._rows.update(situations.of_step(step))
        self.committed_index = max(self.committed_index, step.raft.commit_index)

    def note_candidate(self, term: int, server_id: str) -> None:
        """Note that a server asks for votes in this term."""
        if self._candidates.setdefault(term, server_id) != server_id:
            self._rows.add("E10")

    def record_leader(self, term: int) -> None:
        """Note that a leader was elected in this term."""
        self.last_led_term = max(self.last_led_term, term)
        for watch in self._watches.values():
            is_asleep = watch.server.clock is not None and watch.server.clock.is_paused
            watch.has_overslept |= is_asleep and isinstance(watch.raft.role, Leader) and watch.raft.term < term

    def _started(self, server: Server) -> None:
        assert server.node is not None and server.node.raft is not None, server.server_id
        incarnation, past = server.node.raft.incarnation, self._pasts.get(server.server_id)
        if past is None or past.incarnation != incarnation:
            past = self._pasts[server.server_id] = LogArchive(incarnation)
        watch = self._watches[server.server_id] = Watch(self, server, past)
        is_cut = 0 < past.writes < server.disk.calls["pwrite"] and self._ends_with_zeros(server.disk)
        self.note(situations.of_start(watch, is_cut))
        if is_cut:
            past.cut_index = watch.raft.log.last_index

    @staticmethod
    def _ends_with_zeros(disk: FakeDisk) -> bool:
        """Return whether the last write to the log was zeros. Only cutting off a torn record does that."""
        path = disk.file_names("/data/raft.log.0")[-1]
        return not any(disk.last_write(path)[1])

    def _crashes(self, server: Server) -> None:
        watch = self._watches.pop(server.server_id)
        self.note(situations.of_crash(watch))
        past = watch.past
        past.votes.update(watch.votes)
        past.commit_index = watch.raft.commit_index
        past.writes = server.disk.calls["pwrite"]


class Watch:
    """
    Observes one process of a server.

    :ivar led_terms: the terms in which this process was the leader.
    :ivar votes: the server that it voted for, by term.
    :ivar spoken_to: the follower role in which it got a message from a server other than its leader, since the election
        timer was last reset. Otherwise None or an old role.
    :ivar has_overslept: whether another leader was elected while this process was a paused leader.
    :ivar installs: number of installed snapshots.
    :ivar writing: the write in progress, or None. `is_replacing`: whether it replaces older entries.
    """

    def __init__(self, coverage: Coverage, server: Server, past: LogArchive) -> None:
        assert server.node is not None and server.node.raft is not None, server.server_id
        self.coverage = coverage
        self.server = server
        self.past = past
        self.raft: Raft = server.node.raft
        self.led_terms: set[int] = set()
        self.votes: dict[int, str] = {}
        self.spoken_to: Role | None = None
        self.has_overslept = False
        self.writing: Persist | None = None
        self.installs = 0
        self.is_replacing = False
        self._written_index = self.raft.log.durable_index
        self._transfer_ticks = 0
        self._silent_ticks: Counter[str] = Counter()
        self._step: Step | None = None
        self._carried_out: set[tuple[Key, int]] = set()
        """Session commands that were executed since this process last became the leader."""
        self._hook()

    def _hook(self) -> None:
        """Wrap the core's methods, so that this object sees every call."""
        raft, log = self.raft, self.raft.log
        self._replace(raft, "step", self._on_step)
        self._replace(raft, "send", self._on_send)
        self._replace(raft, "ready", self._on_ready)
        self._replace(raft, "request_read", self._on_request_read)
        self._replace(raft, "become_pre_candidate", self._on_pre_candidacy)
        self._replace(raft, "become_candidate", self._on_candidacy)
        self._replace(raft, "become_leader", self._on_leadership)
        self._replace(raft, "become_follower", self._on_following)
        self._replace(log, "made_durable", self._on_made_durable)
        self._replace(raft, "install_snapshot", self._on_install)
        assert self.server.node is not None, self.server.server_id
        self._replace(self.server.node.sessions, "admit", self._on_admit)
        self._replace(self.server.node.sessions, "admit_all", self._on_admit_all)

    @staticmethod
    def _replace(owner: object, name: str, hook: Callable[..., Any]) -> None:
        setattr(owner, name, partial(hook, getattr(owner, name)))

    def _on_step(self, inner: Callable[[str, Message], None], sender: str, message: Message) -> None:
        outer, self._step = self._step, Step(self, sender, message)
        try:
            inner(sender, message)
            self._note_step(self._step)
        finally:
            self._step = outer

    def _note_step(self, step: Step) -> None:
        raft, role = self.raft, self.raft.role
        self.coverage.check_step(step)
        if raft.voted_for is not None and raft.voted_for != step.voted_for:
            self.votes[raft.term] = raft.voted_for
        if isinstance(role, Follower):
            if role.elapsed_ticks == 0:
                self.spoken_to = None
            elif not isinstance(step.message, AppendEntries) or step.message.term < raft.term:
                self.spoken_to = role

    def _on_send(self, inner: Callable[[str, Message], None], receiver: str, message: Message) -> None:
        if self._step is not None:
            self._step.answers.append(message)
        inner(receiver, message)

    def _on_ready(self, inner: Callable[[float | None], Ready], lease_clock_ms: float | None = None) -> Ready:
        ready, coverage = inner(lease_clock_ms), self.coverage
        if self.raft.commit_index > coverage.committed_index:
            coverage.committed_index = self.raft.commit_index
        # Skip the frequent case of nothing to do.
        if ready.reads or ready.dropped_reads or self.server.apply_seconds:
            coverage.note(situations.of_ready(self, ready))
        if ready.persist is not None:
            self.writing, runs = ready.persist, ready.persist.runs
            self.is_replacing = bool(runs) and runs[0].first_index <= self._written_index
            self._written_index = ready.persist.last_index
        return ready

    def _on_request_read(self, inner: Callable[[int, bool], None], read_id: int, needs_round: bool = False) -> None:
        inner(read_id, needs_round)
        self.coverage.note(situations.of_read(self))

    def _on_made_durable(self, inner: Callable[[int, int], None], last_index: int, last_term: int) -> None:
        self.writing = None
        self.coverage.note(situations.of_written(self, last_index, last_term))
        inner(last_index, last_term)

    def _on_install(self, inner: Callable[[SnapshotMeta], bool], meta: SnapshotMeta) -> bool:
        self.coverage.note(situations.of_install(self, meta))
        is_installed = inner(meta)
        self.installs += is_installed
        return is_installed

    def _on_admit(self, inner: Callable[[SessionCommand], object], entry: SessionCommand) -> object:
        outcome, command = inner(entry), (entry.session, entry.sequence)
        if outcome is EXECUTE:
            self._carried_out.add(command)
        elif not isinstance(outcome, Failure):
            is_before = isinstance(self.raft.role, Leader) and command not in self._carried_out
            self.coverage.note(("C07", "C14") if is_before else ("C07",))
        return outcome

    def _on_admit_all(
        self, inner: Callable[[Sequence[bytes]], NewCommands | None], entries: Sequence[bytes]
    ) -> NewCommands | None:
        new = inner(entries)
        if new is not None:
            self._carried_out.update((new.session, sequence) for sequence in new.sequences)
        return new

    def _on_pre_candidacy(self, inner: Callable[[], None]) -> None:
        self._require_may_stand()
        self.coverage.note(situations.of_pre_candidacy(self))
        inner()

    def _on_candidacy(self, inner: Callable[[bool], None], told_by_leader: bool = False) -> None:
        if not isinstance(self.raft.role, PreCandidate):
            self._require_may_stand()
        inner(told_by_leader)
        self.votes[self.raft.term] = self.raft.server_id
        self.coverage.note_candidate(self.raft.term, self.raft.server_id)

    def _require_may_stand(self) -> None:
        """
        M09: only a voter may campaign, by its committed or any later membership. Thesis §4.2.2, §4.2.3.

        The exception is a learner that had to refuse its vote. See `Follower.tick`.
        """
        raft = self.raft
        memberships = raft.memberships.since(raft.commit_index)
        is_learner = raft.server_id in raft.membership.members
        is_voter = any(membership.is_voter(raft.server_id) for membership in memberships)
        is_voter |= is_learner and raft.role.outvotes
        require(is_voter, "a server that is not a voter campaigned", raft.server_id, raft.commit_index, raft.membership)

    def _on_leadership(self, inner: Callable[[], None]) -> None:
        self.coverage.note(situations.of_leadership(self))
        inner()
        if isinstance(self.raft.role, Leader):
            self._transfer_ticks = 0
            self._silent_ticks.clear()
            self._replace(self.raft.role.reconfiguration, "tick", partial(self._on_leader_tick, self.raft.role))
        self.led_terms.add(self.raft.term)
        self._carried_out.clear()
        self.coverage.record_leader(self.raft.term)

    def _on_leader_tick(self, role: Leader, inner: Callable[..., None], progress: object) -> None:
        inner(progress)
        self._require_transfer_ends(role)
        if role.reconfiguration.catching_up:
            self._require_silent_are_given_up(role)
        else:
            self._silent_ticks.clear()

    def _tick_for(self, server_id: str) -> int:
        """Return how far a peer's timeout advances with this tick. That of a distant one is longer."""
        return self.raft.liveness.counts(self.raft.liveness.to(server_id))

    def _require_transfer_ends(self, role: Leader) -> None:
        """E17: a leader refuses commands during a transfer, so it must end within an election timeout. Thesis §3.10."""
        heir = role.reconfiguration.transfer_to
        self._transfer_ticks = 0 if heir is None else self._transfer_ticks + self._tick_for(heir)
        is_over = self._transfer_ticks <= self.raft.settings.max_election_ticks
        require(is_over, "a leadership transfer did not end", self.raft.server_id, heir, self._transfer_ticks)

    def _require_silent_are_given_up(self, role: Leader) -> None:
        """
        M13: a change must fail in time if the new server doesn't answer. A snapshot may take longer.

        The change doesn't wait for a server that had caught up before it fell silent.
        """
        raft, election_ticks = self.raft, self.raft.settings.max_election_ticks
        is_waiting = raft.commit_index >= raft.memberships.current_index
        for server_id, catch_up in role.reconfiguration.catching_up.items():
            peer = role.progress[server_id]
            is_silent = (
                not catch_up.is_done
                and peer.silent_ticks >= election_ticks
                and peer.state is not ReplicationState.SNAPSHOT
            )
            tick = raft.liveness.counts(raft.liveness.to_new(server_id))
            count = self._silent_ticks[server_id] + tick if is_waiting and is_silent else 0
            self._silent_ticks[server_id] = count
            if count > (MAX_IDLE_TIMEOUTS + 1) * election_ticks:
                broken("a membership change waited too long for a new server", raft.server_id, server_id, count)

    def _on_following(self, inner: Callable[[int, str | None], None], term: int, leader_id: str | None) -> None:
        self.coverage.note(situations.of_following(self, term))
        inner(term, leader_id)
