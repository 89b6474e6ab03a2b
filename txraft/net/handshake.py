"""
The handshake: what each side of a connection says first, and whether the other side accepts it.

The handshake prevents accidents: servers of different clusters, a reused address, a wiped or copied disk, incompatible
versions. It doesn't authenticate. TLS does, if it is configured.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import lru_cache

from txraft import __version__
from txraft.core.cluster_id import has_epoch, may_be_one, name_of, recoveries
from txraft.core.levels import CURRENT, Level, stated_level
from txraft.core.machine_id import is_other_machine, machine_name
from txraft.core.membership import Contact
from txraft.formats.codec import PROTOCOL_VERSION, ConnectionRole, Hello, encode_hello
from txraft.formats.framing import frame
from txraft.seams import REFUSED, Addresses, Identity, Timing

MAX_HELLO_BYTES = 4096
"""Limit of a frame until the handshake is complete."""

MAX_STRANGERS = 64
"""How many servers that aren't peers may be connected, and how many are remembered."""

MAX_SERVER_ID = 300
"""Length of a server id in characters. A host name with a port is shorter."""

MAX_SENTENCE = 500
"""How many characters of a peer's refusal are shown."""

_MAX_QUOTED = 80

_VERSION = re.compile(r"[0-9A-Za-z.+!-]{1,40}")

_REJOIN = "give it an empty data directory, and run `raftctl add`"


def quoted(text: str, max_length: int = _MAX_QUOTED) -> str:
    """Return text from a peer in quotes, shortened and with unprintable characters escaped, for logs and answers."""
    return repr(text if len(text) <= max_length else text[: max_length - 3] + "...")


def refusal_of(hello: Hello, us: Identity, peers: Collection[str], incarnations: Mapping[str, int]) -> str | None:
    """
    Return why this server refuses a peer, in a sentence that says what to do, or None if it accepts the peer.

    A server accepts every server of its cluster, even an unknown one. It may be a voter that needs this server's vote
    (thesis §4.2.1). If its data directory is new, it may have been removed and added again, and may lead. An empty
    server has nothing to protect. It accepts every server that has a cluster or wishes for one.

    The peer reads the sentence and may be a stranger. So the sentence must not name this server's cluster, and this
    server only if `_our_id` allows it.

    :param hello: what the peer said.
    :param us: this server.
    :param peers: ids of the servers that this server keeps a link to.
    :param incarnations: the known data directories of other servers, by server id.
    """
    peer, we = quoted(hello.server_id), _our_name(hello, us)
    if hello.protocol_version != PROTOCOL_VERSION:
        return (
            f"{peer} speaks protocol version {hello.protocol_version}, but {we} speaks version {PROTOCOL_VERSION}: "
            "install the same release of txraft on both"
        )
    if not may_be_one(hello.cluster_id, us.cluster_id):
        return _other_cluster(hello, us)
    if hello.receiver_id != us.server_id:
        wanted = quoted(hello.receiver_id)
        other = quoted(us.server_id) if _our_id(hello, us) else "another server"
        return f"{peer} wants to reach {wanted}, but {other} has this address: correct the address of {wanted}"
    if hello.server_id == us.server_id:
        return f"two servers have the id {we}: give each its own `server_id` in raft.conf"
    if not _is_well_formed(hello.server_id):
        return f"{peer} is not a valid server id"
    is_welcome = _may_be_our_cluster(hello, us) or (not us.cluster_id and bool(hello.cluster_id or hello.wish))
    if hello.server_id not in peers and not is_welcome:
        return _stranger(hello)
    if is_other_machine(hello.machine, us.machine):
        return (
            f"{peer} runs the state machine {quoted(machine_name(hello.machine))}, but {we} runs "
            f"{quoted(machine_name(us.machine))}: set the same `state_machine` in raft.conf"
        )
    if not is_welcome and is_another(hello, incarnations):
        return f"{peer} has lost its data, or has another server's data: remove it from the cluster and add it again"
    return None


def _is_well_formed(name: str) -> bool:
    """Return whether a server id or an address from a peer is safe to store and to log."""
    return 0 < len(name) <= MAX_SERVER_ID and name.isprintable()


def _may_be_our_cluster(hello: Hello, us: Identity) -> bool:
    """Return whether a peer has the full id of this server's cluster, or of any cluster while this server is empty."""
    return has_epoch(hello.cluster_id) and us.cluster_id in ("", hello.cluster_id, name_of(hello.cluster_id))


def _our_id(hello: Hello, us: Identity) -> str:
    """Return this server's id if the peer knows it already or has the cluster's id, else an empty string."""
    is_member = has_epoch(us.cluster_id) and hello.cluster_id == us.cluster_id
    return us.server_id if is_member or hello.receiver_id == us.server_id else ""


