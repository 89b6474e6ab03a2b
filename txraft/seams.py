"""The interfaces between a server and its disk and network, and the values that pass through them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import Enum, auto

import attrs
from twisted.internet.defer import Deferred
from zope.interface import Attribute, Interface

from txraft.core.levels import Level, stated_level
from txraft.core.log import EntryKind, EntryRun
from txraft.core.membership import Contact
from txraft.core.messages import ClientMessage, HardState, Message
from txraft.core.snapshot import SnapshotMeta
from txraft.errors import StorageError

__all__ = [
    "CONNECTING", "REFUSED", "Addresses", "ClientMessage", "Contact", "EntryKind", "EntryRun", "HardState", "ILogStore",
    "IPartialSnapshot", "ISnapshotArchive", "ISnapshotReader", "ISnapshotStore", "ISnapshotTransfer", "ISnapshotWriter",
    "ITransport", "Identity", "Level", "Message", "Recovered", "Snapshot", "SnapshotMeta", "StorageStatus", "Timing",
]  # fmt: skip


class SnapshotTooLarge(StorageError):
    """A store has abandoned a snapshot that would take the log's space. Such a store has a method `free_bytes`."""


@attrs.frozen
class Identity:
    """
    The owner of a data directory.

    :ivar cluster_id: the cluster's id; empty for a server that belongs to no cluster yet.
    :ivar server_id: the server's id.
    :ivar incarnation: a random number that identifies the data directory. It is drawn when the directory is created.
    :ivar machine: the id of the state machine, see `txraft.core.machine_id`. Empty if it isn't known.
    :ivar knows_users: of another server: whether it can read log entries that change the cluster's users.
    :ivar level: of another server: which entries, fields and formats it understands.
    :ivar version: of another server: its release of txraft, such as "0.3.0"; empty if it is unknown.
    :ivar wish: of a server without a cluster: a digest of its bootstrap list, `servers`; empty if that list doesn't
        name it. None if the transport doesn't pass it on. Then all servers are taken to have the same list.
    """

    cluster_id: str
    server_id: str
    incarnation: int
    machine: str = ""
    knows_users: bool = False
    level: Level = attrs.Factory(lambda self: stated_level(0, self.knows_users), takes_self=True)
    version: str = ""
    wish: str | None = attrs.field(default=None, eq=False)


@attrs.frozen
class Addresses:
    """
    Where a server can be reached, as host:port. An address is empty if it is unknown or the server doesn't serve it.

    :ivar client: the port for clients of the state machine.
    :ivar admin: the port for administration over HTTP.
    """

    client: str = ""
    admin: str = ""


@attrs.frozen
class Timing:
    """
    The times in raft.conf that must fit together on all servers.

    :ivar heartbeat_ms: `heartbeat_rate`; 0 if the server runs an earlier version, which doesn't say it.
    :ivar election_ms: `min_election_timeout`; 0 likewise.
    """

    heartbeat_ms: int = 0
    election_ms: int = 0


@attrs.frozen
class Snapshot:
    """
    A snapshot file on a disk.

    :ivar meta: which state the snapshot holds.
    :ivar size: the size of the whole file in bytes.
    :ivar digest: a checksum of the whole file. Files with the same digest are identical.
    """

    meta: SnapshotMeta
    size: int
    digest: bytes


@attrs.frozen
class Recovered:
    """
    What `ILogStore.open` found on the disk. For a new data directory, that is only an identity.

    :ivar identity: the owner of the data directory.
    :ivar hard_state: the server's term and vote.
    :ivar runs: the entries of the log from `base_index + 1` on, without gaps.
    :ivar snapshot: the newest valid snapshot, or None.
    :ivar base_index: the index before the first entry. It is at most the snapshot's last index, because some older
        entries are kept for slow followers. Without a snapshot, it is 0.
    :ivar base_term: the term of the entry at `base_index`; 0 without a snapshot.
    :ivar commit_index: entries up to this index are committed. Later entries may be committed, too.
    :ivar served_index: see `ILogStore.note_served`; None if the last run of this server didn't end with that.
    """

    identity: Identity
    hard_state: HardState
    runs: Sequence[EntryRun]
    snapshot: Snapshot | None = None
    base_index: int = 0
    base_term: int = 0
    commit_index: int = 0
    served_index: int | None = None


