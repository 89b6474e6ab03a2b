"""
Stores and shares result checksums, so that a wrong replay is detected. `txraft.deploy.checksums` compares them.

A confirmed server stores its checksums before it answers a client, so they survive `kill -9`. During a rollout, it also
sends them to its peers first, because if this server crashed, a standby would have to replay those calls without it.

A restarted server keeps its old checksums until its replay has passed them. An unconfirmed server forwards the newest
checksums that it knows, so that all servers verify their replays against the same ones.

After all servers have crashed, a follower may apply the last calls for the first time. These entries are *tentative*:
the server stores no checksums for them until the leader accepts commands again, since a peer's checksums may still
prove them wrong.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Protocol

from msgspec.msgpack import encode
from twisted.logger import Logger

from txraft.core.log import EntryKind, EntryRun
from txraft.core.raft import Raft
from txraft.core.snapshot import SnapshotMeta
from txraft.deploy.checksums import Checkpoints, Mismatch, decode, verifiable_index
from txraft.deploy.rules.facts import Unconfirmed, Verdict
from txraft.deploy.tracked_state import TrackedState
from txraft.node.local_server import LocalServer
from txraft.node.notices import NoticeKind, Notices
from txraft.node.report_kinds import ReportKind

OWN = 0
RECEIVED = 1
"""The slots of a `ChecksumStore`: one for this server's checksums, and one for those received from a peer."""

_KIND = NoticeKind(ReportKind.CHECKSUMS, repeat_s=1.0, decode=decode)
_NO_END = 2**63

_log = Logger("txraft.node.deployments.evidence")


class ChecksumStore(Protocol):
    """Stores result checksums on disk, so that a replay after a crash can be verified. See `ChecksumFile`."""

    def read(self, slot: int) -> bytes: ...

    def write(self, slot: int, record: bytes) -> None: ...

    def close(self) -> None: ...


