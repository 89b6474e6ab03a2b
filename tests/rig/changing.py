"""
Random membership changes in a cluster of cores, while servers crash, lose their disks and lose their connections.

The invariants hold all the time. After the faults, each run also checks what an operator relies on:

- A connected majority has a leader, and keeps it.
- Every change succeeds whose new voters are up, or most of them. Any server can be added, whatever is on its disk.
- Removed servers learn of their removal.

    python -m tests.rig.changing [--seeds N] [--first-seed N]

prints what happened in each run that failed, and the command that repeats the run.
"""

from __future__ import annotations

import argparse
import random
import sys
import traceback
from collections.abc import Callable, Iterable, Sequence
from itertools import combinations

from tests.rig.cores import ELECTION_TICKS, SETTINGS, Cluster, Server
from tests.support import core_text
from txraft.core.change import Change, ChangeRefused, ChangeUnderWay

ATTEMPTS = 6
"""How often an operator asks for a change. Leaders may change, and servers may restart in the first attempts."""


class RunFailed(AssertionError):
    """A run failed. The text says what happened, and how to repeat the run."""


class Run:
    """
    One run. `seed` decides everything that happens.

    :ivar trace: what has happened, as lines.
    """

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        founders = self.rng.choice((1, 2, 3, 3, 3, 4, 5))
        others = self.rng.randint(1 if founders == 1 else 0, min(3, 6 - founders))
        self.cluster = Cluster(self.rng, founders, others)
        self.trace: list[str] = []

    def run(self) -> None:
        """
        Run to the end.

        :raises Exception: something is wrong. Most often this is an `AssertionError`.
        """
        self._inject_faults()
        if self.rng.random() < 0.5:
            self._keep_only_a_majority()
        self._end_faults()
        for _ in range(4):
            # Then some servers need a snapshot.
            self._propose()
            self._compact()
            [change] = self.rng.choices([*CHANGES], [*CHANGES.values()])
            change(self)

    def note(self, event: str, with_servers: bool = False) -> None:
        """Add an event to the trace, and the state of all servers if wanted."""
        self.trace.append(f"{self.cluster.now:>5}  {event}")
        if with_servers:
            self.trace += [f"           {server.show()}" for server in self.cluster.servers.values()]

    # -- faults, while a careless operator changes the cluster

    def _inject_faults(self) -> None:
        """Let random things happen, with lost messages and slow disks."""
        cluster, rng = self.cluster, self.rng
        cluster.loss, cluster.max_delay = rng.choice((0, 0, 0.05, 0.2)), rng.choice((0, 1, 3, 8))
        cluster.max_write = {server_id: rng.choice((0, 0, 0, 1, 5, 25)) for server_id in cluster.ids}
        self.note(f"loss {cluster.loss}, delays up to {cluster.max_delay}, writes up to {cluster.max_write}")
        cluster.run(4 * ELECTION_TICKS)
        for _ in range(rng.randint(5, 40)):
            [event] = rng.choices([*EVENTS], [*EVENTS.values()])
            event(self)
            cluster.run(rng.choice((0, 1, 3, 10, 25, 60)))
        cluster.loss, cluster.max_delay = 0, rng.choice((0, 1, 2))
        cluster.max_write = {server_id: rng.choice((0, 0, 1, 3)) for server_id in cluster.ids}

    def _restart(self) -> None:
        server_id = self.rng.choice(self.cluster.ids)
        if self.cluster.servers[server_id].is_up:
            self.note(f"{server_id} crashes")
            self.cluster.crash(server_id)
        else:
            self.note(f"{server_id} starts")
            self.cluster.start(server_id)

    def _heal(self) -> None:
        self.note("all servers run, and reach each other")
        self.cluster.heal()

    def _separate(self) -> None:
        group = [server_id for server_id in self.cluster.ids if self.rng.random() < 0.5]
        self.note(f"{_names(group)} can't reach the others")
        self.cluster.separate(group)

    def _cut(self) -> None:
        """Lose some connections, perhaps in one direction only."""
        pairs = [(one, other) for one in self.cluster.ids for other in self.cluster.ids if one != other]
        self.cluster.cut.update(pair for pair in pairs if self.rng.random() < 0.15)
        self.note(f"messages are lost: {_pairs(self.cluster.cut)}")

    def _change(self) -> None:
        """Ask for a change that may be impossible."""
        leader, ids = self.cluster.leader, self.cluster.ids
        if leader is not None:
            count = min(self.rng.choice((1, 1, 1, 2, 3)), len(ids))
            text = " ".join(self.rng.choice("+++--~") + server_id for server_id in self.rng.sample(ids, count))
            self._ask(leader, f"change {text}", lambda: _begin(leader, core_text.change(text)))

    def _transfer(self) -> None:
        leader, server_id = self.cluster.leader, self.rng.choice(self.cluster.ids)
        if leader is not None:
            transfer = leader.raft.leader().reconfiguration.transfer
            self._ask(leader, f"transfer the leadership to {server_id}", lambda: transfer(server_id))

    def _ask(self, leader: Server, what: str, request: Callable[[], None]) -> None:
        self.note(f"{leader.server_id} is asked to {what}")
        try:
            request()
        except ChangeRefused as refusal:
            self.note(f"{leader.server_id} refuses: {refusal}")
        self.cluster.flush(leader)

    def _propose(self) -> None:
        leader = self.cluster.leader
        if leader is not None:
            core_text.propose(leader.raft, [b"%d" % self.cluster.now])
            self.cluster.flush(leader)

    def _compact(self) -> None:
        server = self.cluster.servers[self.rng.choice(self.cluster.ids)]
        if server.is_up and server.raft.applied_index > server.raft.log.base_index:
            server.compact()
            self.note(f"{server.server_id} compacts its log up to {server.raft.log.base_index}")

    def _renew_one(self) -> None:
        self._renew(self.rng.choice(self.cluster.ids))

    def _renew(self, server_id: str) -> None:
        """If a server isn't a member, give it an empty disk, or a term that is later than the cluster's."""
        if self.cluster.may_be_member(server_id):
            return
        if self.rng.random() < 0.5:
            self.note(f"{server_id} gets an empty disk")
            self.cluster.wipe(server_id)
        elif self.cluster.servers[server_id].raft.log.last_index:
            self.note(f"{server_id} has campaigned alone, in later terms")
            self.cluster.raise_term(server_id)

    # -- what must hold

    def _expect(self, timeouts: int, fact: Callable[[], bool], what_is_wrong: str) -> None:
        """Wait until a fact holds, for at most this many election timeouts."""
        assert self.cluster.run(timeouts * ELECTION_TICKS, fact), what_is_wrong

    def _has_leader(self) -> bool:
        """
        Return whether there is a leader that has committed an entry of its term.

        While the others elect another one, a deposed leader that can't be reached doesn't count.
        """
        leader = self.cluster.leader
        if leader is None or leader.raft.log.term(leader.raft.commit_index) != leader.raft.term:
            return False
        return leader.raft.commit_index == max(server.raft.commit_index for server in self.cluster.up)

    def _leader(self) -> Server:
        """Return the leader, or wait for one."""
        self._expect(10, self._has_leader, "there is no leader")
        assert self.cluster.leader is not None
        return self.cluster.leader

    def _is_calm(self) -> bool:
        """
        Return whether no change is in progress, and no member has a reason for an election.

        A later term is one, also at a removed server, as long as a member has missed the removal.
        """
        leader, servers = self.cluster.leader, self.cluster.servers
        if leader is None or not self._has_leader():
            return False
        membership, term = leader.raft.membership, leader.raft.term
        has_ended = not membership.is_changing and membership.is_voter(leader.server_id)
        known = {one for member in membership.members for one in (member, *servers[member].raft.membership.members)}
        return has_ended and all(servers[server_id].raft.term <= term for server_id in known)

    def _agrees(self) -> bool:
        """Return whether no change is in progress, and all members have applied the whole log."""
        if not self._is_calm():
            return False
        raft, servers = self._leader().raft, self.cluster.servers
        return all(servers[member].raft.applied_index == raft.log.last_index for member in raft.membership.members)

    def _run_quietly(self, ticks: int) -> None:
        """Let time pass. If nothing was in progress, no server may depose the leader, whatever is on its disk."""
        is_calm, role = self._is_calm(), self.cluster.leader and self.cluster.leader.raft.role
        self.cluster.run(ticks)
        is_same = self.cluster.leader is not None and self.cluster.leader.raft.role is role
        assert is_same or not is_calm, "an election without a fault"

    def _unaware(self) -> list[str]:
        """
        Return the removed servers that still take themselves for members.

        Those with a later term than the leader never learn of it.
        """
        leader = self._leader().raft
        return [
            server_id
            for server_id, server in self.cluster.servers.items()
            if server_id not in leader.membership.members
            and server_id in server.raft.membership.members
            and server.raft.term <= leader.term
        ]

    def _expect_agreement(self) -> None:
        self._expect(40, self._agrees, "the members don't agree")
        self._expect(20, lambda: not self._unaware(), "a removed server doesn't learn of its removal")

    def _keep_only_a_majority(self) -> None:
        """Leave the fewest servers that can elect a leader. The others are down, or reach only some servers."""
        cluster, rng = self.cluster, self.rng
        group = rng.choice(self._smallest_majorities())
        for server_id in cluster.ids:
            if server_id in group:
                cluster.start(server_id)
            elif rng.random() < 0.7:
                cluster.crash(server_id)
        loss = rng.choice((1, 1, 0.3, 0.5, 0.7))
        pairs = [(one, other) for one in cluster.ids for other in cluster.ids if not {one, other} <= {*group}]
        cluster.cut = {pair for pair in pairs if rng.random() < loss}
        self.note(f"only {_names(group)} surely reach each other; lost: {_pairs(cluster.cut)}", with_servers=True)
        self._expect(12, self._has_leader, "a connected majority has no leader")
        cluster.run(5 * ELECTION_TICKS)
        led_ticks = 0
        for _ in range(20 * ELECTION_TICKS):
            cluster.run(1)
            led_ticks += self._has_leader()
        assert led_ticks > 17 * ELECTION_TICKS, "a connected majority loses its leader again and again"

    def _smallest_majorities(self) -> list[tuple[str, ...]]:
        """Return the smallest groups that have a majority in each membership that may be active."""
        ids, servers = self.cluster.ids, self.cluster.servers.values()
        memberships = self.cluster.invariants.possible_memberships(server.raft for server in servers)
        halves = [{*half} for one in memberships for half in (*one.halves, one.next_voters) if half]
        for size in range(1, len(ids) + 1):
            groups = [
                group
                for group in combinations(ids, size)
                if all(2 * len(half & {*group}) > len(half) for half in halves)
            ]
            if groups:
                return groups
        raise AssertionError("all servers together have no majority")

    def _end_faults(self) -> None:
        """End all faults. There must be a leader soon, and then no further election."""
        self.cluster.heal()
        self.note("all faults end", with_servers=True)
        self._leader()
        # A transfer of the leadership may be in progress.
        self.cluster.run(ELECTION_TICKS)
        self._expect_agreement()
        self._run_quietly(5 * ELECTION_TICKS)

    # -- a careful operator

    def _change_while_all_are_up(self) -> None:
        """Change to any voters. Some of the new ones have empty disks or later terms."""
        cluster, rng = self.cluster, self.rng
        for server_id in cluster.ids:
            if rng.random() < 0.6:
                self._renew(server_id)
        self._run_quietly(rng.choice((0, rng.randint(0, 4 * ELECTION_TICKS))))
        self._change_to(rng.sample(cluster.ids, rng.choice((len(cluster.ids), rng.randint(1, len(cluster.ids))))))
        if rng.random() < 0.6:
            self._expect_agreement()

    def _change_while_some_are_away(self) -> None:
        """Change the voters while a minority is away. Some of these servers lose their disks or campaign alone."""
        cluster, rng = self.cluster, self.rng
        voters = self._leader().raft.membership.voters
        minority = (len(voters) - 1) // 2
        away = rng.sample(voters, rng.randint(min(1, minority), minority))
        away += [server_id for server_id in cluster.ids if server_id not in voters and rng.random() < 0.3]
        if rng.random() < 0.6:
            for server_id in away:
                cluster.crash(server_id)
        else:
            cluster.separate(away)
        self.note(f"{_names(away)} can't be reached", with_servers=True)
        self._expect(
            10, lambda: self._has_leader() and self._leader().server_id not in away, "a majority has no leader"
        )
        # The leader must notice which servers are away.
        cluster.run(ELECTION_TICKS + SETTINGS.heartbeat_ticks)
        here = [server_id for server_id in cluster.ids if server_id not in away]
        # If all voters are replaced, the ones that are away know no member when they come back.
        chosen = [server_id for server_id in here if server_id not in voters]
        if not chosen or rng.random() < 0.6:
            chosen = rng.sample(here, rng.randint(1, len(here)))
        absent = [server_id for server_id in away if server_id in voters and rng.random() < 0.5]
        self._change_to(chosen + absent[: len(chosen) - 1])
        # After a while, removed servers no longer hear the leader, and others can't learn from them who leads.
        cluster.run(rng.choice((0, 10 * ELECTION_TICKS)))
        for server_id in away:
            if rng.random() < 0.3:
                self._renew(server_id)
        self._return()

    def _change_while_voters_stop(self) -> None:
        """Let voters stop while a change waits for a new server. The others must still have a leader afterwards."""
        cluster, rng = self.cluster, self.rng
        membership = self._leader().raft.membership
        voters, others = membership.voters, [one for one in cluster.ids if one not in membership.members]
        if not others:
            return
        late = rng.choice(others)
        stopped = rng.sample(voters, (len(voters) - 1) // 2)
        wanted = {late, *stopped, *rng.sample(voters, rng.randint(0, len(voters)))}
        change = Change(tuple(sorted(wanted)), removed=tuple(voter for voter in voters if voter not in wanted))
        cluster.crash(late)
        self.note(f"{late} is down, and the voters must change to {_names(change.voters)}", with_servers=True)
        self._expect(20, lambda: self._begins(self._leader(), change), "a change can't begin")
        cluster.run(rng.randint(0, ELECTION_TICKS))
        self.note(f"{_names(stopped)} crash")
        for server_id in stopped:
            cluster.crash(server_id)
        self._leader()
        # The leader must notice which servers are down.
        cluster.run(ELECTION_TICKS + SETTINGS.heartbeat_ticks)
        self.note(f"{late} starts", with_servers=True)
        cluster.start(late)
        self._expect(20, lambda: not self._leader().raft.membership.is_changing, "a change doesn't end")
        cluster.run(2 * ELECTION_TICKS)
        self._leader()
        self._return()

    def _return(self) -> None:
        """Let the servers that were away come back."""
        self._heal()
        # The leader must notice that they are up again.
        self._run_quietly(self.rng.randint(2 * SETTINGS.heartbeat_ticks, 3 * ELECTION_TICKS))
        if self.rng.random() < 0.7:
            self._expect_agreement()

    def _change_to(self, server_ids: Sequence[str]) -> None:
        """Make these servers the only voters. Most of them are up, so this must succeed."""
        voters = tuple(sorted(server_ids))
        others = [server_id for server_id in self.cluster.ids if server_id not in voters]
        learners = tuple(server_id for server_id in others if self.rng.random() < 0.2)
        for attempt in range(ATTEMPTS):
            has_restart = attempt < 2 and self.rng.random() < 0.3
            if self._try_change(self._leader(), voters, learners, has_restart):
                return
        raise AssertionError(f"the change failed {ATTEMPTS} times")

    def _try_change(
        self, leader: Server, voters: tuple[str, ...], learners: tuple[str, ...], has_restart: bool
    ) -> bool:
        """Ask a leader for a change, and return whether it has succeeded. Only a restart may make it fail."""
        raft, role = leader.raft, leader.raft.leader()
        removed = {*raft.membership.members} - {*voters, *learners}
        change = Change(voters, learners, tuple(sorted(removed)))
        has_late_term = any(server.raft.term > raft.term for server in self.cluster.up)
        self.note(
            f"{leader.server_id} must change the voters to {_names(voters)}, the learners to {_names(learners)}",
            with_servers=True,
        )

        def is_over() -> bool:
            return not leader.is_up or raft.role is not role

        self._expect(20, lambda: is_over() or self._begins(leader, change), "a change can't begin")
        if has_restart:
            self._restart_one(leader)

        def has_ended() -> bool:
            return raft.commit_index >= raft.memberships.current_index and not raft.membership.is_changing

        self._expect(20, lambda: is_over() or has_ended(), "a change doesn't end")
        if is_over():
            # If a server with a later term is added, there is an election.
            may_end = has_restart or has_late_term or leader.server_id not in voters
            assert may_end, "a leader lost its leadership in a change"
            return False
        is_made = (raft.membership.voters, raft.membership.learners) == (voters, learners)
        assert is_made or has_restart, f"a change was abandoned: {role.reconfiguration.failure}"
        return is_made

    def _begins(self, leader: Server, change: Change) -> bool:
        """Return whether the leader begins a change. It may have to end another one first."""
        try:
            _begin(leader, change)
        except ChangeUnderWay:
            return False
        self.cluster.flush(leader)
        return True

    def _restart_one(self, leader: Server) -> None:
        """Restart a server in the middle of a change, in half of the cases the leader."""
        cluster, rng = self.cluster, self.rng
        cluster.run(rng.randint(0, 12))
        server_id = rng.choice((leader, rng.choice(cluster.up))).server_id
        self.note(f"{server_id} crashes")
        cluster.crash(server_id)
        cluster.run(rng.choice((0, 3, 12, 30, 60, 120)))
        self.note(f"{server_id} starts")
        cluster.start(server_id)
        # The leader must notice that it is up again.
        cluster.run(2 * SETTINGS.heartbeat_ticks)


def _names(server_ids: Sequence[str]) -> str:
    return ", ".join(server_ids) or "none"


def _pairs(cut: Iterable[tuple[str, str]]) -> str:
    return " ".join(f"{sender}>{receiver}" for sender, receiver in sorted(cut)) or "none"


def _begin(leader: Server, change: Change) -> None:
    leader.raft.leader().reconfiguration.begin(change)


EVENTS = {
    Run._change: 34,
    Run._restart: 12,
    Run._propose: 10,
    Run._separate: 10,
    Run._heal: 8,
    Run._renew_one: 8,
    Run._compact: 7,
    Run._cut: 6,
    Run._transfer: 5,
}
"""What happens at random, and how often."""

CHANGES = {Run._change_while_all_are_up: 5, Run._change_while_some_are_away: 4, Run._change_while_voters_stop: 2}
"""What the careful operator does, and how often."""


def run_seed(seed: int) -> Run:
    """
    Run a seed, and return what has happened.

    :raises RunFailed: something was wrong.
    """
    run = Run(seed)
    try:
        run.run()
    except Exception as error:
        place = traceback.extract_tb(error.__traceback__)[-1]
        run.note(f"==>  {type(error).__name__}: {error} ({place.name}, line {place.lineno})", with_servers=True)
        command = f"python -m tests.rig.changing --first-seed {seed} --seeds 1"
        raise RunFailed("\n".join([f"seed {seed} failed:", *run.trace, f"To repeat this run: {command}"])) from error
    return run


def main(arguments: Sequence[str] | None = None) -> int:
    """Run seeds from the command line. Return 1 if one failed, else 0."""
    parser = argparse.ArgumentParser(prog="python -m tests.rig.changing", description="Change clusters of cores.")
    parser.add_argument("--seeds", type=int, default=100, help="how many runs")
    parser.add_argument("--first-seed", type=int, default=0)
    options = parser.parse_args(arguments)
    failed = []
    for seed in range(options.first_seed, options.first_seed + options.seeds):
        try:
            run_seed(seed)
        except RunFailed as failure:
            print(failure, flush=True)
            failed.append(seed)
    print(f"{options.seeds} runs, {len(failed)} failed: {failed}" if failed else f"{options.seeds} runs, none failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