@attrs.frozen
class StorageStatus:
    """
    The state of a log store.

    :ivar path: the data directory.
    :ivar segments: the number of files of the log.
    :ivar log_bytes: the size of the log in bytes.
    :ivar syncs: how many times the store has synced a file since it was opened.
    :ivar unsafe: True if syncing is switched off, so that a power failure can lose acknowledged data.
    :ivar write_seconds: how long the pending write has taken so far; None if no write is pending.
    :ivar full: why the log can't grow, because the disk is full; empty if it can.
    """

    path: str
    segments: int
    log_bytes: int
    syncs: int
    unsafe: bool
    write_seconds: float | None
    full: str = ""


class ILogStore(Interface):
    """
    Stores the replicated log, the term, the vote and the identity of a server on disk.

    `write`, `compact`, `reset` and `join` are executed in the order of the calls. Each returns a Deferred of None.
    If it fails with `StorageError`, the store can't be used any more, and nothing is retried. The exception is a
    `write` on a full disk.
    """

    snapshots = Attribute("The `ISnapshotStore` of the same data directory. Use it only after `open`.")
    full = Attribute("Why the log can't grow, because the disk is full; empty if it can. See `find_room`.")

    def open() -> Recovered:
        """
        Lock the data directory and return what is in it. Create the directory if it doesn't exist. This blocks.

        The newest valid snapshot counts, and the log must reach back to it. If the log ends before the snapshot or
        contradicts it, the log is deleted: the snapshot holds only committed entries.

        :raises txraft.errors.StorageError: the directory is locked, damaged or not writable, or belongs to another
            server.
        """

    def write(hard_state: HardState | None, runs: Sequence[EntryRun], commit_index: int = 0) -> Deferred[None]:
        """
        Write to disk, and fire when everything is durable.

        Call this on the reactor's thread, and only when no other write is pending.

        :param hard_state: the new term and vote, written before the entries; None if they haven't changed.
        :param runs: entries to append, with one write and one sync. If a run starts at or below the last index, it
            replaces the log from there on.
        :param commit_index: the commit index that is known now. It is stored for information only.

        The Deferred fails with `txraft.errors.NoSpace` if the disk is full. None of the entries was written then, and
        the store can still be used. Repeat the write when `full` is empty.
        """

    def wait() -> None:
        """
        Block for a moment if the pending write is about to end, and fire its Deferred. This may also do nothing.

        On a quick disk, that costs less than another reactor turn. Call it only if nothing else is to be done.
        """

    def find_room() -> None:
        """Check soon whether a full disk has space again. Then `full` becomes empty."""

    def bar(reason: str) -> Deferred[None]:
        """
        Make every later `open` fail with this reason, until an operator has decided about the data.

        An empty reason lets `open` succeed again.

        Fires when that is durable. Fails with `StorageError`.
        """

    def note_served(index: int) -> Deferred[None]:
        """
        Record, when the server stops, that its clients have seen the effect of no entry after `index`.

        Only the next `open` may return this index, as `Recovered.served_index`.

        Fires when that is durable. Fails with `StorageError`.
        """

    def restore_files() -> Deferred[bool]:
        """
        Write files again that somebody has deleted while this server runs.

        Fires with True if no server could start from what is there, because entries are lost that no snapshot has. Then
        take a snapshot. Fails with `StorageError` if the directory of the snapshots can't be used, and with
        `OutdatedData` if the server must stop.
        """

    def compact(first_index: int) -> Deferred[None]:
        """
        Delete entries before `first_index`.

        Only whole files are deleted, and no entry after the oldest snapshot that is kept. So a server can still start
        from any of its snapshots.
        """

    def reset(meta: SnapshotMeta) -> Deferred[None]:
        """
        Delete the whole log, and continue it after a snapshot.

        The snapshot must be in `snapshots` already. After a crash at any point, `open` finds the old log or an empty
        one. It deletes the old log if that contradicts the snapshot.
        """

    def join(cluster_id: str) -> Deferred[None]:
        """Store that this server belongs to a cluster from now on."""

    def status() -> StorageStatus:
        """Return the current state of the store."""

    def close() -> Deferred[None]:
        """Finish the pending write and unlock the data directory. Returns a Deferred of None that never fails."""