def _our_name(hello: Hello, us: Identity) -> str:
    our_id = _our_id(hello, us)
    return quoted(our_id) if our_id else "the server at this address"


def refusal_in(answer: Hello) -> str | None:
    """Return why the peer refuses this server, or None if it accepts this server."""
    return f"{REFUSED}{quoted(answer.refusal, MAX_SENTENCE)}" if answer.refusal else None


def copy_refusal(hello: Hello, host: str, connected: Hello, connected_host: str, replaced_start: int) -> str | None:
    """
    Return why a server is refused that seems to run twice, or None if it doesn't.

    Another process is connected, on another host, or newer than this one. One of them has a copy of the disk. A server
    that has really moved is accepted as soon as TCP keep-alive has closed its old connection.

    :param replaced_start: `Hello.start` of the process that the connected one has replaced; 0 if there was none.
    """
    is_same, is_back = hello.start == connected.start != 0, hello.start == replaced_start != 0
    if is_same or (host == connected_host and not is_back):
        return None
    peer = quoted(hello.server_id)
    return f"two servers run as {peer} with the same data, at {connected_host} and {host}: stop one of them"


def wrong_server(hello: Hello, wanted_id: str) -> str | None:
    """Return why the server that answered isn't the wanted one, or None if it is."""
    if hello.server_id == wanted_id:
        return None
    wanted = quoted(wanted_id)
    return f"{quoted(hello.server_id)} answers at the address of {wanted}: correct the address of {wanted}"


def is_another(hello: Hello, incarnations: Mapping[str, int]) -> bool:
    """Return True if the peer has another data directory than the known server of that id, so it lacks its votes."""
    return incarnations.get(hello.server_id, hello.incarnation) != hello.incarnation


def not_added(server_id: str) -> str:
    """Return the refusal of an empty server. It also gets that while it is being added, so that is no fault."""
    return f"{quoted(server_id)} is not a member of the cluster: run `raftctl add` to make it one"


def _stranger(hello: Hello) -> str:
    peer = quoted(hello.server_id)
    if not hello.cluster_id:
        return not_added(hello.server_id)
    # The peer knows only the cluster's name, so it may belong to another cluster of that name. Tell it nothing of ours.
    return (
        f"{peer} is not a member of the cluster. If it was removed, it may be stopped. To make it a member, {_REJOIN}"
    )


def _other_cluster(hello: Hello, us: Identity) -> str:
    peer, we = quoted(hello.server_id), _our_name(hello, us)
    ours, theirs = us.cluster_id, hello.cluster_id
    clusters = f"{peer} belongs to cluster {quoted(theirs)}, but {we} belongs to another one"
    if name_of(ours) == name_of(theirs) and recoveries(ours) != recoveries(theirs):
        outdated = peer if recoveries(theirs) < recoveries(ours) else we
        # A recovery by mistake must not make anyone delete the data of a healthy server.
        return (
            f"{clusters}. The cluster was recovered without {outdated}. "
            f"If that was intended, make it a member again: {_REJOIN}"
        )
    # Neither server can tell which cluster has the acknowledged data.
    return (
        f"{clusters}. If they should not be connected, correct the address in raft.conf. Otherwise, find out which "
        f"cluster has your data. Then, for each server of the other one: {_REJOIN}"
    )


