"""
Which cluster a server belongs to, and how a cluster is bootstrapped. `docs/identity.md` explains the whole rule.

`servers` in raft.conf is a wish, not a log entry. An empty server writes entry 1 only when every listed server has
answered, is empty, and has the same list. That entry names their data directories, and these give the cluster its id.
Any other empty server waits until a leader or a candidate asks for its data directory.

Two parts of the rule are elsewhere: `Raft.may_vote` decides on votes, and `txraft.net.handshake` on connections.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from enum import Enum
from typing import TYPE_CHECKING

import attrs
from twisted.internet.defer import Deferred, fail
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from txraft.core import cluster_id as ids
from txraft.core.log import EntryKind
from txraft.core.membership import Contact, Membership
from txraft.core.raft import Raft, decode_memberships
from txraft.errors import ChangeRefused, OutdatedData, Stopped, StorageError
from txraft.node.membership import contacts
from txraft.node.reason import Reason
from txraft.node.settings import NodeSettings
from txraft.seams import CONNECTING, REFUSED, Identity, ILogStore, ITransport, Recovered

if TYPE_CHECKING:
    from txraft.node.node import RaftNode

REDIAL_S = 1.2
"""
Within this time after a server's start, the members of an earlier cluster have connected to it, if they can.

A server waits for that long if it bootstraps without the answers of a whole list: alone, or by `raftctl bootstrap`.
"""

_log = Logger()


def first_membership(servers: Iterable[Identity]) -> Membership:
    """Return entry 1 of the cluster that these servers bootstrap. Each of them computes the same one."""
    incarnations = tuple(sorted((server.server_id, server.incarnation) for server in servers))
    voters = tuple(server_id for server_id, _ in incarnations)
    return Membership(ids.of_directories(incarnations), voters, incarnations=incarnations)


def wish_of(settings: NodeSettings) -> str:
    """Return a digest of the cluster that a server's raft.conf wishes for; empty if that doesn't list the server."""
    if settings.server_id not in settings.bootstrap:
        return ""
    text = "\n".join([settings.cluster_id, *sorted(settings.bootstrap)])
    return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()


def without_stored_wish(recovered: Recovered) -> Recovered:
    """
    Return what is on a disk, without a cluster that was only wished for.

    Releases before 0.3 stored a name and entry 1 at the first start, before any other server had answered. If that is
    all, the server is empty. The next entry 1 replaces the one on disk.
    """
    stored, runs = recovered.identity.cluster_id, recovered.runs
    if recovered.snapshot is not None or (
        runs and (runs[-1].last_index > 1 or runs[0].kind != EntryKind.CONFIGURATION)
    ):
        return recovered
    wished = decode_memberships(runs[0].commands)[0].cluster_id if runs else ""
    if ids.has_epoch(wished) or (ids.has_epoch(stored) and ids.name_of(stored) == wished):
        return recovered
    identity = attrs.evolve(recovered.identity, cluster_id=stored if ids.has_epoch(stored) else "")
    return attrs.evolve(recovered, identity=identity, runs=[], commit_index=0)


def known_cluster_id(identity: Identity, raft: Raft, transport: ITransport) -> str:
    """
    Return the id of this server's cluster, as far as it is known now; empty if it isn't.

    :param identity: what was known before.
    """
    known, newest = identity.cluster_id, raft.membership.cluster_id
    if ids.has_epoch(known):
        # A recovery may have been interrupted after its entry, and before it stored the id.
        return newest if newest != known and ids.recoveries(newest) > ids.recoveries(known) else known
    if known:
        # Before release 0.3, the first leader completed the id. Another leader may have drawn another one.
        committed = raft.memberships.at(raft.commit_index).cluster_id
        return newest if ids.recoveries(newest) else committed if ids.has_epoch(committed) else known
    first = raft.memberships.at(1)
    if first.incarnation(identity.server_id) == identity.incarnation and ids.has_epoch(first.cluster_id):
        return first.cluster_id
    # Not from the log, whose first entries may be from before a recovery.
    leader = transport.identities().get(raft.leader_id or "")
    return leader.cluster_id if leader is not None else ""


def restored_alone(node: RaftNode, restored_name: str) -> Iterator[Reason]:
    """
    Yield a reason while a restored server lacks all other listed ones. Each of them may have been restored, too.

    :param restored_name: how the cluster's id begins after `raftctl restore` on this server.
    """
    us, raft = node.identity, node.raft
    if raft is None or raft.membership.members != (us.server_id,) or ids.name_of(us.cluster_id) != restored_name:
        return
    if others := sorted({*node.settings.bootstrap} - {us.server_id}):
        sentence = (
            f"This server is a cluster of its own, although `servers` lists {', '.join(others)}. Start the listed "
            "servers with empty data directories, and run `raftctl add`. If you have restored the backup there, too, "
            "they are separate clusters that take writes."
        )
        yield Reason("restored_alone", sentence)


class _Answer(Enum):
    """What an empty server knows about another one. The values are for operators."""

    READY = "is ready"
    SILENT = "doesn't answer"
    OTHER_WISH = "has another `servers` or `cluster_name`"
    HAS_DATA = "has data"
    OLD_RELEASE = "has begun a cluster with a release before 0.3, and needs an upgrade"
    REFUSES = "refuses this server"


_MAY_HAVE_DATA = (_Answer.HAS_DATA, _Answer.OLD_RELEASE, _Answer.REFUSES)


class Belonging:
    """Finds the cluster of one server, or bootstraps it. Keeps `RaftNode.identity`, disk and transport in step."""

    def __init__(
        self, node: RaftNode, raft: Raft, stored: Identity, store: ILogStore, transport: ITransport, clock: IReactorTime
    ) -> None:
        """:raises StorageError: the log has lost all its entries."""
        self._node, self._raft, self._store, self._transport, self._clock = node, raft, store, transport, clock
        self._stored_id = stored.cluster_id
        self._wish = wish_of(node.settings)
        self._others = sorted({*node.settings.bootstrap} - {stored.server_id}) if self._wish else []
        self._waits_until = clock.seconds() + REDIAL_S
        self._requests: list[Deferred[Membership]] = []
        self._is_writing_entry_1 = False
        is_empty = not stored.cluster_id and raft.log.last_index == 0
        cluster_id = "" if is_empty else known_cluster_id(stored, raft, transport)
        self.identity = attrs.evolve(stored, cluster_id=cluster_id, wish=self._wish if is_empty else "")
        raft.expects_cluster = self.is_waiting
        raft.may_have_lost_log = bool(stored.cluster_id) and raft.log.last_index == 0
        if raft.may_have_lost_log and self._has_bootstrapped_alone:
            raise StorageError(
                f"the log is empty, but this server has written entries of the cluster {cluster_id}. Restore the log, "
                "or move the data directory away and add this server to the cluster again"
            )

    @property
    def is_waiting(self) -> bool:
        """Whether this server is empty and listed, so that it may still bootstrap a cluster."""
        raft = self._raft
        return bool(self.identity.wish) and raft.log.last_index == 0 and raft.leader_id is None

    @property
    def _has_bootstrapped_alone(self) -> bool:
        """Whether entry 1 named only this data directory. A restored or recovered cluster has another id."""
        return self.identity.cluster_id == first_membership([self.identity]).cluster_id

    def contacts(self) -> tuple[Contact, ...]:
        """Return the servers to keep links to. Until the log names members, these include the listed ones."""
        found = contacts(self._raft)
        if self._raft.membership.members:
            return found
        return (*found, *(Contact(other) for other in self._others if other not in {one.server_id for one in found}))

    def note(self) -> None:
        """Tell the transport and the disk when the cluster's id has become known. Call this before each write."""
        raft = self._raft
        cluster_id = known_cluster_id(self.identity, raft, self._transport)
        if cluster_id != self.identity.cluster_id:
            self.identity = attrs.evolve(self.identity, cluster_id=cluster_id, wish="")
            self._transport.join(cluster_id)
        # Entry 1 comes first: if all servers had the id and none had the entry, no server could campaign.
        if cluster_id == self._stored_id or (self._is_writing_entry_1 and raft.log.durable_index == 0):
            return
        # At once: a server that dies before its next write, and is then removed, could never learn that.
        self._stored_id = cluster_id
        self._store.join(cluster_id).addErrback(self._node.on_failure)
        if not self._is_writing_entry_1:
            self._refuse(f"this server has just joined the cluster {cluster_id}")
        while self._requests:
            self._requests.pop(0).callback(raft.memberships.at(1))

    # -- bootstrapping

    def tick(self) -> None:
        """Bootstrap the cluster, if this server may do so now."""
        raft = self._raft
        if not self.is_waiting:
            raft.expects_cluster = False
            return
        peers = self._transport.identities()
        answers = self._answers(peers)
        raft.expects_cluster = _Answer.REFUSES not in answers.values()
        ready = [self.identity, *(peers[server_id] for server_id in answers if answers[server_id] is _Answer.READY)]
        has_waited = self._clock.seconds() >= self._waits_until
        if len(ready) > len(answers) and (self._others or has_waited):
            self._bootstrap(ready)
        elif not self._requests:
            return
        elif obstacles := self._describe(answers, *_MAY_HAVE_DATA):
            self._refuse(f"{obstacles}. A new cluster would be a second one; see `raftctl why`")
        elif has_waited and CONNECTING not in map(self._transport.link_status, self._others):
            _log.warn("`raftctl bootstrap` leaves servers out: {missing}", missing=self._describe(answers))
            self._bootstrap(ready)

    def _answers(self, peers: Mapping[str, Identity]) -> dict[str, _Answer]:
        """Return the answers of the other listed servers, and of any server with data that has connected."""
        listed = [peers[server_id] for server_id in self._others if server_id in peers]
        # A quicker server may have written the very entry that this one is about to write.
        ours = first_membership([self.identity, *listed]).cluster_id if len(listed) == len(self._others) else ""
        answers = {
            server_id: _Answer.HAS_DATA if ids.has_epoch(peer.cluster_id) else _Answer.OLD_RELEASE
            for server_id, peer in peers.items()
            if peer.cluster_id not in ("", ours)
        }
        for server_id in self._others:
            link, peer = self._transport.link_status(server_id), peers.get(server_id)
            if link.startswith(REFUSED):
                answers[server_id] = _Answer.REFUSES
            elif peer is None or link != "connected":
                answers.setdefault(server_id, _Answer.SILENT)
            elif server_id not in answers:
                is_ready = peer.cluster_id or peer.wish in (None, self._wish)
                answers[server_id] = _Answer.READY if is_ready else _Answer.OTHER_WISH
        return answers

    def _bootstrap(self, servers: list[Identity]) -> None:
        membership = first_membership(servers)
        _log.info(
            "bootstrapping the new, empty cluster {cluster_id} with {voters}",
            cluster_id=membership.cluster_id,
            voters=", ".join(membership.voters),
        )
        self._is_writing_entry_1 = True
        self._raft.bootstrap(membership)
        # With a new election timeout, which is short for a single server.
        self._raft.become_follower(self._raft.term, None)

    def bootstrap(self) -> Deferred[Membership]:
        """See `RaftNode.bootstrap`."""
        if self.identity.cluster_id or self._raft.log.last_index:
            return fail(ChangeRefused(f"this server already belongs to the cluster {self.identity.cluster_id}"))
        if not self._wish:
            us = self.identity.server_id
            return fail(ChangeRefused(f"`servers` in raft.conf doesn't name {us}; ask a server that it names"))
        self._requests.append(Deferred())
        return self._requests[-1]

    def _refuse(self, why: str) -> None:
        while self._requests:
            self._requests.pop(0).errback(ChangeRefused(why))

    def end(self, stopped: Stopped) -> None:
        """Fail the pending requests, because this server stops."""
        while self._requests:
            self._requests.pop(0).errback(stopped)

    # -- a list of one

    def claimed(self, claimant: str) -> None:
        """
        Handle that `claimant`'s cluster has this server as a member, with another data directory.

        If this server has bootstrapped alone, it has probably lost that directory, and must not serve an empty state in
        its place. After a restore or a recovery, an operator has chosen this server's data.
        """
        us = self.identity.server_id
        is_alone = self._has_bootstrapped_alone and self._raft.membership.members == (us,)
        if is_alone and self._node.live_raft() is not None:
            error = OutdatedData(
                f"{claimant} belongs to a cluster in which {us} has another data directory. So {us} has lost its data, "
                "and has bootstrapped a second cluster alone. Its files are kept. `raftctl log` shows what clients "
                "have written here. Move the data directory away, list all members in `servers`, and start this "
                f"server. Then run `raftctl remove {us}` and `raftctl add {us}` on {claimant}"
            )
            # A supervisor would restart it, and it would serve until the next claim.
            self._store.bar(str(error)).addErrback(self._node.on_failure)
            self._node.fail_with(error)

    # -- for operators

    def reason(self) -> Reason:
        """Say what a server waits for while `is_waiting`."""
        answers = self._answers(self._transport.identities())
        if exists := self._describe(answers, *_MAY_HAVE_DATA):
            sentence = (
                f"This server is empty, and bootstraps no cluster: {exists}. To add it to an existing cluster, run "
                "`raftctl add` on a member. If it was a member, run `raftctl remove` first. If you have deleted that "
                "cluster on purpose, restart this server."
            )
            return Reason("not_a_member", sentence, is_out=True)
        sentence = "This server is empty, and bootstraps a new cluster in a moment."
        if missing := self._describe(answers):
            sentence = (
                f"This server is empty, and waits for all of `servers` to bootstrap a new cluster: {missing}. If this "
                "cluster has never had data, `raftctl bootstrap` begins without the missing servers."
            )
        return Reason("missing_founders", sentence, is_out=True)

    def _describe(self, answers: Mapping[str, _Answer], *kinds: _Answer) -> str:
        """Name the servers with these answers, or all that aren't ready; empty if there are none."""
        parts = []
        for server_id, answer in sorted(answers.items()):
            if answer in (kinds or {*_Answer} - {_Answer.READY}):
                link = self._transport.link_status(server_id).removeprefix(REFUSED)
                is_broken = answer in (_Answer.SILENT, _Answer.REFUSES) and link != "connected"
                parts.append(f"{server_id} {answer.value}" + (f" ({link})" if is_broken else ""))
        return "; ".join(parts)