class IPurgeableStore(Interface):
    """An `ILogStore` provides this, too, if it can remove its past. Both methods fail with `StorageError`."""

    def cut() -> Deferred[int]:
        """Go on with the log in a new file. Fires with the index of the last entry in the older ones."""

    def purge(snapshot: Snapshot) -> Deferred[list[str]]:
        """
        Verify a snapshot that includes the entry of the last `cut`. Then delete older and partial snapshots, and all
        that was written to the log before the cut.

        Fires with the places of `ISnapshotArchive.set_aside`, which stay.
        """


class ISnapshotStore(Interface):
    """
    Stores the snapshots of a server on disk. All of them are complete, verified and durable.

    The methods don't block the reactor. If one fails, the other snapshots stay usable.
    """

    problem = Attribute("Why a newer snapshot file can't be used; empty if there is no such file.")

    def kept() -> Sequence[Snapshot]:
        """Return all snapshots, newest first."""

    def begin(meta: SnapshotMeta) -> ISnapshotWriter:
        """Start to write a snapshot of this server's own state. There can be only one at a time."""

    def open(snapshot: Snapshot) -> Deferred[ISnapshotReader]:
        """
        Open a snapshot from `kept()` for reading. It stays readable until the reader is closed.

        Returns a Deferred of an `ISnapshotReader`. It fails with `StorageError`.
        """

    def check(snapshot: Snapshot) -> Deferred[bool]:
        """
        Read a snapshot from `kept()` again, and verify it. If it is damaged, remove it from `kept()`.

        Returns a Deferred of True if the snapshot is intact, else of False. It fails with `StorageError`.
        """

    def receive(offer: Snapshot) -> Deferred[IPartialSnapshot]:
        """
        Start or continue to receive a snapshot from another server. There can be only one at a time.

        If a part of the same snapshot has arrived earlier, even before a restart, it is kept. A part of another
        snapshot is deleted.

        Returns a Deferred of an `IPartialSnapshot`. It fails with `StorageError`.
        """


class ISnapshotArchive(Interface):
    """An `ISnapshotStore` provides this, too, if it can keep the old state of a server that is rebuilt."""

    def set_aside(name: str, index: int) -> Deferred[ISnapshotStore]:
        """
        Make a place of this name for snapshots that must never be deleted, and return a Deferred of its store.

        When this store gets a snapshot that includes the entry at `index`, its earlier ones move there. The Deferred
        fails with `StorageError`.
        """


class ISnapshotWriter(Interface):
    """
    Writes one snapshot. The snapshot doesn't count until `commit` or `adopt` has succeeded.

    Write the table of client sessions first, then the state machine's chunks. After an error, all further calls fail,
    too.
    """

    def write_sessions(chunk: bytes) -> Deferred[None]:
        """
        Add a chunk of the session table.

        :param chunk: less than 1 MiB.
        :returns: a Deferred that can fail with `StorageError`.
        """

    def write(chunk: bytes) -> Deferred[None]:
        """Add a chunk of the state machine. Returns a Deferred that can fail with `StorageError`."""

    def write_here(sessions: Iterable[bytes], chunks: Iterable[bytes], alive: Callable[[], None]) -> None:
        """
        Write the whole snapshot, and block until it is written. This is for a forked child process.

        The parent process then calls `adopt`.

        :param alive: called before each chunk, to show progress.
        :raises StorageError: a write failed.
        """

    def commit() -> Deferred[Snapshot]:
        """
        Make the snapshot durable, verify it, and add it to the store. Then delete snapshots that are too old.

        Returns a Deferred of the `Snapshot`. If it fails with `StorageError`, the new file is deleted.
        """

    def adopt() -> Deferred[Snapshot]:
        """Do the same as `commit` for a file that a forked child has written with `write_here`."""

    def abort() -> Deferred[None]:
        """Delete what was written. Returns a Deferred that never fails."""


