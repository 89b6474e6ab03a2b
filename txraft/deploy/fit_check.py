"""
Stops a server whose class doesn't fit the data at the end of the log: it declares different SQL tables than the
database has, it would misread stored values, its edit would have no effect, or it expects a different rule for failed
commands.

This can't be checked at startup, since the log may contain an operator's script that changes the tables, or a later
deployment. So the server catches up first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from twisted.logger import Logger

from txraft.core.cluster_id import is_restored_to
from txraft.core.follower import Follower
from txraft.core.log import EntryKind
from txraft.core.raft import Raft
from txraft.deploy.rules.facts import Facts
from txraft.deploy.rules.switch import Step, next_step
from txraft.deploy.tracked_state import TrackedState
from txraft.errors import WrongVersion
from txraft.node.upgrades import Upgrades
from txraft.seams import Identity
from txraft.user_code.fingerprint import is_among

LEADERLESS_S = 5.0
"""
How long to wait for a leader, whose log may contain a script that changes the tables. The wait is limited because the
other servers may have stopped for the same reason.
"""


class FitCheck:
    """
    Stops this server with `WrongVersion` if its class doesn't fit the replicated data, and logs lesser problems.

    :ivar earlier_fingerprints: returns those of the code that this server's files show to have been active.
    :ivar is_restore: see `start`.
    """

    _log = Logger()

    def __init__(self, state: TrackedState, upgrades: Upgrades) -> None:
        self.earlier_fingerprints: Callable[[], Iterable[str]] = tuple
        self._state = state
        self._upgrades = upgrades
        self._extras = state.extras
        self._leaderless_s = 0.0
        self._has_warned = self.is_restore = False
        self._judged_origin: int | None = None
        self._judged_versions: dict[str, int] = {}

    def start(self, raft: Raft, identity: Identity) -> None:
        """Note whether this server starts from a restored backup, to which no command has been added yet."""
        # A restore drops the log's checksums, and each later snapshot has them again.
        is_untouched = not (raft.log.has_commands() or raft.log.checksum(raft.log.base_index))
        self.is_restore = is_untouched and is_restored_to(identity.cluster_id, identity.incarnation)

    @property
    def _refusal(self) -> str:
        return self._extras.class_refusal or (self._extras.meaning_refusal if self._state.has_inactive_code else "")

    def require_fit(self, raft: Raft, facts: Facts) -> None:
        """
        Raise `WrongVersion` if the class doesn't fit the data, although this server has caught up.

        Call this before the server answers clients or activates its code.
        """
        if not (facts.is_current and _has_caught_up(raft)):
            return
        if not self._refusal:
            # Before the first version, only the leader can tell which rules that version will have.
            if self._extras.versions() or self._upgrades.is_founding(raft):
                self._require_sound_edit()
            # Warn only once. After a switch, the class would be compared with its successor.
            for warning in () if self._has_warned else self._extras.class_warnings():
                self._log.warn("{warning}", warning=warning)
            self._has_warned = True
            return
        # New code may produce different rows from old commands, and an SQL script may fail on those. So wait for a
        # confirmed state.
        is_unsure = not self._state.verification.is_confirmed and self._extras.has_failed_script
        if not is_unsure or next_step(facts) is not Step.NOTHING:
            raise WrongVersion(self._refusal)

    def _require_sound_edit(self) -> None:
        state, versions = self._state, self._extras.versions()
        is_active = not state.has_inactive_code
        # A snapshot of the active code may bring records that this server's own state didn't have.
        if self._judged_origin != state.origin or (is_active and self._judged_versions != versions):
            self._extras.require_sound_edit(is_active, self.is_restore, not (is_active or self._was_active()))
            self._judged_origin, self._judged_versions = state.origin, versions

    def _was_active(self) -> bool:
        """Return whether this server's source has been active, even if with different libraries or data files."""
        code, known = self._state.code, [each.fingerprint for each in self._state.activations]
        return code is None or is_among(code, [*known, *self.earlier_fingerprints()])

    def tick(self, raft: Raft, tick_s: float) -> None:
        """
        Raise `WrongVersion` if the class doesn't fit the data, and no leader appears for a while.

        Keep waiting if this server's own log has an entry that may yet make the class fit.
        """
        is_waiting = self._refusal and raft.leader_id is None and raft.is_restored
        self._leaderless_s = self._leaderless_s + tick_s if is_waiting else 0.0
        if self._leaderless_s > max(LEADERLESS_S, 4 * raft.liveness.longest_timeout_s()):
            self._leaderless_s = 0.0
            entries = (entry for _, entry in raft.log.entries_of(EntryKind.COMMAND, raft.applied_index + 1))
            if not any(map(self._extras.may_change_fit, entries)):
                advice = "If this server has missed a script or a deployment, start the others first"
                raise WrongVersion(f"{self._refusal}. {advice}")


def _has_caught_up(raft: Raft) -> bool:
    """Return whether this server has applied all entries that its leader has committed."""
    return not isinstance(raft.role, Follower) or 0 < raft.role.leader_commit <= raft.applied_index
