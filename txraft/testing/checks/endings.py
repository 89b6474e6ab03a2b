"""The final phases of a simulated run, which check what the cluster must achieve once all or most faults have ended."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import attrs
from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from txraft.core import snapshot
from txraft.core.change import MAX_IDLE_TIMEOUTS, REMOVAL_NOTICE_TIMEOUTS, Change
from txraft.core.errors import InvariantBroken
from txraft.core.membership import Membership
from txraft.core.raft import Raft
from txraft.deploy.replicas.own_digest import REPORT_TIMEOUT_S
from txraft.errors import CheckRefused, Overloaded
from txraft.node import RaftNode
from txraft.node.diagnosis.machine_status import EQUAL
from txraft.node.members.cluster_identity import REDIAL_S
from txraft.node.slow_leader import PERIOD_S
from txraft.node.snapshots.taking import RETRY_S as SNAPSHOT_RETRY_S
from txraft.seams import Snapshot
from txraft.testing.checks.invariants import broken, require
from txraft.testing.checks.joins import Joins
from txraft.testing.checks.snapshot_truth import DIRECTORY
from txraft.testing.faults.schedule import DISKS, NETWORKS
from txraft.testing.workloads.workload import PROBES, Workload
from txraft.testing.world.cluster import Cluster
from txraft.testing.world.server import Server

LEADER_WITHIN = 10
COMMIT_WITHIN = 20
STABLE_FOR = 5
REPAIR_WITHIN = 40
PATIENCE = 2
"""The five time limits from `LEADER_WITHIN` to `PATIENCE` are in units of the maximum election timeout."""

ADDED_WITHIN = snapshot.MAX_RESTORE_TIMEOUTS + 6 * MAX_IDLE_TIMEOUTS
"""
The time limit for adding a server, in maximum election timeouts.