class ISnapshotReader(Interface):
    """
    Reads one snapshot, either as chunks or as bytes of the file. Don't mix the two.

    The Deferreds of both ways can fail with `StorageError`.
    """

    def next_chunk() -> Deferred[bytes | None]:
        """
        Return a Deferred of the state machine's next chunk, or of None after the last one.

        The chunks are verified, and are the same as those that the state machine returned.
        """

    def next_sessions() -> Deferred[bytes] | None:
        """
        Return a Deferred of the next chunk of the session table, or None after the last one.

        Call `next_chunk` once before. The session table comes first in the file, so that call has read it.
        """

    def read(offset: int, length: int) -> Deferred[bytes]:
        """Return a Deferred of `length` bytes of the file from `offset` on, or of fewer at the end of the file."""

    def close() -> Deferred[None]:
        """Close the file. Returns a Deferred that never fails."""


class IPartialSnapshot(Interface):
    """A snapshot that is being received. Its bytes are those of the sender's file, in order."""

    offset = Attribute("How many bytes have arrived. The next bytes must start here.")

    def append(offset: int, data: bytes) -> Deferred[int]:
        """
        Add bytes to the file. Returns a Deferred of the new offset once they are written.

        :param offset: must be equal to the attribute `offset`.
        :raises ProtocolError: the offset is wrong, or there are more bytes than the sender has offered.
        """

    def commit() -> Deferred[Snapshot]:
        """
        Verify the received file, make it durable, and add it to the store.

        Returns a Deferred of the `Snapshot`. It fails with `StorageError`, or with `ProtocolError` if the file isn't
        the offered one. In that case, the file is deleted.
        """

    def close() -> Deferred[None]:
        """Close the file, but keep it so that `receive` can continue it. Returns a Deferred that never fails."""


class ISnapshotTransfer(Interface):
    """A snapshot that is being sent to another server."""

    done = Attribute(
        """
        A Deferred of None that fires when the receiver has verified the snapshot and made it durable.

        It fails with `TransferFailed` if the receiver refuses the snapshot or makes no progress. After `cancel`, it
        never fires.
        """
    )
    offset = Attribute("How many bytes of the file the receiver has.")

    def cancel() -> None:
        """Stop sending."""


USUAL_ABSENCE_S = 60.0
"""A server may take this long to restart, or to start after its peers. Only a longer absence is worth a warning."""

CONNECTING = "connecting"
"""Status of a link until the first attempt to connect has succeeded or failed."""

REFUSED = "refused by the peer: "
"""Begins the status of a link, and the result of `PeerTransport.probe`, if the other server refuses the handshake."""

PREDATES_JOINING = "it runs a release before 0.7, which lacks auto_join"
"""Why such a server has no answer to a request to join. It isn't public."""


class LinkState(Enum):
    """What the text of `ITransport.link_status` tells people, for txraft's own code. It isn't public."""

    CONNECTED = auto()
    CONNECTING = auto()
    """The first attempt is still pending."""
    UNREACHABLE = auto()
    """There is no TCP connection."""
    SILENT = auto()
    """TCP has connected, but the peer doesn't answer."""
    CLOSED = auto()
    """The connection has ended without an explanation."""
    REFUSED = auto()
    """The peer runs, but one side doesn't accept the other. The text of the status explains why."""


@attrs.frozen
class LinkDiagnosis:
    """
    :ivar cause: why the peer is unreachable, such as "Connection refused". Empty in other states.
    :ivar connect_s: how long TCP needed for a link that is connected; else 0.
    """

    state: LinkState
    cause: str = ""
    connect_s: float = attrs.field(default=0.0, eq=False)