class ReplayVerifier:
    """
    Stores checksums of the commands' results, and verifies after a restart that replaying the log reproduces them.

    :ivar store: keeps the checksums on disk; set it before `start`. None: they are kept only in memory.
    :ivar is_enabled: whether the machine has result checksums and known source. Only then call `applied`.
    :ivar is_rolling: whether a rollout is under way. New checksums are then sent to the peers, too.
    :ivar is_starting: whether this process hasn't yet seen the current leader append a command or a check.
    :ivar mismatch: how the last replay differed; None if it didn't, or once that is repaired or reported.
    :ivar has_differed: whether this server's own replay has ever differed. Unlike `mismatch`, this stays set after a
        repair.
    :ivar disputed: the checksums from before a replay that differed, for the peers to compare with their own. None if
        they cover no command since the replicas' states were last found equal.
    :ivar unproven: the range (after, last) of entries that this server caught up on without checksums to verify them.
    """

    def __init__(self, server: LocalServer, state: TrackedState) -> None:
        self.store: ChecksumStore | None = None
        self.is_enabled = state.checksums.is_kept and state.code is not None
        self.is_rolling = False
        self.is_starting = False
        self.mismatch: Mismatch | None = None
        self.has_differed = False
        self.disputed: Checkpoints | None = None
        self.unproven = 0, 0
        self._server = server
        self._state = state
        self._checksums = state.checksums
        self._notices = Notices(server, _KIND)
        self._wrong_origin: int | None = None
        self._agrees: dict[str, int] = {}
        self._own: Checkpoints | None = None
        self._received: Checkpoints | None = None

    def start(self, raft: Raft) -> None:
        """Load the stored checksums, which the coming replay of the log must reproduce."""
        if self.is_enabled and self.store is not None:
            self._own = decode(self.store.read(OWN))
            self._received = decode(self.store.read(RECEIVED))
            self._checksums.expect(self.expected(raft))
        if self._state.code is not None:
            self.is_starting = True
            self.unproven = (max(raft.applied_index, self._state.unchecked_index), _NO_END)
            self.record_verified(verifiable_index(self.expected(raft), raft.applied_index, self.unproven[0]))

    def stop(self) -> None:
        """Close the file of result checksums. From now on, new checksums are kept only in memory."""
        if self.store is not None:
            self.store.close()
        self.store = None

    def expected(self, raft: Raft) -> tuple[Checkpoints, ...]:
        """
        Return the checksums that a replay of this log must reproduce: this server's, and a peer's if they are newer.
        """
        log = raft.log
        found = list[Checkpoints]()
        for record in filter(None, (self._own, self._received)):
            if log.base_index <= record.index <= log.last_index and log.term(record.index) == record.term:
                # A recovery keeps the log, but gives the cluster a new id.
                ids = self._server.identity.cluster_id, raft.memberships.at(record.index).cluster_id
                if record.cluster_id in ids and all(each.index < record.index for each in found):
                    found.append(record)
        return tuple(found)

    def _known(self) -> list[Checkpoints]:
        records = self._own, self._received
        return [each for each in records if each is not None and each.cluster_id == self._server.identity.cluster_id]

    def record_verified(self, index: int) -> None:
        """
        Record that this server's replay of the log is verified against the original execution up to entry `index`.
        """
        self.unproven = max(self.unproven[0], index), self.unproven[1]

    @property
    def is_verifying(self) -> bool:
        """Whether this server's replay hasn't yet reached the last digest or checksums from before its restart."""
        return bool(self._checksums.stops or self._state.unchecked_index)

    @property
    def tentative_index(self) -> int:
        """
        The first entry that this server has applied since its restart without a checksum to verify it; 0 if none.

        Until the leader accepts commands again, a peer's checksums may still prove such *tentative* entries wrong.
        """
        return self.unproven[0] + 1 if self.is_starting and self._state.changed_index > self.unproven[0] else 0

    def difference(self, raft: Raft) -> Mismatch | None:
        """Return the worst mismatch between this server's replay and the recorded hashes and checksums, or None."""
        found = [self._checksums.overlap(each).mismatch for each in self.expected(raft)]
        known = filter(None, [self._state.other_state, *found])
        return max(known, key=lambda each: each.is_of_exceptions, default=None)

    def verdict(self, raft: Raft, is_random: bool) -> Verdict:
        """
        Return whether the recorded state hashes and result checksums support or contradict this server's replay.

        :param is_random: whether the mismatching parts of the state also differ between two replays in child processes.
        """
        state = self._state
        found = self.difference(raft)
        if found is not None and found.is_of_state:
            return Verdict.RANDOM if is_random and not found.is_of_exceptions else Verdict.WRONG
        if state.dispute is not None and state.provenance.unconfirmed is Unconfirmed.DIGEST:
            return Verdict.WRONG
        if found is not None:
            return Verdict.OTHER_RESULTS
        ranges = (self._checksums.overlap(each).entries for each in self.expected(raft))
        is_covered = any(
            state.provenance.unequal.first_index in each and state.changed_index in each for each in ranges
        )
        has_results = max(state.origin, state.extras.last_none_index) < state.provenance.unequal.first_index
        return Verdict.SAME_OUTCOMES if is_covered and has_results else Verdict.UNPROVEN

    def check_tentative(self, raft: Raft, disputes: Iterable[Mismatch]) -> None:
        """
        Use the peers' result checksums to verify or reject the entries that this server has replayed without checksums.

        :param disputes: the ranges of entries that peers have replayed wrongly. This server rejects its own replay of
            such a range unless it is verified, since it may have made the same mistake.
        """
        state = self._state
        if (
            state.provenance.unconfirmed > Unconfirmed.DIGEST
            or state.dispute
            or self.is_verifying
            or not state.activations
        ):
            return
        for entries, found in map(self._checksums.overlap, self.expected(raft)):
            if found is not None and found.is_of_state:
                self._reject(found)
            elif found is None and self.tentative_index in entries:
                self.record_verified(entries[-1])
        for found in disputes:
            if max(self.unproven[0], state.origin) < found.last_index <= state.changed_index:
                self._reject(found)

    def _reject(self, found: Mismatch) -> None:
        self.record_own_mismatch(found)
        self._state.mark_disputed(found)
        self._state.verification.applied_unconfirmed(found.last_index, Unconfirmed.DIGEST)

    def record_own_mismatch(self, found: Mismatch) -> None:
        """Log and remember that this server's replay differs from what it computed before its restart."""
        _log.warn(
            "in the replay of the log, {found}. A command may read the environment, a file or a clock; see "
            "docs/deploy-reference.md#after-a-crash",
            found=str(found),
        )
        self.has_differed = True
        self.mismatch = found
        self._wrong_origin = self._state.origin
        if self._own is not None and self._own.has_calls:
            self.disputed = self._own

    def record_child_mismatch(self, found: Mismatch) -> None:
        """
        Remember, for a later warning, that a replay in a child process gave different results than the first time.
        """
        self.mismatch = self.mismatch or found
        self._state.mark_disputed(found)

    @property
    def is_wrong_state_kept(self) -> bool:
        """
        Whether this server's replay gave different results than clients got before the restart, and the cluster has
        kept the resulting state anyway.
        """
        return self._wrong_origin == self._state.origin and not self._state.provenance.unequal.cause

    def settle(self) -> None:
        """Forget that a replay has differed. Call this once the state is repaired, or the operator is warned."""
        self.mismatch = None
        self.disputed = None
        self._wrong_origin = None

    def applied(self, raft: Raft, run: EntryRun) -> None:
        """
        Store the result checksums of the entries that were just applied. During a replay, compare them with the stored
        ones instead.

        Call this before clients get the results.
        """
        if self._checksums.stops:
            if raft.applied_index == self._checksums.stops[0]:
                self._compare()
        else:
            if run.kind is EntryKind.CHECK:
                self._prune()
            self._write(run.term, raft.applied_index)

    def _compare(self) -> None:
        state = self._state
        found = self._checksums.compare()
        is_worse = found is not None and found.is_of_state and state.dispute is None
        # Changed code is expected to produce different outcomes, so reject only the active code's replay.
        if found is not None and (
            not state.provenance.unequal.cause or (is_worse and state.provenance.unconfirmed is Unconfirmed.DIGEST)
        ):
            self._reject(found)
        if not self._checksums.stops:
            self._prune()

    def before_snapshot(self, meta: SnapshotMeta) -> None:
        """Store the checksums at a new snapshot's last entry, so that a replay from that snapshot can be verified."""
        self.is_starting = False
        if self.is_enabled:
            self._checksums.add_checkpoint(meta.last_index)
            self._prune()
            self._write(meta.last_term, meta.last_index)

    def _prune(self) -> None:
        self._checksums.prune(self._state.agreed_index(self._server.identity.server_id))

    def _write(self, term: int, index: int) -> None:
        state = self._state
        is_tentative = self.is_starting and self.tentative_index
        if state.provenance.unconfirmed or state.unchecked_index or is_tentative or not self._server.may_share_state:
            self._checksums.remember(index)
            return
        record = self._own = self._checksums.export(self._server.identity.cluster_id, term, index)
        if self.store is not None:
            self.store.write(OWN, encode(record))
        if self.is_rolling and state.verification.is_trusted:
            self._notices.send(record)

    def tell(self, raft: Raft, peers: Collection[str], is_rolling: bool, is_current: bool) -> None:
        """
        Send peers the newest checksums of the commands' results, so that they can verify their own states with them.

        That is needed after startup, during a rollout, and if this server's replay has differed. Call this before the
        deployment status is sent, since it also updates `unproven`.

        :param peers: the members that are connected or up. The message is sent again whenever this list changes.
        :param is_current: whether this server has applied an entry of its leader's term.
        """
        self.is_rolling = is_rolling
        if self._state.provenance.unconfirmed:
            self.unproven = self.unproven[0], _NO_END
        elif is_current and self.unproven[1] == _NO_END:
            self.unproven = self.unproven[0], raft.applied_index
        if self.disputed is not None:
            self._notices.tell(self.disputed, [self.disputed.index, *peers])
        elif (is_rolling or self.is_starting) and self._server.may_share_state and (records := self._known()):
            self._notices.tell(max(records, key=lambda each: each.index), [raft.term, *peers])

    def agreeing(self, asking: Collection[str]) -> dict[str, int]:
        """
        Return, for each peer whose checksums match this server's, the entry up to which they match.

        Only the peers in `asking` are compared again. The others keep their old value, because each change of this
        result causes a status message to all peers.
        """
        for sender, record in (
            self._notices.fresh().items() if asking and not self._state.provenance.unconfirmed else ()
        ):
            if sender in asking and self._checksums.agrees_with(record):
                self._agrees = self._agrees | {sender: record.index}
        return self._agrees

    def receive(self, sender: str, payload: bytes) -> bool:
        """
        Store a peer's checksums if they are the newest. Return False if the payload is a different kind of message.
        """
        if not self._notices.receive(sender, payload):
            return False
        record = self._notices.fresh().get(sender)
        # Ignore a peer's newer checksums during a dispute. They may stem from the same mistake, and would reject a
        # correct replay.
        if record is not None and not self._state.dispute and all(each.index < record.index for each in self._known()):
            self._received = record
            if self.store is not None:
                self.store.write(RECEIVED, encode(record))
        return True
