"""
Keeps the notes of outcomes that a replay is compared with. `txraft.deploy.checksums` has the comparison.

A confirmed server stores its note before it answers a client, so the note survives `kill -9`. During a rollout, it also
sends the note first, because a standby would have to replay those calls without this server.

A restarted server keeps its old note until its replay has passed it. An unconfirmed server passes on the newest note
that it knows, so that the children of all servers have the same evidence.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Protocol

from msgspec.msgpack import encode
from twisted.logger import Logger

from txraft.core.levels import Level
from txraft.core.log import EntryKind, EntryRun
from txraft.core.raft import Raft
from txraft.core.snapshot import SnapshotMeta
from txraft.deploy.checksums import Checkpoints, Mismatch, decode
from txraft.deploy.rules import Unconfirmed
from txraft.deploy.tracked_state import TrackedState
from txraft.node.local_server import LocalServer
from txraft.node.notices import NoticeKind, Notices

NOTE = b"\xc2"
"""How the payload of a `Report` begins if it is a `Checkpoints`."""

OWN, RECEIVED = 0, 1
"""The slots of a `ChecksumStore`."""

_KIND = NoticeKind(NOTE, Level.V0_6, repeat_s=1.0, decode=decode)
_NO_END = 2**63

_log = Logger("txraft.node.deployments.evidence")


class ChecksumStore(Protocol):
    """Where notes outlive the process. See `txraft.deploy.checksum_file`."""

    def read(self, slot: int) -> bytes: ...

    def write(self, slot: int, note: bytes) -> None: ...

    def close(self) -> None: ...


class ReplayVerifier:
    """
    The notes of one server.

    :ivar store: set it before the start. None: notes end with the process.
    :ivar is_enabled: whether to call `applied`.
    :ivar is_rolling: whether this server or another one doesn't serve, as in a rollout.
    :ivar mismatch: how this server's last replay differed; None if it didn't, or if that is settled.
    :ivar lost_note: this server's note from before that replay, if it has outcomes that no common digest covers.
    :ivar unproven: see `DeploymentStatus`.
    """

    def __init__(self, server: LocalServer, state: TrackedState) -> None:
        self.store: ChecksumStore | None = None
        self.is_enabled = state.outcomes.is_kept and state.code is not None
        self.is_rolling = False
        self.mismatch: Mismatch | None = None
        self.lost_note: Checkpoints | None = None
        self.unproven = 0, 0
        self._server, self._state, self._outcomes = server, state, state.outcomes
        self._notices = Notices(server, _KIND)
        self._wrong_origin: int | None = None
        self._agrees: dict[str, int] = {}
        self._own: Checkpoints | None = None
        self._received: Checkpoints | None = None

    def start(self, raft: Raft) -> None:
        """Plan to compare the replay with the stored notes."""
        if self.is_enabled and self.store is not None:
            self._own, self._received = decode(self.store.read(OWN)), decode(self.store.read(RECEIVED))
            notes = self.notes(raft)
            self._outcomes.expect(notes)
            self.unproven = max(raft.applied_index, self._state.unchecked_index), _NO_END
            self.note_proof(max((each.index for each in notes), default=0))

    def stop(self) -> None:
        """Store nothing more."""
        if self.store is not None:
            self.store.close()
        self.store = None

    def notes(self, raft: Raft) -> tuple[Checkpoints, ...]:
        """Return the notes about this server's log: its own, and then another server's if that is newer."""
        log, found = raft.log, list[Checkpoints]()
        for note in filter(None, (self._own, self._received)):
            if log.base_index <= note.index <= log.last_index and log.term(note.index) == note.term:
                # A recovery keeps the log, but gives the cluster a new id.
                ids = self._server.identity.cluster_id, raft.memberships.at(note.index).cluster_id
                if note.cluster_id in ids and all(each.index < note.index for each in found):
                    found.append(note)
        return tuple(found)

    def _known(self) -> list[Checkpoints]:
        notes = self._own, self._received
        return [each for each in notes if each is not None and each.cluster_id == self._server.identity.cluster_id]

    def note_proof(self, index: int) -> None:
        """Note that a replay of this server is compared up to this entry."""
        self.unproven = max(self.unproven[0], index), self.unproven[1]

    def note_own_mismatch(self, found: Mismatch) -> None:
        """Note that this server's state comes from a replay that differs."""
        _log.warn(
            "in the replay of the log, {found}. A command may read the environment, a file or a clock; see "
            "docs/deploy.md",
            found=str(found),
        )
        self.mismatch, self._wrong_origin = found, self._state.origin
        if self._own is not None and len({*self._own.marks.values()}) > 1:
            self.lost_note = self._own

    def note_child_mismatch(self, found: Mismatch) -> None:
        """Note that a child's replay differs. Its state is discarded."""
        self.mismatch = self.mismatch or found

    @property
    def is_wrong_state_kept(self) -> bool:
        """Whether the cluster has the state of the replay that differed, and so not the one that clients saw here."""
        return self._wrong_origin == self._state.origin and self._state.is_equal

    def settle(self) -> None:
        """Forget the mismatch."""
        self.mismatch = self.lost_note = self._wrong_origin = None

    def applied(self, raft: Raft, run: EntryRun) -> None:
        """Compare or note the outcomes of a run. Call this before its results go out."""
        if self._outcomes.stops:
            if raft.applied_index == self._outcomes.stops[0]:
                self._compare()
        else:
            if run.kind is EntryKind.CHECK:
                self._prune()
            self._write(run.term, raft.applied_index)

    def _compare(self) -> None:
        found = self._outcomes.compare()
        # Other code is expected to have other outcomes.
        if found is not None and self._state.is_equal:
            self.note_own_mismatch(found)
            self._state.mark_unconfirmed(found.last_index, Unconfirmed.DIGEST)
        if not self._outcomes.stops:
            self._prune()

    def before_snapshot(self, meta: SnapshotMeta) -> None:
        """Set a mark at which a replay from the coming snapshot can begin."""
        if self.is_enabled:
            self._outcomes.mark(meta.last_index)
            self._prune()
            self._write(meta.last_term, meta.last_index)

    def _prune(self) -> None:
        findings = self._state.sessions.comparisons.last
        agreed = findings.agreed.get(self._server.identity.server_id) if findings is not None else None
        self._outcomes.prune(agreed.index if agreed is not None else 0)

    def _write(self, term: int, index: int) -> None:
        state = self._state
        if state.unconfirmed or state.unchecked_index or self._server.is_quarantined:
            return
        note = self._own = self._outcomes.note(self._server.identity.cluster_id, term, index)
        if self.store is not None:
            self.store.write(OWN, encode(note))
        if self.is_rolling and state.is_trusted:
            self._notices.send(note)

    def tell(self, raft: Raft, peers: Collection[str], is_rolling: bool, is_current: bool) -> None:
        """
        Send the newest note if the others may need it. Call this before the standing is sent.

        :param peers: the members that are up.
        :param is_current: see `Facts`.
        """
        self.is_rolling = is_rolling
        if self._state.unconfirmed:
            self.unproven = self.unproven[0], _NO_END
        elif is_current and self.unproven[1] == _NO_END:
            self.unproven = self.unproven[0], raft.applied_index
        if self.lost_note is not None:
            self._notices.tell(self.lost_note, [self.lost_note.index, *peers])
        elif is_rolling and not self._server.is_quarantined and (notes := self._known()):
            self._notices.tell(max(notes, key=lambda each: each.index), [raft.term, *peers])

    def agreeing(self, asking: Collection[str]) -> dict[str, int]:
        """
        Return `DeploymentStatus.agrees`. It is renewed only for these servers, so that it doesn't change with each
        call.
        """
        for sender, note in self._notices.fresh().items() if asking and not self._state.unconfirmed else ():
            if sender in asking and self._outcomes.agrees_with(note):
                self._agrees = self._agrees | {sender: note.index}
        return self._agrees

    def receive(self, sender: str, payload: bytes) -> bool:
        """Take the payload of a `Report` if it is a note, and return whether it is one."""
        if not self._notices.receive(sender, payload):
            return False
        note = self._notices.fresh().get(sender)
        if note is not None and all(each.index < note.index for each in self._known()):
            self._received = note
            if self.store is not None:
                self.store.write(RECEIVED, encode(note))
        return True