class ITransport(Interface):
    """
    Sends messages to the other servers, and receives theirs.

    Messages can get lost, because Raft repeats them. Messages from one sender arrive in the order in which they were
    sent.
    """

    refusal = Attribute("Which server refused this one last, and why; empty after a successful connection.")
    is_disowned = Attribute("Always false. Servers no longer read it.")

    def start(
        identity: Identity,
        receive: Callable[[str, Sequence[Message | ClientMessage]], None],
        met: Callable[[], None],
        accept: Callable[[str, Snapshot], Deferred[IPartialSnapshot]],
    ) -> None:
        """
        Listen for other servers, and connect to the peers.

        The callbacks run on the reactor's thread. `receive` and `accept` may raise `ProtocolError`, which closes the
        connection.

        :param identity: this server.
        :param receive: called with a sender's id and its messages. Messages arrive only after the handshake.
        :param met: called after a handshake, before the first message from that server. `identities` may have changed.
        :param accept: called with a sender's id and the snapshot that it offers. Returns a Deferred of an
            `IPartialSnapshot` to write to. The transport commits it when everything has arrived, and closes it in any
            case. If the Deferred or the commit fails, the sender gets the reason.
        """

    def set_history(
        start: tuple[int, int] | None,
        acknowledged: Callable[[str, int], tuple[int, int]],
        outdated: Callable[[str], None],
    ) -> None:
        """
        Refuse servers whose disk has less than they have acknowledged, such as an old copy. Call this before `start`.

        Positions are pairs of a term and the index of the last entry.

        :param start: the position of this server's disk when its process started; None to say nothing about it.
        :param acknowledged: called with a server's id and incarnation. Returns the last position that this server knows
            to be on that disk; (0, 0) if it knows none.
        :param outdated: called with the reason if another server refuses this one because of its old disk.
        """

    def set_peers(peers: Sequence[Contact]) -> None:
        """
        Keep a connection to each of these servers. Each must have the identity that its `Contact` says.

        Other servers of the cluster get answers as long as they stay connected, because they may know newer members.
        `peers` includes this server if it is a member.
        """

    def join(cluster_id: str) -> None:
        """Tell other servers that this server belongs to a cluster. Repeat the handshake with those that may not."""

    def watch_claims(claimed: Callable[[str], None]) -> None:
        """
        Call `claimed` whenever a server of another cluster asks for this server with another data directory.

        Its argument names that server, for operators.
        """

    def set_timing(timing: Timing) -> None:
        """Tell other servers these times in every handshake. Call this before `start`."""

    def require_level(level: Level) -> None:
        """From now on, refuse servers with a lower level. The log has entries that they would misread."""

    def advertise(addresses: Addresses) -> None:
        """Tell other servers these addresses in every handshake from now on."""

    def send(receiver_id: str, message: Message | ClientMessage) -> None:
        """Queue a message for the next `flush`. Drop it if there is no connection or the queue is full."""

    def flush() -> None:
        """Send all queued messages, with one write per connection."""

    def send_snapshot(receiver_id: str, snapshot: Snapshot, reader: ISnapshotReader) -> ISnapshotTransfer:
        """
        Send a snapshot on a connection of its own, so that messages don't wait for it.

        The transport limits the bandwidth as configured. After a lost connection, it sends only what is missing.
        """

    def addresses(server_id: str) -> Addresses:
        """Return the addresses that this server advertised last; empty ones if it is unknown."""

    def takes_requests(server_id: str) -> bool | None:
        """
        Return whether a server understands a `ClientMessage`, as it has said in its handshake. Servers of earlier
        versions close the connection at such a message. None: there is no connection.
        """

    def timings() -> Mapping[str, Timing]:
        """Return what the servers that completed a handshake have said about their times, by server id."""

    def identities() -> Mapping[str, Identity]:
        """Return the identities of the servers that completed a handshake, by server id."""

    def link_status(server_id: str) -> str:
        """Return "connected", `CONNECTING` before the first result, or in a few words why there is no connection."""

    def stop() -> Deferred[None]:
        """Close all connections and stop listening. Returns a Deferred of None that never fails."""
