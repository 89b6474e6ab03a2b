"""
A cluster in which each server is only its core: no node, files, sockets or clock.

What surrounds the core is reduced to what elections and membership changes depend on: handshakes, snapshots without
data, and the time that writes and messages take. So thousands of runs take minutes. `txraft.testing` simulates whole
servers.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import cast

import attrs

from tests.support import core_text
from txraft.core.leader import Leader
from txraft.core.levels import CURRENT
from txraft.core.membership import Contact
from txraft.core.messages import ANSWERS, HardState, Message
from txraft.formats.codec import PROTOCOL_VERSION, Hello
from txraft.interfaces import Identity, ITransport, Recovered, Snapshot
from txraft.net.handshake import Registry
from txraft.node.links import contacts, contacts_key
from txraft.node.members.cluster_identity import first_membership, known_cluster_id
from txraft.node.settings import NodeSettings
from txraft.node.startup import raft_from_disk
from txraft.testing.checks.invariants import ClusterInvariants, check_sent

SETTINGS = replace(core_text.SETTINGS, catch_up_rounds=20)
ELECTION_TICKS = SETTINGS.max_election_ticks
TICK_MS = 50


class Server:
    """
    One process of a server, from its start to its crash. The next process of the server is another object.

    :param founders: the servers of entry 1, if this server writes that entry now; otherwise empty.
    :ivar snapshot: the newest snapshot on this server's disk, or None.
    :ivar transfers: the snapshots that this server is sending, by receiver.
    """

    def __init__(self, disk: Recovered, rng: random.Random, founders: Sequence[Identity] = ()) -> None:
        self.server_id = disk.identity.server_id
        self.raft = raft_from_disk(NodeSettings(server_id=self.server_id), SETTINGS, rng, disk)
        if founders:
            self.raft.bootstrap(first_membership(founders))
            self.raft.ready()
            self.raft.persisted()
        self.raft.restored()
        self.snapshot = disk.snapshot
        self.transfers: dict[str, Snapshot] = {}
        self.is_up = True
        self._registry = Registry()
        self._registry.us = disk.identity
        self._registry.met = self._introduce
        self._links: set[Server] = set()
        self._contacts: tuple[Contact, ...] | None = None
        self._contacts_key: object = None
        self._introduce()
        self.update_contacts()

    @property
    def cluster_id(self) -> str:
        """The cluster's id, as far as this server knows it."""
        return self._registry.us.cluster_id

    def disk(self) -> Recovered:
        """Return what a crash leaves on the disk: only what the core takes to be durable."""
        raft, log = self.raft, self.raft.log
        runs = log.runs(log.first_index, log.durable_index + 1) if log.durable_index > log.base_index else []
        return Recovered(self._registry.us, raft.durable_state, runs, self.snapshot, log.base_index, log.base_term)

    def compact(self) -> None:
        """Take a snapshot, and drop the log before it."""
        self.snapshot = Snapshot(self.raft.snapshot_meta(), size=0, digest=b"")
        self.raft.compact(self.snapshot.meta.last_index)

    def update_contacts(self) -> None:
        """Choose which servers to know, and learn the cluster's id, as `RaftNode` does in each turn."""
        raft, registry = self.raft, self._registry
        cluster_id = known_cluster_id(registry.us, raft, cast(ITransport, self))
        if cluster_id != registry.us.cluster_id:
            registry.us = attrs.evolve(registry.us, cluster_id=cluster_id)
        key = contacts_key(raft)
        if key == self._contacts_key:
            return
        self._contacts_key = key
        found = contacts(raft)
        if found != self._contacts:
            self._contacts = found
            registry.set_peers(found)
            self._links.clear()
            self._introduce()

    def identities(self) -> dict[str, Identity]:
        """Return what `known_cluster_id` asks a transport for."""
        return self._registry.identities

    def meet(self, other: Server) -> bool:
        """Return whether both servers accept each other's handshake. They repeat it only if their contacts change."""
        if other in self._links and self in other._links:
            return True
        pairs = ((self, other), (other, self))
        if any(one._registry.refusal_of(peer._hello(one)) is not None for one, peer in pairs):
            return False
        for one, peer in pairs:
            one._links.add(peer)
            one._registry.learn(peer._hello(one))
        return True

    def knows(self, server_id: str) -> bool:
        """Return whether this server can send messages to another one. Either of them has made a connection."""
        return server_id in self._registry.contacts or server_id in self._registry.incarnations

    def counts(self, other: Server) -> bool:
        """Return whether votes and acknowledgements from the other server's data directory count here."""
        return self._registry.is_counted(other.server_id, other._registry.us.incarnation)

    def show(self) -> str:
        """Return the server as a line of text."""
        raft, log = self.raft, self.raft.log
        return (
            f"{self.server_id}: {raft.role.name if self.is_up else 'down'}, term {raft.term}, "
            f"voted for {raft.voted_for or 'none'}, leader {raft.leader_id or 'none'}, "
            f"log to {log.last_index}@{log.last_term}, committed to {raft.commit_index}, "
            f"members {core_text.show_membership(raft.membership) or 'unknown'}"
        )

    def _hello(self, receiver: Server) -> Hello:
        us = self._registry.us
        return Hello(PROTOCOL_VERSION, us.cluster_id, us.server_id, receiver.server_id, us.incarnation, level=CURRENT)

    def _introduce(self) -> None:
        self.raft.introduce(self._registry.incarnations)


