"""
Reports a bug of new code before the switch: an exception that a standby raises, and that the active code didn't.

Each typed replica keeps a `FailureLog`. A standby with a *suspect*, an exception that looks like a bug, asks the leader
for the failures in the same entries. The suspect is dismissed if:

- the same call has raised the same class there;
- the leader doesn't know, because earlier code has applied that entry, or the failure is forgotten;
- it may be a mere consequence. If only one server has refused an earlier call, such as `open`, an unchanged line of
  `deposit` may miss the account. That can't happen after the switch, which keeps the active code's state.

The result checksums can't replace this exchange, since they only show that some exception in a range differs.
"""

from __future__ import annotations

import linecache
import os.path
from bisect import bisect_left
from hashlib import blake2b

from msgspec import Struct, msgpack

from txraft.core.levels import Feature
from txraft.core.raft import Raft
from txraft.deploy.deployments import Deployments
from txraft.deploy.tracked_state import TrackedState
from txraft.node.local_server import LocalServer
from txraft.node.notices import NoticeKind, Notices
from txraft.node.report_kinds import ReportKind
from txraft.util.failure_log import Failure, FailureLog, Suspect
from txraft.util.tracebacks import one_line

_SLOT = 2
"""The slot of the `ChecksumStore` that has the last bug, after the `_key` of its deployment."""


class Question(Struct, tag=0, array_like=True):
    """Asks the leader for its failures from entry `first_index` on."""

    first_index: int


class Answer(Struct, tag=1, array_like=True):
    """All failures of the active code from entry `first_index` to entry `last_index`."""

    first_index: int
    last_index: int
    failures: list[Failure]


_KIND = NoticeKind[Question | Answer](ReportKind.FAILURES, 0.25, msgpack.Decoder(Question | Answer).decode)


class Canary:
    """
    On a standby, finds the first bug that the active code doesn't have. On the leader, answers the standbys.

    :ivar log: the machine's failures. Call `tick` while it has suspects.
    """

    def __init__(self, server: LocalServer, state: TrackedState, deployments: Deployments) -> None:
        self.log = state.extras.txraft_failures or FailureLog()
        self.log.standby_since = self._standby_since
        self._server = server
        self._state = state
        self._deployments = deployments
        self._notices = Notices(server, _KIND)
        self._record = b""

    def start(self) -> None:
        """Load the last bug, since a snapshot may include its entry by now. A start with different code deletes it."""
        if (store := self._deployments.verifier.store) is not None:
            self._record = store.read(_SLOT)
            if self._record and not self._record.startswith(_hash(self._state.code_id)):
                store.write(_SLOT, b"")

    @property
    def bug(self) -> str:
        """The method, exception class, line and entry of this standby's bug; empty if none is known."""
        if self._record and self._state.has_inactive_code and self._record.startswith(key := self._key()):
            return self._record.removeprefix(key).decode()
        return ""

    def _key(self) -> bytes:
        active = self._state.sessions.comparisons.code
        return _hash(self._state.code_id) + _hash(active and active.fingerprint)

    def _standby_since(self) -> int:
        if not self._state.has_inactive_code or (raft := self._server.raft) is None:
            return 0
        return self._state.provenance.since_equivalent.first_index or raft.applied_index + 1

    def tick(self, raft: Raft) -> None:
        """Ask the leader about the suspects. The question is repeated until an answer has covered them."""
        leader = self._server.transport.identities().get(leader_id := raft.leader_id or "")
        if self.bug or not self._state.has_inactive_code:
            self.log.suspects.clear()
        elif leader is not None and leader.level >= Feature.FAILURE_REPORTS:
            self._notices.tell(Question(self.log.suspects[0].since_index), leader_id, [leader_id])

    def receive(self, sender: str, payload: bytes) -> bool:
        """Handle a question or an answer. Return False if the payload is a different kind of message."""
        if not self._notices.receive(sender, payload):
            return False
        notice, raft = self._notices.heard.pop(sender, (0, None))[1], self._server.live
        if isinstance(notice, Answer):
            self._judge(notice)
        elif notice and raft and self._state.verification.is_trusted and not self._server.is_quarantined:
            self._notices.send(self._answer(notice.first_index, raft.applied_index), [sender])
        return True

    def _answer(self, first_index: int, last_index: int) -> Answer:
        active = self._state.sessions.comparisons.code
        known_index = max(self._state.origin, self.log.forgotten_index) + 1
        first_index = max(first_index, known_index, active.first_index if active else 0)
        failures = [each for each in self.log.failures if each[0] >= first_index]
        if len(msgpack.encode(failures)) > self._server.settings.max_append_bytes:
            return self._answer(failures[len(failures) // 2][0] + 1, last_index)
        return Answer(first_index, last_index, failures)

    def _judge(self, answer: Answer) -> None:
        log, active = self.log, {*answer.failures}
        # The calls that have failed with only one of the two codes, apart from the suspects.
        calls = {each[:2] for each in log.failures} ^ {each[:2] for each in active}
        differing = sorted(index for index, _ in calls - {each.failure[:2] for each in log.suspects})
        known_index = max(answer.first_index, log.forgotten_index + 1)
        while log.suspects and log.suspects[0].failure[0] <= answer.last_index:
            suspect = log.suspects.popleft()
            index, since_index = suspect.failure[0], suspect.since_index
            if index < answer.first_index or suspect.failure in active:
                continue
            has_differed = bisect_left(differing, since_index) < bisect_left(differing, index + 1)
            if not (has_differed or since_index < known_index) or self._is_new_line(suspect):
                self._report(suspect)

    def _is_new_line(self, suspect: Suspect) -> bool:
        """Return whether the suspect's line is missing from the active code's source. False if that is unknown."""
        archive, active = self._deployments.replays.archive, self._state.sessions.comparisons.code
        old_lines = archive.source_lines(active) if archive is not None and active is not None else None
        line = linecache.getline(suspect.path, suspect.line).strip().encode()
        return bool(old_lines and line and line not in old_lines)

    def _report(self, suspect: Suspect) -> None:
        index, _, kind = suspect.failure
        bug = one_line(f"{suspect.method} raised {kind} at {os.path.basename(suspect.path)}:{suspect.line}")
        self._record = self._key() + f"{bug}, in entry {index}".encode()
        self.log.suspects.clear()
        if (store := self._deployments.verifier.store) is not None:
            store.write(_SLOT, self._record)


def _hash(value: object) -> bytes:
    return blake2b(msgpack.encode(value, order="sorted"), digest_size=16).digest()