It allows for an earlier membership change that must fail first, because its snapshot transfer makes no progress.
"""

SLOW_SNAPSHOTS = 3
"""How many times a check waits for its full time limit while a snapshot transfer is progressing on a slow disk."""

ASK_AGAIN_S = 0.05
QUICK_WRITE_S = 0.01
SUPERVISE_S = 0.05
CHECKS = 50

Ask = Callable[[RaftNode, tuple[str, ...], Callable[[bool], None]], None]


@attrs.define(eq=False)
class Endings:
    """
    Runs the final phase of a simulation. There is one method for each ending: `safety`, `liveness` and `agreement`.

    :param election_s: the maximum election timeout.
    :param ask: sends a client's request to a server, and calls back with whether it was answered.
    :param restart_failed: restarts servers that stopped because their disk failed.
    """

    _cluster: Cluster
    _workload: Workload
    _rng: random.Random
    _election_s: float
    _ask: Ask
    _restart_failed: Callable[[], None]
    _is_supervised: bool = False

    @property
    def _commit_s(self) -> float:
        return COMMIT_WITHIN * self._election_s

    def _leading(self) -> Raft | None:
        leader = self._cluster.leader()
        return leader.raft if leader is not None else None

    def _wait_for(self, asked: Deferred[Any], limit_s: float) -> list[Any]:
        """Run the cluster until `asked` fires. Return a list with its result or failure, or [] after `limit_s`."""
        outcome: list[Any] = []
        asked.addBoth(outcome.append)
        self._cluster.run_until(lambda: bool(outcome), limit_s)
        return outcome

    def _supervise(self) -> None:
        """Periodically restart failed servers, because an earlier disk failure may stop a server only later."""
        if self._is_supervised:
            self._restart_failed()
            self._cluster.clock.callLater(SUPERVISE_S, self._supervise)

    def repair(self) -> bool:
        """
        Remove the members that have lost their disks, as an operator would. If there are any, first end all faults.

        Return False if the cluster has permanently lost its majority, or if it hasn't been bootstrapped yet and the
        server lists differ.
        """
        cluster = self._cluster
        if not cluster.has_committed and len({cluster.listed(server_id) for server_id in cluster.founders}) > 1:
            return False
        if not cluster.wiped_members():
            return cluster.has_committed or cluster.listed(cluster.founders[0]) == cluster.founders
        self._leave_connected(cluster.ids)
        for _ in range(REPAIR_WITHIN):
            wiped, leader = cluster.wiped_members(), cluster.leader()
            if not wiped or not self._has_intact_quorum():
                self._is_supervised = False
                return not wiped
            if leader is not None:
                leader.change_membership(Change(removed=tuple(wiped))).addErrback(lambda _: None)
            cluster.run(self._election_s)
        raise InvariantBroken(f"servers that had lost their disks were not removed in time: {cluster.wiped_members()}")

    def _has_intact_quorum(self) -> bool:
        cluster, wiped = self._cluster, self._cluster.wiped_members()
        return cluster.is_quorum(
            [each for each in cluster.ids if each not in wiped and not self._has_lost_its_log(each)]
        )

    def join(self, joins: Joins) -> bool:
        """End all faults, and let `auto_join` repair the cluster. Return False if its majority is permanently lost."""
        self._leave_connected(self._cluster.ids)
        self._cluster.run(self._leader_within_s)
        if is_intact := self._cluster.has_committed and self._has_intact_quorum():
            joins.require_voters(partial(self._require_change, otherwise="an operator could not add a server"))
        self._is_supervised = False
        return is_intact

    def safety(self) -> None:
        """The ending that adds no checks: the faults continue until the run is over."""

    def agreement(self) -> None:
        """
        End all faults, and check that all members soon apply the same entries, including every acknowledged write.
        """
        cluster = self._cluster
        self._leave_connected(cluster.ids)
        delayed_until = cluster.network.last_arrival
        cluster.elect(self._leader_within_s)
        self._require_agreement()
        self._require_space()
        if (leader := cluster.leader()) is not None and leader.succession.speed.is_near_transfer:
            # A leader evaluates its own speed at the end of each period, and this period may have started while it was
            # slow.
            cluster.run(PERIOD_S)
        # A server that was disconnected for a long time may campaign once more, and a leadership transfer may be in
        # progress. A delayed frame counts as a fault until it has arrived, because a late TimeoutNow starts an
        # election.
        cluster.run(max(0.0, delayed_until - cluster.clock.now) + self._election_s)
        self._require_agreement()
        self._require_stable_leader()
        self._require_equal_replicas()
        self._require_removed_know()
        if self._draw_dispensable_follower() is None:
            self._add_all_servers()
        self._remove_a_stopped_server()
        self._add_all_servers()
        self._require_snapshot_for_a_follower()
        self._is_supervised = False
        members = self._members()
        self._workload.check_agreement({server_id: cluster.servers[server_id].machine for server_id in members})

    def _require_agreement(self) -> None:
        have_agreed = self._cluster.run_until(self._have_all_applied_everything, self._commit_s)
        require(have_agreed, "the servers did not agree in time", self._commit_s)

    def _require_space(self) -> None:
        """
        Check that every member regains the space to accept commands. Pitfalls D08.

        Until then, a leader may transfer leadership. A server may still be out of space after the fault has ended,
        because it rechecks a full disk, or retries a failed snapshot, only after a delay. That delay must be over even
        if the server has space now, because its log may reach its size limit.
        """

        def unready() -> list[str]:
            return [
                server_id
                for server_id, raft in self._members().items()
                if not raft.has_space or self._cluster.node(server_id).snapshots.taker.is_pausing(is_urgent=True)
            ]

        limit_s = SNAPSHOT_RETRY_S + self._commit_s
        has_space = self._cluster.run_until(lambda: self._cluster.leader() is not None and not unready(), limit_s)
        require(has_space, "a server did not find room for commands in time", limit_s, unready())

    def _require_equal_replicas(self) -> None:
        """
        Check that the servers' own replica comparison finishes, and finds their states equal.

        The comparison is retried, because the simulated child process that computes a digest may die at any time.
        """
        for _ in range(CHECKS):
            outcomes = self._wait_for(self._cluster.elect(self._leader_within_s).replicas.check(), 2 * REPORT_TIMEOUT_S)
            require(bool(outcomes), "a comparison did not end")
            if outcomes[0].check(CheckRefused) if isinstance(outcomes[0], Failure) else outcomes[0].result == EQUAL:
                return
            if isinstance(outcomes[0], Failure) and outcomes[0].check(Overloaded):
                # An automatic comparison can fill a tiny log. The refusal is immediate, but the snapshot that frees
                # space takes time.
                self._require_space()
        broken("the replicas were not found equal", outcomes[0])

    def _require_stable_leader(self) -> None:
        """Check that no new election starts while there are no faults."""
        before = self._terms()
        self._cluster.run(STABLE_FOR * self._election_s)
        require(self._terms() == before, "an election without a fault", before, self._terms())

    def _non_members(self) -> dict[str, RaftNode]:
        """Return the nodes of all servers that aren't members. All servers must be running."""
        members = self._member_ids()
        return {server_id: self._cluster.node(server_id) for server_id in self._cluster.ids if server_id not in members}

    def _is_ahead(self, node: RaftNode) -> bool:
        """Return whether a server is in a later term than the leader, which is only possible if it isn't a member."""
        leader = self._leading()
        return leader is not None and node.raft is not None and node.raft.term > leader.term

    def _require_removed_know(self) -> None:
        """
        Check that removed servers learn of their removal, and show it in their status. Thesis §4.2.3, pitfalls M09.

        A server in a later term than the leader is exempt: it can't follow that leader, and must not depose it.
        """

        def unaware() -> dict[str, str]:
            non_members = self._non_members().items()
            roles = {server_id: node.status().role for server_id, node in non_members if not self._is_ahead(node)}
            return {server_id: role for server_id, role in roles.items() if role not in ("removed", "passive")}

        is_told = self._cluster.run_until(lambda: not unaware(), self._commit_s)
        require(is_told, "a removed server did not learn of its removal in time", self._commit_s, unaware())

    def _add_all_servers(self) -> None:
        """Check that every non-member can be added once faults have ended, whatever its history. Thesis §4.2.1."""
        non_members = tuple(self._non_members())
        if non_members:
            self._require_change(Change(voters=non_members), "a new server was not added in time")
            self._require_agreement()

    def _draw_dispensable_follower(self) -> str | None:
        """Return the id of a random follower that isn't needed for a quorum, or None."""
        leader = self._leading()
        if leader is None:
            return None
        voters = leader.membership.voters if len(leader.membership.voters) >= 3 else ()
        others = [other for other in (*voters, *leader.membership.learners) if other != leader.server_id]
        return self._rng.choice(others) if others else None

    def _remove_a_stopped_server(self) -> None:
        """Stop and remove a server, and check that it finds out about its removal after a restart. Pitfalls M09."""
        away = self._draw_dispensable_follower()
        if away is None:
            return
        if self._rng.random() < 0.3:
            # A learner never campaigns, so it must learn of its removal in another way.
            self._require_change(Change(learners=(away,)), "a voter did not become a learner in time")
            self._require_agreement()
        self._cluster.crash(away, keep="all")
        self._transfer_to_a_new_server()
        self._require_change(Change(removed=(away,)), "a stopped server was not removed in time")
        self._cluster.run((REMOVAL_NOTICE_TIMEOUTS + 1) * self._election_s)
        self._cluster.start(away)
        self._require_removed_know()

    def _transfer_to_a_new_server(self) -> None:
        """
        Add any non-members, and often transfer leadership to one of them.

        The server that `_remove_a_stopped_server` has stopped then has to learn of its removal from a leader that it
        doesn't know.
        """
        newcomers = tuple(self._non_members())
        if newcomers:
            self._require_change(Change(voters=newcomers), "a new server was not added in time")
            leader = self._cluster.leader()
            if leader is not None and self._rng.random() < 0.5:
                self._wait_for(leader.transfer_leadership(self._rng.choice(newcomers)), self._commit_s)
                self._cluster.elect(self._leader_within_s)

    def _require_change(self, change: Change, otherwise: str) -> None:
        leader = self._cluster.leader()
        if leader is None:
            return
        # If a server in a later term is added, there must be a new election. Then the operator repeats the change.
        for is_last in (False, True) if any(map(self._is_ahead, self._cluster.running())) else (True,):
            outcome = self._wait_for(leader.change_membership(change), self._commit_s)
            if outcome and isinstance(outcome[0], Membership):
                return
            require(not is_last, otherwise, self._commit_s, change, *outcome)
            leader = self._cluster.elect(self._leader_within_s)

    def _require_snapshot_for_a_follower(self) -> None:
        """
        Make a follower fall behind the compacted log, and check that it catches up from a snapshot.

        Some runs also damage the leader's snapshot, or cause a read error at the follower. Pitfalls S09, S11.
        """
        cluster, leader, away = self._cluster, self._cluster.leader(), self._draw_dispensable_follower()
        if leader is None or away is None:
            return
        cluster.network.partition([away], [other for other in cluster.ids if other != away])
        self._write_and_take(leader, [member for member in self._member_ids() if member != away])
        match self._rng.randrange(3):
            case 0:
                _corrupt_snapshot(cluster.servers[leader.settings.server_id], self._rng)
            case 1:
                cluster.servers[away].disk.fail("pread", self._rng.randint(1, 4), under=DIRECTORY)
        cluster.network.heal()
        self._require_agreement()

    def _write_and_take(self, leader: RaftNode, members: Sequence[str]) -> None:
        """Commit more entries than a leader keeps in its log, and then take a snapshot."""
        limit_s, count = self._commit_s, 2 * PROBES
        done: list[bool] = []
        for number in range(count):
            self._request_until_done(members, self._workload.probe(number), done)
        is_done = self._cluster.run_until(lambda: len(done) == count, limit_s)
        require(is_done, "requests were not committed in time", limit_s, members, len(done))
        taken = self._wait_for(leader.take_snapshot(), limit_s)
        is_taken = bool(taken) and isinstance(taken[0], Snapshot)
        require(is_taken, "a snapshot failed without a fault", leader.settings.server_id, *taken)

    def _members(self) -> dict[str, Raft]:
        """
        Return each member's `Raft` by server id, using the newest leader's membership. All servers must be running.
        """
        rafts = {server_id: self._cluster.node(server_id).raft for server_id in self._member_ids()}
        return {server_id: raft for server_id, raft in rafts.items() if raft is not None}

    def _member_ids(self) -> tuple[str, ...]:
        leader = self._leading()
        return leader.membership.members if leader is not None else ()

    def _terms(self) -> set[int]:
        return {raft.term for raft in self._members().values()}

    def _have_all_applied_everything(self) -> bool:
        rafts = list(self._members().values())
        leaders = [raft for raft in rafts if raft.role.name == "leader"]
        # A leader of an earlier term may still lead while the others elect a new one.
        if len(leaders) != 1 or len(self._terms()) != 1 or leaders[0].log.last_term != leaders[0].term:
            return False
        last_index = max(raft.log.last_index for raft in rafts)
        # Every membership change must end, including its joint phase. Thesis §4.3.
        return not leaders[0].membership.is_changing and all(raft.applied_index == last_index for raft in rafts)

    @property
    def _leader_within_s(self) -> float:
        """
        The time limit for electing a leader, in seconds.

        It is longer during a bootstrap, because a server that lists only itself first waits for servers of an earlier
        cluster.
        """
        are_founding = any(not node.identity.cluster_id for node in self._cluster.running())
        # A server that gets no responses keeps the timeout that it derived from its last latency measurement.
        rafts = [node.raft for node in self._cluster.running() if node.raft is not None]
        far = {each.server_id: each.liveness.longest_timeout_s() for each in rafts if not each.liveness.are_all_near}
        # A follower may still hear from such a leader. Its own timeout then starts only when the leader steps down.
        leader = self._leading()
        distant_s = far.pop(leader.server_id if leader else "", 0) + max(far.values(), default=0)
        return LEADER_WITHIN * self._election_s + distant_s + (REDIAL_S if are_founding else 0)

    def liveness(self) -> None:
        """Keep some faults, but connect a majority, and check that it soon elects a leader and answers all requests."""
        if not self._cluster.has_committed:
            # Bootstrapping a cluster requires all listed servers.
            self._leave_connected(self._cluster.ids)
            self._cluster.elect(self._leader_within_s)
        majority = self._draw_majority()
        self._leave_connected(majority)
        limit_s = self._leader_within_s
        self._require_of(majority, lambda: self._leads(majority), "no leader was elected in time", limit_s)
        done: list[bool] = []
        for number in range(PROBES):
            self._request_until_done(majority, self._workload.probe(number), done)
        self._require_of(majority, lambda: len(done) == PROBES, "requests were not committed in time", self._commit_s)
        self._require_server_added(majority)
        self._is_supervised = False

    def _require_server_added(self, majority: list[str]) -> None:
        """
        Check that a healthy server that is connected to `majority` can be added to the cluster.

        This must succeed whatever the other servers do, and after any earlier change. Thesis §4.2.1, pitfalls M13.

        :raises InvariantBroken: the server wasn't added in time.
        """
        cluster, leader = self._cluster, self._leading()
        members = leader.membership.members if leader is not None else ()
        strangers = [server_id for server_id in cluster.ids if server_id not in (*members, *majority)]
        if not strangers or leader is None or leader.server_id not in majority:
            return
        newcomer = self._rng.choice(strangers)
        for other in majority:
            cluster.network.mend(newcomer, other)
            cluster.network.mend(other, newcomer)
        self._make_healthy(newcomer)
        self._add_with_retries(newcomer)
        limit_s = ADDED_WITHIN * self._election_s
        others = [server_id for server_id in cluster.ids if server_id != newcomer]
        for _ in range(SLOW_SNAPSHOTS):
            before = cluster.record.received_bytes(others)
            has_come = cluster.run_until(lambda: self._is_committed_voter(newcomer), limit_s)
            # A leader outside the majority may have no link to the new server.
            leader = self._leading()
            has_link = leader is not None and leader.server_id in majority
            if has_come or not has_link or not cluster.is_quorum([*majority, newcomer]):
                return
            if cluster.record.received_bytes(others) == before:
                break
        broken("a new server was not added in time", limit_s, newcomer, majority)

    def _is_committed_voter(self, newcomer: str) -> bool:
        """
        Return whether the server is a voter of the newest leader's committed membership, with no change in progress.
        """
        leader = self._leading()
        if leader is None or leader.membership.is_changing or leader.commit_index < leader.memberships.current_index:
            return False
        return newcomer in leader.membership.voters

    def _add_with_retries(self, newcomer: str) -> None:
        """Ask the leader to add `newcomer` as a voter, and retry after each failure."""

        def again(_: object = None) -> None:
            self._cluster.clock.callLater(ASK_AGAIN_S, self._add_with_retries, newcomer)

        leader = self._cluster.leader()
        if leader is None or self._cluster.is_paused(leader.settings.server_id):
            again()
        elif not self._is_committed_voter(newcomer):
            leader.change_membership(Change(voters=(newcomer,))).addErrback(again)

    def _require_of(self, majority: list[str], holds: Callable[[], bool], otherwise: str, limit_s: float) -> None:
        """
        Run until `holds()` is true, and fail with the message `otherwise` if that takes longer than `limit_s`.

        There is no failure if `majority` is no longer a quorum, which happens when an earlier membership change takes
        effect late.

        A leader outside the majority gets more time while one of these servers is receiving its snapshot. That leader
        may have a slow disk, and only a stalled disk makes it step down.
        """
        for _ in range(SLOW_SNAPSHOTS):
            before = self._cluster.record.received_bytes(majority)
            is_true = self._cluster.run_until(holds, limit_s)
            leader = self._cluster.leader()
            is_led_from_outside = leader is not None and leader.settings.server_id not in majority
            if is_true or not is_led_from_outside or self._cluster.record.received_bytes(majority) == before:
                break
        intact = [server_id for server_id in majority if not self._has_lost_its_log(server_id)]
        require(is_true or not self._cluster.is_quorum(intact), otherwise, limit_s, majority)

    def _has_lost_its_log(self, server_id: str) -> bool:
        """Return whether a server can't rule out that it lost its whole log, and so must not vote. Pitfalls M21."""
        node = self._cluster.servers[server_id].node
        raft = node.raft if node is not None else None
        return raft is not None and raft.may_have_lost_log and raft.log.last_index == 0

    def _draw_majority(self) -> list[str]:
        """Return a random minimal quorum, which often excludes the leader."""
        ids, leader = self._rng.sample(self._cluster.ids, len(self._cluster.ids)), self._cluster.leader()
        if leader is not None and self._rng.random() < 0.5:
            ids.remove(leader.settings.server_id)
            ids.append(leader.settings.server_id)
        chosen: list[str] = []
        while not self._cluster.is_quorum(chosen):
            chosen.append(ids.pop(0))
        for server_id in list(chosen):
            others = [other for other in chosen if other != server_id]
            chosen = others if self._cluster.is_quorum(others) else chosen
        return sorted(chosen)

    def _leave_connected(self, majority: Sequence[str]) -> None:
        """
        End all faults within `majority`. The other servers, and the links to them, may get new faults.

        Slow state machines are reset on all servers, because a leader outside the majority would keep leading with one,
        and requests would take too long.
        """
        cluster = self._cluster
        for server in cluster.servers.values():
            server.apply_seconds = 0.0
        outside = [server_id for server_id in cluster.ids if server_id not in majority]
        leader = cluster.leader()
        is_led_from_outside = leader is not None and leader.settings.server_id in outside
        if outside and self._rng.random() < (0.6 if is_led_from_outside else 0.1):
            self._leave_one_bridge(majority, outside)
        else:
            self._leave_some_links(majority)
        cluster.network.faults = NETWORKS["good"]
        for server_id in outside:
            if self._rng.random() < 0.3:
                cluster.servers[server_id].disk_seconds = lambda: DISKS["dead"]
        for server_id in majority:
            self._make_healthy(server_id)
        self._is_supervised = True
        self._supervise()

    def _make_healthy(self, server_id: str) -> None:
        server = self._cluster.servers[server_id]
        server.disk_seconds, server.snapshot_seconds = (lambda: 0.001), (lambda: 0.0)
        server.chunk_seconds, server.clock_rate = 0.0, 1.0
        server.disk.mend()
        # A process that isn't restarted keeps its role, its votes and its view of the other servers.
        if self._rng.random() < 0.5 and self._is_healthy(server):
            self._cluster.resume(server_id)
            return
        if server.node is not None:
            self._cluster.crash(server_id, keep="all")
        self._cluster.start(server_id)

    def _leave_some_links(self, majority: Sequence[str]) -> None:
        cluster = self._cluster
        bad = [(a, b) for a in cluster.ids for b in cluster.ids if a != b and not (a in majority and b in majority)]
        share = self._rng.choice((0.0, 0.0, 0.5, 0.8))
        cut = [link for link in bad if share and (cluster.network.is_cut(*link) or self._rng.random() < share)]
        cluster.network.heal()
        for link in cut:
            cluster.network.cut(*link)

    def _leave_one_bridge(self, majority: Sequence[str], outside: Sequence[str]) -> None:
        """
        Connect the majority to the outside servers by a single link, which goes to the leader if the leader is outside.

        All outside servers except the one on that link get dead disks. An outside leader then gets responses from a
        quorum but can't commit anything, so it must step down. Pitfalls D14, E14.
        """
        cluster, leader = self._cluster, self._cluster.leader()
        leader_id = leader.settings.server_id if leader is not None else ""
        pier = leader_id if leader_id in outside else self._rng.choice(outside)
        bridge = {pier, self._rng.choice(majority)}
        cluster.network.heal()
        for one in majority:
            for other in outside:
                if {one, other} != bridge:
                    cluster.network.cut(one, other)
                    cluster.network.cut(other, one)
        for server_id in outside:
            if cluster.servers[server_id].node is None:
                cluster.start(server_id)
            cluster.resume(server_id)
            if server_id != pier:
                cluster.servers[server_id].disk_seconds = lambda: DISKS["dead"]

    def _is_healthy(self, server: Server) -> bool:
        """Return whether a server can work without a restart."""
        if server.node is None or server.node.failure is not None or server.clock is None:
            return False
        raft = server.node.raft
        if raft is not None and raft.role.name == "leader" and raft.term <= self._cluster.last_loss_term:
            # This leader relies on data that a disk has lost since, and wouldn't send it again in this term.
            return False
        writers = filter(None, (server.writer, server.snapshot_writer))
        busy_s = max(server.clock.busy_seconds, *(writer.busy_seconds for writer in writers))
        return server.clock.rate == 1.0 and busy_s < QUICK_WRITE_S

    def _leads(self, majority: Sequence[str]) -> bool:
        """Return whether a server of the majority leads, or a leader outside it has committed its whole log."""
        nodes = [self._cluster.node(server_id) for server_id in majority]
        leader = self._leading()
        has_committed = leader is not None and leader.commit_index >= leader.log.last_index
        return has_committed or any(node.raft is not None and node.raft.role.name == "leader" for node in nodes)

    def _request_until_done(self, majority: Sequence[str], words: tuple[str, ...], done: list[bool]) -> None:
        """
        Send a request to the leader until it is answered, and then append True to `done`.

        Without a leader, the request goes to a server in `majority`. It is retried after a refusal or a timeout.
        """
        attempts, is_done = 0, False

        def ask() -> None:
            nonlocal attempts
            attempts += 1
            leader = self._cluster.leader()
            is_awake = leader is not None and not self._cluster.is_paused(leader.settings.server_id)
            node = leader if leader and is_awake else self._cluster.node(self._rng.choice(majority))
            self._ask(node, words, again)
            self._cluster.clock.callLater(PATIENCE * self._election_s, ask_if_nothing_came, attempts)

        def again(was_answered: bool) -> None:
            nonlocal is_done
            if was_answered and not is_done:
                is_done = True
                done.append(True)
            elif not is_done:
                self._cluster.clock.callLater(0.01, ask)

        def ask_if_nothing_came(attempt: int) -> None:
            if attempt == attempts and not is_done:
                ask()

        ask()


def _corrupt_snapshot(server: Server, rng: random.Random) -> None:
    """Flip a bit in a running server's newest snapshot."""
    path = max(path for path in server.disk.file_names() if path.endswith(".snapshot"))
    data = bytearray(server.disk.read_file(path))
    data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
    server.disk.write_file(path, bytes(data))