class Cluster:
    """
    Servers named 1, 2, 3 and so on, of which the first ones found the cluster. All invariants hold after each event.

    :ivar servers: the newest process of each server, by server id.
    :ivar cut: pairs of sender and receiver between which all messages are lost.
    :ivar loss: the probability that a message is lost.
    :ivar max_delay: the most ticks that a message takes. Later messages may overtake it.
    :ivar max_write: the most ticks that a write takes, by server id.
    """

    def __init__(self, rng: random.Random, founders: int, others: int) -> None:
        self.rng = rng
        self.now = 0
        self.invariants = ClusterInvariants()
        self.ids = tuple(str(number) for number in range(1, founders + others + 1))
        self.cut: set[tuple[str, str]] = set()
        self.loss = 0.0
        self.max_delay = 0
        self.max_write = dict.fromkeys(self.ids, 0)
        self._directories = 0
        self._event_count = 0
        self._events: list[tuple[int, float, int, Callable[[], None]]] = []
        disks = [self._empty_disk(name) for name in self.ids]
        listed = [disk.identity for disk in disks[:founders]]
        # A listed server may crash before it has written entry 1. It has a vote nevertheless.
        writers = listed[: rng.choice((founders, rng.randint(1, founders)))]
        self.servers = {
            name: Server(disk, self._new_rng(), listed if disk.identity in writers else ())
            for name, disk in zip(self.ids, disks, strict=True)
        }

    # -- looking

    @property
    def up(self) -> list[Server]:
        """The servers that are running."""
        return [server for server in self.servers.values() if server.is_up]

    @property
    def leader(self) -> Server | None:
        """The leader of the highest term, or None."""
        leaders = [server for server in self.up if isinstance(server.raft.role, Leader)]
        return max(leaders, key=lambda server: server.raft.term, default=None)

    def may_be_member(self, server_id: str) -> bool:
        """Return whether the server is in the committed membership, or in one that may be committed after it."""
        memberships = self.invariants.possible_memberships(server.raft for server in self.servers.values())
        return any(server_id in membership.members for membership in memberships)

    # -- time

    def run(self, ticks: int, until: Callable[[], bool] = lambda: False) -> bool:
        """Let this time pass, or less: return True as soon as `until` does. Return False if it never does."""
        for _ in range(ticks):
            if until():
                return True
            self._tick()
        return until()

    def _tick(self) -> None:
        self.now += 1
        servers = self.up
        self.rng.shuffle(servers)
        for server in servers:
            server.raft.set_time(self.now * TICK_MS, self.now * TICK_MS)
            server.raft.tick()
            self._end_turn(server)
        while self._events and self._events[0][0] <= self.now:
            heapq.heappop(self._events)[-1]()

    def _later(self, max_ticks: int, event: Callable[[], None]) -> None:
        """Plan an event after at most `max_ticks`. Events of one tick happen in a random order."""
        self._event_count += 1
        at = self.now + self.rng.randint(0, max_ticks)
        heapq.heappush(self._events, (at, self.rng.random(), self._event_count, event))

    # -- what an operator or an accident does

    def crash(self, server_id: str) -> None:
        """End a server's process, if it runs. Its messages in flight are lost."""
        self.servers[server_id].is_up = False

    def start(self, server_id: str, disk: Recovered | None = None) -> None:
        """Start a server that is down, from what the crash left or from `disk`."""
        last = self.servers[server_id]
        if not last.is_up:
            self._begin(Server(disk or last.disk(), self._new_rng()))

    def wipe(self, server_id: str) -> None:
        """Restart a server with an empty disk."""
        self.crash(server_id)
        self.invariants.record_wipe(server_id)
        self._begin(Server(self._empty_disk(server_id), self._new_rng()))

    def raise_term(self, server_id: str) -> None:
        """Restart a server as if it had campaigned in a later term than all others."""
        self.crash(server_id)
        term = 1 + max(server.raft.term for server in self.servers.values())
        self.start(server_id, attrs.evolve(self.servers[server_id].disk(), hard_state=HardState(term, server_id)))

    def separate(self, group: Iterable[str]) -> None:
        """Lose all messages between these servers and the others."""
        group = {*group}
        self.cut = {(one, other) for one in self.ids for other in self.ids if (one in group) != (other in group)}

    def heal(self) -> None:
        """Let all servers run and reach each other."""
        self.cut.clear()
        for server_id in self.ids:
            self.start(server_id)

    def _empty_disk(self, server_id: str) -> Recovered:
        self._directories += 1
        return Recovered(Identity("", server_id, self._directories), HardState(), ())

    def _new_rng(self) -> random.Random:
        return random.Random(self.rng.getrandbits(64))

    def _begin(self, server: Server) -> None:
        self.servers[server.server_id] = server
        self.flush(server)

    # -- what a node does

    def flush(self, server: Server) -> None:
        """Carry out what the core asks for. Call this after each request to a core."""
        raft = server.raft
        while True:
            server.update_contacts()
            ready = raft.ready()
            for receiver, message in ready.messages:
                check_sent(raft, receiver, message)
                if server.knows(receiver) and self.rng.random() >= self.loss:
                    self._later(self.max_delay, partial(self._deliver, server, receiver, message))
            if ready.persist is not None:
                self._later(self.max_write[server.server_id], partial(self._written, server))
            if ready.apply_index > raft.applied_index:
                raft.applied(ready.apply_index)
            self._send_snapshots(server, ready.snapshots)
            if not raft.has_news:
                break
        self._check(server)

    def _end_turn(self, server: Server) -> None:
        if server.raft.has_news:
            self.flush(server)
        else:
            self._check(server)

    def _check(self, server: Server) -> None:
        rafts = {server_id: other.raft for server_id, other in self.servers.items()}
        self.invariants.check(rafts, (server.server_id,))

    def _written(self, server: Server) -> None:
        if server.is_up:
            server.raft.persisted()
            self.flush(server)

    def _reaches(self, sender: Server, receiver: Server) -> bool:
        is_cut = (sender.server_id, receiver.server_id) in self.cut
        return sender.is_up and receiver.is_up and not is_cut and sender.meet(receiver)

    def _deliver(self, sender: Server, receiver_id: str, message: Message) -> None:
        receiver = self.servers[receiver_id]
        if self._reaches(sender, receiver) and (receiver.counts(sender) or not isinstance(message, ANSWERS)):
            receiver.raft.step(sender.server_id, message)
            self._end_turn(receiver)

    def _send_snapshots(self, server: Server, wanted: Sequence[str]) -> None:
        server.transfers = {receiver: sent for receiver, sent in server.transfers.items() if receiver in wanted}
        for receiver in wanted:
            if receiver not in server.transfers:
                assert server.snapshot is not None, "the log is only compacted behind a snapshot"
                # A copy, so that each transfer has an object of its own.
                snapshot = server.transfers[receiver] = attrs.evolve(server.snapshot)
                server.raft.leader().snapshots.begun(receiver, snapshot.meta.last_index)
                self._later(ELECTION_TICKS // 2, partial(self._deliver_snapshot, server, receiver, snapshot))

    def _deliver_snapshot(self, sender: Server, receiver_id: str, snapshot: Snapshot) -> None:
        if not sender.is_up or sender.transfers.get(receiver_id) is not snapshot:
            return
        del sender.transfers[receiver_id]
        receiver, snapshots = self.servers[receiver_id], sender.raft.leader().snapshots
        is_connected = self._reaches(sender, receiver) and self._reaches(receiver, sender)
        # Otherwise, the receiver's node refuses the snapshot.
        is_led = receiver.raft.leader_id == sender.server_id
        if is_connected and is_led and snapshot.meta.last_term <= receiver.raft.durable_state.term:
            if receiver.raft.install_snapshot(snapshot.meta):
                receiver.snapshot = snapshot
            self.flush(receiver)
            snapshots.sent(receiver_id)
        else:
            snapshots.failed(receiver_id)
        self.flush(sender)