class Registry:
    """
    What this server knows about itself and about the other servers.

    :ivar us: this server's identity. Set it before the first connection.
    :ivar advertised: the addresses that this server tells its peers.
    :ivar timing: the times that this server tells its peers.
    :ivar required_level: see `ITransport.require_level`.
    :ivar contacts: the peers, by server id.
    :ivar own_address: where this server's membership says that it is reached; empty if it isn't a member.
    :ivar refusal: which server refused this one last, and why; empty after a successful connection.
    :ivar claimed: see `ITransport.watch_claims`.
    :ivar start: this process's random id, and the term and last index that its disk had at its start. The id is 0 if
        it says nothing about its disk.
    :ivar acknowledged: see `ITransport.set_history`.
    :ivar outdated: see `ITransport.set_history`.
    :ivar met: called when something was learned about another server.
    """

    def __init__(self) -> None:
        self.us = Identity("", "", 0)
        self.advertised = Addresses()
        self.timing = Timing()
        self.required_level = Level.V0_1
        self.contacts: dict[str, Contact] = {}
        self.own_address = ""
        self.refusal = ""
        self.claimed: Callable[[str], None] = lambda claimant: None
        self.met: Callable[[], None] = lambda: None
        self.start = (0, 0, 0)
        self.acknowledged: Callable[[str, int], tuple[int, int]] = lambda server_id, incarnation: (0, 0)
        self.outdated: Callable[[str], None] = lambda reason: None
        self._known: dict[str, Hello] = {}
        # Each server's latest handshake, for its address. None while the log names this server's data directory.
        self._stated: dict[str, Hello] | None = {}

    @property
    def peers(self) -> tuple[str, ...]:
        """The peers' server ids, sorted."""
        return tuple(self.contacts)

    def set_peers(self, contacts: Sequence[Contact]) -> None:
        """
        Replace the peers, and forget every server that isn't a peer before and after.

        A server that was removed and added again counts as new, so its old data directory is forgotten, too.
        """
        by_id = {contact.server_id: contact for contact in contacts}
        own = by_id.pop(self.us.server_id, None)
        self.own_address = (own.address or own.server_id) if own else ""
        self._stated = None if own and own.incarnation == self.us.incarnation else self._stated or {}
        before, self.contacts = self.contacts, dict(sorted(by_id.items()))
        pinned = self._pinned
        new = {server_id for server_id, contact in by_id.items() if _is_new(before.get(server_id), contact)}
        self._known = {
            server_id: hello
            for server_id, hello in self._known.items()
            if server_id in self.contacts and server_id not in new and not is_another(hello, pinned)
        }

    @property
    def _pinned(self) -> dict[str, int]:
        """The data directories that the replicated log names, by server id. They override what a peer says."""
        return {contact.server_id: contact.incarnation for contact in self.contacts.values() if contact.incarnation}

    @property
    def incarnations(self) -> dict[str, int]:
        """The data directories of the servers that completed a handshake, by server id."""
        return {server_id: known.incarnation for server_id, known in self._known.items()}

    @property
    def identities(self) -> dict[str, Identity]:
        """The identities of the servers that completed a handshake, by server id."""
        return {server_id: _identity(known) for server_id, known in self._known.items()}

    @property
    def timings(self) -> dict[str, Timing]:
        """The times of the servers that completed a handshake, by server id."""
        return {server_id: Timing(known.heartbeat_ms, known.election_ms) for server_id, known in self._known.items()}

    def refusal_of(self, hello: Hello) -> str | None:
        """Return why this server refuses a peer, or None if it accepts the peer."""
        refusal = refusal_of(hello, self.us, self.contacts, self.incarnations | self._pinned)
        if refusal is None and _identity(hello).level < self.required_level:
            release = self.required_level.release
            return (
                f"{quoted(hello.server_id)} runs a release of txraft before {release}, but the cluster already uses "
                f"the formats of {release}: install txraft {release} or later there"
            )
        if refusal is None and self.is_outdated(hello):
            return (
                f"{quoted(hello.server_id)} has lost votes or entries that it had acknowledged: its data directory is "
                f"an old copy, or its disk has lost writes. Remove it from the cluster. Then {_REJOIN}"
            )
        return refusal

    def is_outdated(self, hello: Hello) -> bool:
        """
        Return whether a server's disk had less at its start than the server had acknowledged before.

        A disk's term never decreases, and within a term, nothing that a leader knows to be there is lost.
        """
        before = self._known.get(hello.server_id)
        if before is None or before.incarnation != hello.incarnation or hello.start in (0, before.start):
            return False
        return (hello.start_term, hello.start_index) < self.acknowledged(hello.server_id, hello.incarnation)

    def is_counted(self, server_id: str, incarnation: int) -> bool:
        """Return whether votes and acknowledgements from this data directory count as those of this server."""
        # This is called for all messages, so it looks up only this server.
        contact, known = self.contacts.get(server_id), self._known.get(server_id)
        if contact is not None and contact.incarnation:
            return contact.incarnation == incarnation
        return known is None or known.incarnation == incarnation

    def learn(self, hello: Hello, is_claim: bool = False) -> None:
        """
        Remember an accepted peer.

        :param is_claim: the peer has connected to this server. False: it has answered at its own address.
        """
        # This ignores the peer's data directory, because an old membership may name an earlier one for the leader.
        if self._stated is not None:
            self._remember(self._stated, hello)
        # An empty server relies on no peer's directory yet. But anybody can connect and say that it is a listed server.
        may_replace = not self.us.cluster_id and (bool(hello.cluster_id) or not is_claim)
        if not (may_replace or self.is_counted(hello.server_id, hello.incarnation)):
            return
        self._remember(self._known, hello)
        self.met()

    def _remember(self, hellos: dict[str, Hello], hello: Hello) -> None:
        """Store a handshake in `hellos`. Of the servers that aren't peers, keep only the latest `MAX_STRANGERS`."""
        hellos.pop(hello.server_id, None)
        hellos[hello.server_id] = hello
        strangers = [server_id for server_id in hellos if server_id not in self.contacts]
        if len(strangers) > MAX_STRANGERS:
            del hellos[strangers[0]]

    def learn_refusal(self, hello: Hello) -> None:
        """Remember that a peer refused this server."""
        peer = quoted(hello.server_id) if hello.server_id else "another server"
        self.refusal = f"{peer} says: {quoted(hello.refusal, MAX_SENTENCE)}"
        if hello.is_outdated and has_epoch(hello.cluster_id) and hello.cluster_id == self.us.cluster_id:
            self.outdated(self.refusal)

    def address(self, server_id: str) -> str:
        """
        Return the address to dial: the one in the replicated log, else the server id itself.

        A joining server first has no membership, and then old ones, from before the leader may have moved. So until
        its log names it with its data directory, it prefers the address that the peer has stated in the handshake.
        """
        hello = self._stated.get(server_id) if self._stated else None
        if hello is not None and _is_well_formed(hello.address) and _may_be_our_cluster(hello, self.us):
            return hello.address
        contact = self.contacts.get(server_id)
        return (contact and contact.address) or server_id

    def takes_requests(self, server_id: str) -> bool | None:
        """Return what a server has said last about requests of clients; None if it is unknown."""
        hello = self._known.get(server_id)
        return None if hello is None else hello.takes_requests

    def addresses(self, server_id: str) -> Addresses:
        """Return the client and admin addresses that this server advertised last; empty ones if it is unknown."""
        hello = self._known.get(server_id)
        return Addresses(hello.client_address, hello.admin_address) if hello else Addresses()

    def hello_to(self, receiver_id: str, role: int = ConnectionRole.MESSAGES) -> bytes:
        """Return the frame with this server's `Hello`. See `raft.proto`."""
        us, us_start, addresses = self.us, self.start, self.advertised
        contact = self.contacts.get(receiver_id)
        hello = Hello(
            PROTOCOL_VERSION,
            us.cluster_id,
            us.server_id,
            receiver_id,
            us.incarnation,
            addresses.client,
            addresses.admin,
            role=role,
            machine=us.machine,
            confirms=True,
            takes_requests=True,
            start=us_start[0],
            start_term=us_start[1],
            start_index=us_start[2],
            heartbeat_ms=self.timing.heartbeat_ms,
            election_ms=self.timing.election_ms,
            knows_users=True,
            level=CURRENT,
            version=__version__,
            wish="" if us.cluster_id else us.wish or "",
            receiver_incarnation=contact.incarnation if contact is not None and contact.is_claimed else 0,
            address=self.own_address,
        )
        return frame(encode_hello(hello))

    def report_claim(self, hello: Hello) -> None:
        """Report a refused peer whose cluster has this server as a member, with another data directory."""
        us = self.us
        is_for_another = hello.receiver_id == us.server_id and hello.receiver_incarnation not in (0, us.incarnation)
        if is_for_another and not may_be_one(hello.cluster_id, us.cluster_id):
            self.claimed(quoted(hello.server_id))

    def refuse(self, hello: Hello, refusal: str) -> bytes:
        """Return the frame that refuses a peer. It may be a stranger, so it learns nothing else about this server."""
        is_outdated = self.is_outdated(hello)
        answer = Hello(
            PROTOCOL_VERSION,
            # Only a peer that knows the cluster's id can be outdated.
            cluster_id=self.us.cluster_id if is_outdated else "",
            server_id=_our_id(hello, self.us),
            receiver_id=hello.server_id[:_MAX_QUOTED],
            incarnation=0,
            refusal=refusal,
            lost_data=self._is_old_founder_without_place(hello),
            role=hello.role,
            is_outdated=is_outdated,
        )
        return frame(encode_hello(answer))

    def _is_old_founder_without_place(self, hello: Hello) -> bool:
        """
        Return whether a refused peer runs a release before 0.3, and was wiped or removed.

        Unless it is told so, such a server votes as it did at the cluster's first start.
        """
        has_place = hello.server_id in self.contacts and self.is_counted(hello.server_id, hello.incarnation)
        return has_epoch(self.us.cluster_id) and hello.cluster_id == name_of(self.us.cluster_id) and not has_place


@lru_cache(maxsize=256)
def _identity(hello: Hello) -> Identity:
    """Return what a peer says of itself. A leader asks at each tick, to see whether all members know a new level."""
    level = stated_level(hello.level, hello.knows_users)
    # The version is shown to operators. Earlier releases state none, but their level tells it.
    version = hello.version if _VERSION.fullmatch(hello.version) else level.release
    return Identity(
        hello.cluster_id,
        hello.server_id,
        hello.incarnation,
        hello.machine,
        hello.knows_users,
        level,
        version,
        hello.wish,
    )


def _is_new(before: Contact | None, now: Contact) -> bool:
    """Return whether a contact may be another server than the previous one of its id: removed, and added again."""
    if before is None:
        return True
    return (before.is_leaving and not now.is_leaving) or bool(before.incarnation and not now.incarnation)
