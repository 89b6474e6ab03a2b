"""
The rules that keep changed code from changing the past. They are pure functions: `deployments` gathers the `Facts`,
and acts on the result.

The log stores calls, and not their effects. So the effect of an entry is defined by the code that was *active* at that
entry. An `Activate` entry names that code. Each server is in one `Stage`, and `MAY` says what it may do there.

**Confirmed states.** A state is *unconfirmed* once code that isn't active has applied an entry to it. Such a server
takes no snapshot, so each snapshot has a confirmed state. It keeps applying entries, since its state will often turn
out to be right. The state becomes confirmed by whichever of these comes first:

1. an equal exact digest in the log (`txraft.deploy.replicas.confirmation`)
2. a snapshot from a confirmed leader
3. a snapshot from a child that has run the source archive of the active code (`txraft.deploy.replays`)

**One switch.** While a voter with the active code is up and has space in its log, it leads and answers each call. When
no such voter is left, a confirmed leader activates its own code, but only if a majority of the voters has that code.
The versions of its class follow in the next entry, and no server serves in between. Until then the leader appends no
commands, and its entries stop the clock, so that no timer fires during the switch.

**If no state can be confirmed**, the table `AFTER_REPLAY` decides whether the cluster goes on with a warning, or waits
for an operator. It also waits while no code has a majority. A server that knows its replay to be wrong takes a peer's
state only if that peer has evidence for the same entries, see `is_disputed`.

**A plugin without digests** is confirmed only in the second and third way. Its cluster never waits for an operator:
nothing could prove a replay wrong, and an unprotected plugin would serve, too. See `lacks_evidence`.

Each server sends its deployment status, a `DeploymentStatus`, to the others. Leaders use these messages for their
decisions. The effect of an entry never depends on them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from enum import Enum, IntEnum, auto
from itertools import combinations
from typing import Any, NamedTuple

import msgspec
from msgspec import Struct

from txraft.core.levels import Level
from txraft.core.membership import Membership
from txraft.core.quorum import is_quorum
from txraft.deploy.checksums import Mismatch
from txraft.deploy.replicas.confirmation import Result
from txraft.interfaces import IComparedMachine, IStateMachine, IVersionedMachine
from txraft.sessions.active_code import UNCOUNTED, Activate, CodeId, Hashes, differing_names, uncounted
from txraft.user_code.fingerprint import Code
from txraft.util.extra_records import ExtraRecords

PREFIX = b"\xc1"
"""How the payload of a `Report` begins if it is a `DeploymentStatus`."""

CHECK, SNAPSHOT = "check", "snapshot"


class Unconfirmed(IntEnum):
    """Why a server's state may be wrong, such as after a code change. Of several causes, the highest value is kept."""

    NONE = 0
    DIGEST = 1
    """The active code has replayed the log, and has given another digest or other results than before the restart."""
    LIBRARIES = 2
    """The active source has applied an entry, but with other libraries or another Python."""
    FILES = 3
    """Code with the active fingerprint has applied an entry, but with other dependencies."""
    SOURCE = 4
    """Source that wasn't the active source has applied an entry."""


class DeploymentStatus(Struct, frozen=True, omit_defaults=True):
    """
    What a server tells its peers about its code and state, so that the leader can decide when new code takes over.

    The active code is the version that the log says must apply entries. txraft 0.4 sends only the required fields.

    :ivar serves: the sender answers clients, since it runs the active code and `is_confirmed` holds.
    :ivar is_confirmed: the sender's state is known to be what the active code computes, and hasn't diverged.
    :ivar served_index: the last entry whose effect the sender's clients may have seen, or that is in one of its
        snapshots. 0 while `serves` holds.
    :ivar wants: what the sender asks of the leader: `CHECK` to compare states, `SNAPSHOT` to replace its own, or "".
    :ivar differs: the sender's new code has computed a different state than the active code.
    :ivar wanted_index: the entry that a snapshot must include to repair the sender's state; 0 if none is needed now.
    :ivar has_copy: the sender has a working archive of the active code, and the libraries to replay its log with it.
    :ivar may_replay: such a replay is running or about to start, and may yet repair the sender's state.
    :ivar lacks_room: the sender's log is full, so no leader transfers the leadership to it or waits for it.
    :ivar unproven: the range (after, last) of entries that the sender caught up on without checksums to verify them.
    :ivar agrees: for each peer, the index up to which the sender has reproduced that peer's checksums of results.
    :ivar has_host_files: the sender differs from the active code only in files that seem specific to its host.
    :ivar is_verifying: the sender's replay has yet to reach the evidence from before its restart.
    :ivar dispute: how the sender's replay went wrong, while `is_disputed` holds.
    """

    code: CodeId
    serves: bool
    is_confirmed: bool
    is_leaving: bool
    served_index: int
    wants: str
    differs: bool
    wanted_index: int = 0
    has_copy: bool = False
    may_replay: bool = False
    lacks_room: bool = False
    unproven: tuple[int, int] = (0, 0)
    agrees: dict[str, int] = {}
    has_host_files: bool = False
    is_verifying: bool = False
    dispute: Mismatch | None = None

    @property
    def is_of_0_4(self) -> bool:
        """Whether the sender runs txraft 0.4, which accepts a snapshot only after a `Rebuild` entry."""
        return self.code.libraries is None


_SENT_FIELDS = (
    "fingerprint", "serves", "is_confirmed", "is_leaving", "served_index", "wants", "differs", "libraries",
    "wanted_index", "has_copy", "may_replay", "lacks_room", "further", "builds", "unproven", "agrees", "has_host_files",
    "is_verifying", "dispute", "next_further",
)  # fmt: skip
"""A status travels as one msgpack map, in which the fields of `CodeId` stand among the others."""


def encode_status(status: DeploymentStatus) -> bytes:
    """Return the bytes that follow `PREFIX`."""
    fields = msgspec.to_builtins(status)
    fields |= fields.pop("code")
    return msgspec.msgpack.encode({name: fields[name] for name in sorted(fields, key=_SENT_FIELDS.index)})


def decode_status(data: bytes) -> DeploymentStatus:
    """Return the status that a server of any release has sent. :raises msgspec.DecodeError: it is damaged."""
    fields = msgspec.msgpack.decode(data, type=dict[str, Any])
    return msgspec.convert(fields | {"code": fields}, DeploymentStatus)


class Replay(Enum):
    """Whether this server can recompute its state with the archived old code, after new code has replayed the log."""

    NO = auto()
    """There is no need, no copy, or the child has failed."""
    POSSIBLE = auto()
    RUNNING = auto()
    LACKS_LIBRARIES = auto()
    """The archived code could confirm it, but the installed libraries differ from those of the active code."""
    OTHER_RESULTS = auto()
    """The archived code could confirm it, but gives other results than the first time."""


class Verdict(Enum):
    """How a server's own replay compares with the evidence: the last digest, and the checksums of the later calls."""

    SAME_OUTCOMES = auto()
    """Each call since the last equal digest is known to have its first outcome, and none has returned None."""
    UNPROVEN = auto()
    """No difference is known. But a call has returned None, or has no checksum."""
    OTHER_RESULTS = auto()
    RANDOM = auto()
    """The same calls raise. The state differs, but only in parts that also differ between two fresh interpreters."""
    WRONG = auto()
    """The state differs, or other calls raise."""


class Facts(Struct, frozen=True, kw_only=True):
    """
    The input of all deployment decisions: this server's code and state, and what its peers have reported.

    :ivar membership_index: the entry of the last change of the members.
    :ivar is_current: this server has applied an entry of its leader's term, and so all entries of earlier leaders.
    :ivar others: the statuses of the other members that are up.
    :ivar unheard: the members that are up, but have sent no status. On a follower, this lists at most the leader.
    :ivar active: the entry that names the active code, which is the version that may answer clients; None if none yet.
    :ivar code: this server's code, in the form that can be compared with `active`.
    :ivar has_inactive_code: this server's code differs from the active code.
    :ivar unconfirmed: why the state may be wrong, from entry `unconfirmed_index` on.
    :ivar verdict: how the unconfirmed state compares with the evidence.
    :ivar dispute: how the active code's replay went wrong; else None.
    :ivar tentative_index: the first tentative entry, or 0; see `txraft.deploy.verifier`.
    :ivar changed_index: the last entry that may have changed the state.
    :ivar has_new_versions: this server's class declares another `version` than the cluster uses.
    :ivar awaits_versions: this server's code is active, but the entry that raises `version` has yet to come.
    :ivar level: the txraft release that all members support, 4 to 7 for 0.4 to 0.7; else 0. Set only on a leader.
    :ivar served_index: the last entry whose effect this server's clients may have seen, or that is in its snapshots.
    :ivar has_migrated: a migration has just replaced the class, as it does on all servers at the same entry.
    :ivar is_paused: no entries are applied, since the state is being compared or saved.
    :ivar is_log_full: this follower stores no entries until it has a newer snapshot.
    :ivar is_handing_over: this server is stopping, and is the last voter with the active code.
    :ivar may_accept: the operator has approved this code with `accept_changed_code`, and no command has come since the
        server started.
    :ivar accepted_entry: the entry that this setting names after the fingerprint; else 0.
    :ivar has_waited: there has been a leader for `wait_s` seconds, but no voter has answered clients.
    :ivar has_digests: this server's machine can hash its state.
    :ivar can_compare: so can the active code. Otherwise, no check can confirm this server's state.
    :ivar opts_out: this server's plugin wants no protection.
    :ivar is_unmarked: the plugin is protected only in a new cluster, and this one is new, but its log doesn't say so.
    """

    server_id: str
    membership: Membership
    membership_index: int = 0
    last_index: int = 0
    leader_id: str | None = None
    is_current: bool = False
    others: Mapping[str, DeploymentStatus] = {}
    unheard: tuple[str, ...] = ()
    active: Activate | None = None
    level: int = 0
    code: CodeId
    has_inactive_code: bool = False
    unconfirmed: Unconfirmed = Unconfirmed.NONE
    unconfirmed_index: int = 0
    verdict: Verdict = Verdict.UNPROVEN
    dispute: Mismatch | None = None
    tentative_index: int = 0
    changed_index: int = 0
    awaits_versions: bool = False
    has_new_versions: bool = False
    served_index: int = 0
    replay: Replay = Replay.NO
    has_migrated: bool = False
    is_quarantined: bool = False
    is_paused: bool = False
    is_log_full: bool = False
    is_leaving: bool = False
    is_handing_over: bool = False
    may_accept: bool = False
    accepted_entry: int = 0
    has_waited: bool = False
    has_digests: bool = True
    can_compare: bool = True
    opts_out: bool = False
    is_unmarked: bool = False

    @property
    def is_trusted(self) -> bool:
        """
        Whether clients may see this server's results: it runs the active code, and its state is known to be right.
        """
        return not (self.has_inactive_code or self.unconfirmed)

    @property
    def voters(self) -> dict[str, DeploymentStatus]:
        """The deployment status of each other voter that is up, by server id."""
        return {name: each for name, each in self.others.items() if self.membership.is_voter(name)}

    @property
    def staying(self) -> dict[str, DeploymentStatus]:
        """The deployment status of each other voter that is up and isn't shutting down."""
        return {name: each for name, each in self.voters.items() if not each.is_leaving}

    @property
    def knows_voters(self) -> bool:
        """Whether this server has caught up and has each running voter's status, as deployment decisions require."""
        return self.is_current and not any(map(self.membership.is_voter, self.unheard))

    @property
    def knows_members(self) -> bool:
        """Whether each other member, also a learner, is up and has sent its status."""
        return all(each in self.others for each in self.membership.members if each != self.server_id)

    @property
    def are_all_up(self) -> bool:
        """Whether each voter is up."""
        return all(each in self.others or each == self.server_id for half in self.membership.halves for each in half)


# -- whether a state is confirmed


UNKNOWN_CODE = "0" * 12
"""The fingerprint of a machine without source."""


def id_of(code: Code | None, active: Activate | None) -> CodeId:
    """Return what identifies this server's code, in the form that can be compared with `active`. None: today's form."""
    if code is None:
        return CodeId(UNKNOWN_CODE, {})
    if active is not None and active.is_of_0_6 and (old := code.dependencies_of_0_6) != code.dependencies:
        return CodeId(code.fingerprint, code.libraries, old, code.builds, next_dependencies=code.dependencies)
    return CodeId(code.fingerprint, code.libraries, code.dependencies, code.builds)


def difference_from(active: Activate | None, own: CodeId, ignored: Collection[Unconfirmed] = ()) -> Unconfirmed:
    """
    Return how a server's code differs from the cluster's active code: in source, dependencies, libraries, or `NONE`.

    If several differ, the first in that list is returned. The kinds of difference in `ignored` are skipped.
    """
    if active is None:
        return Unconfirmed.NONE
    is_same = {
        Unconfirmed.SOURCE: active.fingerprint == own.fingerprint,
        Unconfirmed.FILES: active.has_dependencies(own),
        Unconfirmed.LIBRARIES: active.has_libraries(own),
    }
    return next((way for way in is_same if not is_same[way] and way not in ignored), Unconfirmed.NONE)


class UnconfirmedRange(NamedTuple):
    """The entries whose effect on a state may be wrong: all from `first_index` on. The default has no entries."""

    cause: Unconfirmed = Unconfirmed.NONE
    first_index: int = 0

    def including(self, index: int, cause: Unconfirmed) -> UnconfirmedRange:
        """
        Return this range of possibly wrong entries, widened to include `index`, with the more serious of both causes.
        """
        return UnconfirmedRange(max(self.cause, cause), min(self.first_index or index, index))


def is_confirmed_by(snapshot_index: int, unconfirmed_index: int, origin: int) -> bool:
    """
    Return whether restoring a snapshot would repair a state that may be wrong from `unconfirmed_index` on.

    The snapshot must include that entry, and be newer than `origin`, the snapshot from which the state was computed.
    """
    return 0 < unconfirmed_index <= snapshot_index and snapshot_index > origin


def unconfirmed_by(
    activation: Activate, index: int, is_first: bool, difference: Unconfirmed, origin: int, changed_index: int
) -> UnconfirmedRange:
    """
    Return the entries that turn out to have been applied by the wrong code, after a retroactive `Activate` entry.

    For example, entry 60 activates new code from entry 50 on, but this server has applied entry 55 with the old code.

    :param is_first: whether no code was active before.
    :param difference: how this server's code differs from the activated code.
    :param origin: the last entry of the snapshot that this server's state was restored from; 0 if none.
    :param changed_index: the last entry that may have changed the state since that snapshot; 0 if none.
    """
    found = UnconfirmedRange()
    if not is_first and activation.covers(origin):
        # The old code has applied the entries that are in the snapshot.
        found = found.including(index, Unconfirmed.SOURCE)
    if difference and activation.covers(changed_index):
        found = found.including(max(activation.first_index, origin + 1), difference)
    return found


def may_lack_writes(active: Activate | None, has_inactive_code: bool, lacked_fields: bool) -> bool:
    """
    Return whether a restored snapshot may have lost data, because an older version of the user's class wrote it.

    Under txraft 0.4, commands could fill new fields during a rollout, and old servers left those out of snapshots.

    :param lacked_fields: whether the snapshot lacks fields that this server's class has.
    """
    return active is not None and not active.versions and not has_inactive_code and lacked_fields


def lacks_evidence(active: Activate | None) -> bool:
    """Return whether the active code leaves neither digests nor result checksums to compare another state with."""
    return active is not None and active.lacks_digests


def collects_writes(active: Activate | None) -> bool:
    """
    Return whether, during a rollout, the new code buffers its writes to attributes that the old class lacks.

    The writes are kept or dropped when the new code takes over. Buffering begins once all members run txraft 0.6.
    """
    return active is not None and active.level >= Level.V0_6


def extra_records_under(active: Activate | None) -> ExtraRecords:
    """
    Return how to treat a command's `logging` calls below the enabled level. Such a call can raise and so change the
    command's result, so all members must behave like the oldest txraft release among them, which `active` shows.
    """
    # Without active code, the log doesn't tell which release has applied an entry.
    if active is None or active.level >= Level.V0_7:
        return ExtraRecords.GUARDED
    return ExtraRecords.OFF if active.level < Level.V0_6 else ExtraRecords.RAISING


# -- what a server may do


class Stage(Enum):
    """Where one server is in a deployment."""

    SERVING = auto()
    """It has the active code and a confirmed state. Without a deployment, each server is here."""
    TENTATIVE = auto()
    """It has applied calls of an earlier term without evidence, and has yet to hear a peer that may have some."""
    HANDING_OVER = auto()
    """It is the last voter that serves, and is stopping. It stays the leader until another voter is confirmed."""
    SWITCHING = auto()
    """Its code has become active, and the entry with that code's versions has yet to come."""
    STANDBY = auto()
    """Its code isn't the active code, but its state is confirmed."""
    UNCONFIRMED = auto()
    """Its state may not be what the active code has made."""
    OVERRIDDEN = auto()
    """It is unconfirmed, but its state may become the cluster's. See `OverrideReason`."""


class May(NamedTuple):
    """
    What a server is allowed to do in one stage of a deployment.

    :ivar serve: give results to its clients.
    :ivar append: as the leader, append commands, and entries that compare the replicas.
    :ivar count_time: as the leader, advance the replicated clock, so that the state machine's timers fire.
    :ivar lead: receive a leadership transfer, and stay the leader.
    """

    serve: bool
    append: bool
    count_time: bool
    lead: bool


MAY = {
    Stage.SERVING: May(serve=True, append=True, count_time=True, lead=True),
    Stage.TENTATIVE: May(serve=True, append=False, count_time=False, lead=True),
    Stage.HANDING_OVER: May(serve=False, append=True, count_time=False, lead=True),
    Stage.SWITCHING: May(serve=False, append=False, count_time=False, lead=True),
    Stage.STANDBY: May(serve=False, append=False, count_time=False, lead=True),
    Stage.UNCONFIRMED: May(serve=False, append=False, count_time=False, lead=False),
    Stage.OVERRIDDEN: May(serve=False, append=False, count_time=False, lead=True),
}
"""What each stage allows. Snapshots are allowed in all stages except `UNCONFIRMED` and `OVERRIDDEN`."""


def stage_of(facts: Facts) -> Stage:
    """Return the server's stage in a deployment."""
    if facts.unconfirmed:
        return Stage.UNCONFIRMED if override_reason(facts) is None else Stage.OVERRIDDEN
    if facts.has_inactive_code:
        return Stage.STANDBY
    if facts.awaits_versions:
        return Stage.SWITCHING
    if facts.is_handing_over:
        return Stage.HANDING_OVER
    return Stage.TENTATIVE if awaits_evidence(facts, facts.knows_voters) else Stage.SERVING


def awaits_evidence(facts: Facts, knows_peers: bool) -> bool:
    """Return whether a running peer may yet prove this server's tentative entries wrong."""
    if not (facts.tentative_index and facts.active and facts.can_compare) or _has_witness(facts, facts.changed_index):
        return False
    # A server sends its checksums before its status. If they couldn't be compared here, its own replay must tell.
    is_pending = any(each.is_verifying and each.unproven[0] >= facts.tentative_index for each in facts.voters.values())
    return is_pending or not knows_peers


# -- if no state is confirmed

LIBRARY_WAIT_S = 300.0
"""How long the cluster waits for a voter that is down, since that one may still have the active libraries."""

RESULTS_WAIT_S = 15.0
"""The same if no child can repeat the results, or without digests. It is short, since the state may well be right."""


def wait_s(replay: Replay, unconfirmed: Unconfirmed, active: Activate | None) -> float:
    """
    Return how many seconds to wait for a stopped voter, which may be the only one left with the right state.

    After that, the cluster accepts a state that it couldn't verify, and warns.
    """
    is_short = replay is Replay.OTHER_RESULTS or (replay is Replay.NO and unconfirmed >= Unconfirmed.FILES)
    return RESULTS_WAIT_S if is_short or lacks_evidence(active) else LIBRARY_WAIT_S


class OverrideReason(Enum):
    """
    Why the cluster may go on with a state that it couldn't verify after a change of code, instead of staying down.

    Acknowledged results may then change, except with `UNSERVED`, where no client has seen the unverified entries.
    """

    UNSERVED = auto()
    """All members have stopped cleanly, and the unconfirmed entries came later. No client has seen their effect."""
    SAME_SOURCE = auto()
    """The source and its dependencies are unchanged. But libraries differ, or a replay does. Health then warns."""
    SAME_OUTCOMES = auto()
    """No server can replay with the old code, but the new code has repeated each outcome. Health then warns."""
    NO_EVIDENCE = auto()
    """The active code has no digests, and no server can replay with it. Health then warns."""
    ACCEPTED = auto()
    """All else has failed, and the operator has set `accept_changed_code`."""


AFTER_REPLAY: dict[Verdict, tuple[OverrideReason | None, OverrideReason | None]] = {
    Verdict.SAME_OUTCOMES: (OverrideReason.SAME_SOURCE, OverrideReason.SAME_OUTCOMES),
    Verdict.UNPROVEN: (OverrideReason.SAME_SOURCE, None),
    Verdict.OTHER_RESULTS: (OverrideReason.SAME_SOURCE, None),
    Verdict.RANDOM: (OverrideReason.SAME_SOURCE, None),
    Verdict.WRONG: (None, None),
}
"""
What becomes of a server's own replay if neither a peer nor a child can confirm it: (with the active source and
dependencies, with others). None: the server serves nothing and overwrites nothing.
"""


def after_replay(facts: Facts) -> OverrideReason | None:
    """Return why this server's replay may count once all better ways have failed, or None if it needs an operator."""
    if lacks_evidence(facts.active):
        return OverrideReason.NO_EVIDENCE
    if facts.active is None:
        # The cluster is unprotected, and its code may have changed.
        return OverrideReason.SAME_SOURCE
    return AFTER_REPLAY[facts.verdict][facts.unconfirmed >= Unconfirmed.FILES]


def override_reason(facts: Facts) -> OverrideReason | None:
    """
    Return why the cluster may go on with this server's state, although nothing proves that the old code agrees with it.

    None: the cluster must wait for a server or a replay that has the right state.
    """
    # Don't require `knows_voters` here. It is false just after an election, so a new leader would lose its override,
    # and the leadership would go back and forth.
    if any(each.is_confirmed for each in facts.staying.values()):
        return None
    may_activate = not facts.has_inactive_code or has_majority(facts)
    # Prefer a replay if this code has new versions. A client may yet fetch the results of these entries, and new code
    # lacks its new tables while the old version is active. See also `keeps_writes`.
    prefers_replay = facts.has_new_versions and facts.replay in (Replay.POSSIBLE, Replay.RUNNING)
    if may_activate and _is_unserved(facts) and not prefers_replay:
        return OverrideReason.UNSERVED
    if is_replay_expected(facts) or any(each.is_confirmed for each in facts.voters.values()):
        return None
    reason = after_replay(facts)
    if reason is OverrideReason.SAME_SOURCE and (not lacks_libraries(facts) or _awaits_no_voter(facts)):
        return reason
    if reason is not None and may_activate and _awaits_no_voter(facts):
        return reason
    return OverrideReason.ACCEPTED if may_activate and is_accepted(facts) else None


def entry_to_accept(facts: Facts) -> int:
    """
    Return the entry that `accept_changed_code` must name; 0 if the fingerprint is enough.

    An unchanged fingerprint doesn't tell one crash from the next, so a forgotten setting would excuse them all.
    """
    if facts.dispute is not None and facts.unconfirmed is Unconfirmed.DIGEST:
        return facts.dispute.last_index
    return 0 if facts.unconfirmed is Unconfirmed.SOURCE or after_replay(facts) else facts.changed_index


def is_accepted(facts: Facts) -> bool:
    """Return whether the operator has agreed to give up the results that this server can't repeat."""
    index = entry_to_accept(facts)
    return index <= facts.accepted_entry <= facts.last_index if index else facts.may_accept


def is_disputed(facts: Facts) -> bool:
    """
    Return whether this server must keep its log and take no peer's state, although its replay went wrong.

    That is so if no running peer has evidence for those entries. The peers may have made the same mistake unnoticed.
    """
    if facts.dispute is None or after_replay(facts) or is_accepted(facts):
        return False
    return not _has_witness(facts, facts.dispute.last_index)


def _has_witness(facts: Facts, index: int) -> bool:
    """Return whether a confirmed peer has applied this entry when it was new, or has verified its replay of it."""
    peers = (each for each in facts.others.values() if each.is_confirmed and not each.is_verifying)
    return any(not each.unproven[0] < index <= each.unproven[1] for each in peers)


def keeps_writes(facts: Facts) -> bool:
    """
    Return whether to keep what the new code has written to newly added attributes, when this leader activates it.

    Such writes are usually dropped, since clients got their results from the old code, which lacks these attributes.
    But commands left unanswered at a clean stop get their results from the new code, so their writes must stay.
    """
    has_collected = facts.has_new_versions and collects_writes(facts.active)
    return has_collected and override_reason(facts) is OverrideReason.UNSERVED


def _is_unserved(facts: Facts) -> bool:
    """Return whether the entries that changed code has applied here are all newer than any result that a client saw."""
    if facts.unconfirmed is Unconfirmed.DIGEST or facts.dispute is not None:
        # The difference was seen at `unconfirmed_index`, but has begun earlier.
        return False
    if not facts.knows_members:
        return False
    # A removed server may have served until its removal.
    served = [facts.served_index, facts.membership_index]
    served += [facts.last_index if each.serves else each.served_index for each in facts.others.values()]
    return facts.unconfirmed_index > max(served)


def lacks_libraries(facts: Facts) -> bool:
    """
    Return whether a replay of the log might give different results here, because libraries have been updated.

    The cluster then waits for a while, since a voter that is down may still have the old versions.
    """
    return facts.unconfirmed is Unconfirmed.LIBRARIES or facts.replay is Replay.LACKS_LIBRARIES


def _awaits_no_voter(facts: Facts) -> bool:
    return facts.are_all_up or facts.has_waited


def may_replay(facts: Facts) -> bool:
    """Return whether this server may still get the right state, by replaying its log with the archived old code."""
    if facts.replay in (Replay.LACKS_LIBRARIES, Replay.OTHER_RESULTS):
        has_better = any(each.may_replay or each.is_confirmed for each in facts.voters.values())
        return _awaits_no_voter(facts) and not has_better
    return facts.replay is not Replay.NO


def is_replay_expected(facts: Facts) -> bool:
    """
    Return whether any voter may still recompute the right state with the archived old code. The cluster then waits.
    """
    is_possible = may_replay(facts) or facts.replay is Replay.OTHER_RESULTS
    return is_possible or any(each.may_replay for each in facts.voters.values())


def is_replay_due(facts: Facts) -> bool:
    """
    Return whether to replay the log with the archived old code now, because no running voter has the right state.

    Each voter runs its own replay, so that none waits for the transfer of a snapshot.
    """
    if facts.replay is Replay.RUNNING or not may_replay(facts) or not facts.knows_voters or facts.is_leaving:
        return False
    return (
        (not _has_verified_replica(facts) or is_disputed(facts))
        and override_reason(facts) is None
        and facts.membership.is_voter(facts.server_id)
    )


def _has_verified_replica(facts: Facts) -> bool:
    return any(each.is_confirmed and not each.lacks_room for each in facts.voters.values())


def settles_for_equal(facts: Facts) -> bool:
    """
    Return whether to trust a state that is `==` to a verified replica's, although its dicts may have another order.

    This is the last resort, when no verified replica and no replay can give the exact state.
    """
    if not facts.unconfirmed or not facts.knows_voters or facts.is_paused or _has_verified_replica(facts):
        return False
    has_child = facts.replay in (Replay.POSSIBLE, Replay.RUNNING) or any(
        each.may_replay for each in facts.voters.values()
    )
    return not has_child and facts.membership.is_voter(facts.server_id)


def is_verified_by_peer(facts: Facts, index: int, checkpoint_index: int) -> bool | None:
    """
    Return whether a peer has verified its state at entry `index` against the original results. None: not yet known.

    A server whose replay went wrong takes a peer's state, and warns the operator if this returns False. The peer may
    have made the same mistake unnoticed: after all servers crash, only the leader may have checksums of the last
    results.

    :param checkpoint_index: unless 0, the peer must also have reproduced this server's stored result checksums up to
        this entry. A peer with a different environment may never have had the results that this server's clients got.
    """
    verified_replicas = [each for each in facts.others.values() if each.is_confirmed]
    if facts.unconfirmed or not facts.knows_voters or not verified_replicas:
        return None
    ranges = [each.unproven for each in verified_replicas if checkpoint_index in (0, each.agrees.get(facts.server_id))]
    return any(not first < index <= last for first, last in ranges)


# -- whose code


def wants_protection(plugin: object, machine: IStateMachine) -> bool | None:
    """Return whether deployments of this plugin's code are to be protected. None: only in a new cluster."""
    # An older plugin may have an attribute of this name for another purpose.
    if isinstance(protected := getattr(plugin, "protected", None), bool):
        return protected
    if IComparedMachine.providedBy(machine):
        return True
    return False if IVersionedMachine.providedBy(machine) else None


def is_active(active: Activate | None, status: DeploymentStatus) -> bool:
    """Return whether the sender of `status` runs the source and libraries that the log prescribes in `active`."""
    return active is not None and active.names(status.code)


def is_alike(facts: Facts, status: DeploymentStatus) -> bool:
    """Return whether another server has this server's code."""
    return _counted(facts.active, status.code) == _counted(facts.active, facts.code)


def _counted(active: Activate | None, code: CodeId) -> CodeId:
    """Return a key for grouping servers by their code. Without active code, only the fingerprint counts."""
    return CodeId(code.fingerprint) if active is None else active.counted(code)


def _without_files(codes: Mapping[str, CodeId]) -> dict[str, CodeId]:
    return {name: CodeId(code.fingerprint, code.libraries) for name, code in codes.items()}


def majority(facts: Facts) -> list[str]:
    """
    Return a quorum of voters with identical code, which the cluster needs to adopt that code; else empty.

    As the last resort of a plugin without digests, any quorum will do. The leader's code then becomes active.
    """
    codes = {name: _counted(facts.active, each.code) for name, each in facts.staying.items()}
    if not facts.is_leaving:
        codes[facts.server_id] = _counted(facts.active, facts.code)
    if found := _quorum_among(facts.membership, codes):
        return found
    if not facts.has_inactive_code or any(is_active(facts.active, each) for each in facts.staying.values()):
        return []
    # No voter has the active code, and no majority has the same. The files that differ may belong to the hosts.
    found = _quorum_among(facts.membership, _without_files(codes))
    if found or not (_awaits_no_voter(facts) or lacks_evidence(facts.active)):
        return found
    # An unattended update may have given each host other libraries.
    found = _quorum_among(facts.membership, {name: code.fingerprint for name, code in codes.items()})
    return found if found or not lacks_evidence(facts.active) else _quorum_among(facts.membership, dict.fromkeys(codes))


def is_in_minority(facts: Facts) -> bool:
    """Return whether the running voters with this server's fingerprint are no quorum."""
    alike = [name for name, each in facts.voters.items() if each.code.fingerprint == facts.code.fingerprint]
    return not is_quorum(facts.membership, [facts.server_id, *alike])


def has_majority(facts: Facts) -> bool:
    """Return whether a quorum of the voters has this server's code, so that the cluster may adopt that code."""
    return facts.server_id in majority(facts)


def _quorum_among(membership: Membership, codes: Mapping[str, object]) -> list[str]:
    groups = ([name for name in sorted(codes) if codes[name] == code] for code in codes.values())
    return next((group for group in groups if is_quorum(membership, group)), [])


# -- the leader


class Step(Enum):
    """What the leader does next to advance a deployment."""

    NOTHING = auto()
    PROTECT = auto()
    """Record the serving code as active: for the first time, or again because more or less of it counts now."""
    RECORD_NO_CODE = auto()
    """Append `NoActiveCode`: the plugin has opted out, or the cluster is new and can't be protected yet."""
    ACTIVATE = auto()
    """Activate its code for the entries that follow."""
    CLAIM = auto()
    """Activate its code also for the entries that have left its state unconfirmed."""
    GO_ON = auto()
    """Count its state as confirmed, and warn that the past may have changed."""
    ADD_VERSIONS = auto()
    """Append the entry with the versions. An earlier leader has activated the code, but that second entry was lost."""
    SHARE_STATE = auto()
    """Send its snapshot to each unconfirmed server, so that one with the majority's code can lead."""


def next_step(facts: Facts) -> Step:
    """Return what the leader must do next to advance a deployment. For any other server, that is `NOTHING`."""
    if facts.leader_id != facts.server_id or not facts.is_current:
        return Step.NOTHING
    stage = stage_of(facts)
    if stage is Stage.SERVING:
        return _step_while_serving(facts)
    if facts.is_leaving or facts.is_quarantined or facts.is_paused:
        return Step.NOTHING
    if stage is Stage.SWITCHING:
        return Step.ADD_VERSIONS
    if stage is Stage.OVERRIDDEN and facts.knows_voters:
        is_same = facts.unconfirmed is Unconfirmed.DIGEST or override_reason(facts) is OverrideReason.SAME_SOURCE
        return Step.GO_ON if is_same else Step.CLAIM
    if stage is Stage.STANDBY and facts.has_migrated:
        return Step.ACTIVATE
    if stage is not Stage.STANDBY or not facts.knows_voters or is_served(facts):
        return Step.NOTHING
    return Step.ACTIVATE if has_majority(facts) else Step.SHARE_STATE


def _step_while_serving(facts: Facts) -> Step:
    if facts.opts_out:
        # Finish the deployment first. Afterwards, nothing would repair the state of a standby.
        all_serve = all(each.serves and is_active(facts.active, each) for each in facts.others.values())
        is_due = facts.active is not None and facts.knows_members and all_serve
    elif _may_protect(facts):
        return Step.PROTECT
    else:
        is_due = facts.is_unmarked
    return Step.RECORD_NO_CODE if is_due and facts.level >= 7 else Step.NOTHING


def _may_protect(facts: Facts) -> bool:
    if facts.active is None and not facts.has_digests and not (facts.level >= 7 and facts.knows_members):
        # A member sends its status only if its plugin wants the protection.
        return False
    if facts.active is None:
        # Wait until all servers have the same code. If each had its own, only one of them could ever serve.
        return facts.level >= 4 and not facts.unheard and all(is_alike(facts, each) for each in facts.others.values())
    if facts.active.versions is None:
        return facts.level >= 5 and has_majority(facts)
    if not facts.active.counts_libraries and records_libraries(facts):
        return True
    if facts.active.stated_level != level_to_record(facts):
        return True
    return hashes_to_record(facts) != (facts.active.dependencies, facts.active.builds)


def level_to_record(facts: Facts) -> int | None:
    """
    Return the txraft release that all members support (7 for 0.7), to record in the next `Activate` entry; None
    before 0.7. A value that the log already has is kept.
    """
    if facts.active is not None and facts.active.stated_level is not None:
        return facts.active.stated_level
    return 7 if _may_leave_0_6(facts) and hashes_to_record(facts)[0] is not None else None


def _may_leave_0_6(facts: Facts) -> bool:
    """Return whether `next_dependencies` may count. They may cover more files, so members show theirs first."""
    others = facts.others.values()
    is_same = facts.code.next_dependencies is None and all(each.code.next_dependencies is None for each in others)
    is_settled = facts.is_trusted and facts.knows_members and all(is_active(facts.active, each) for each in others)
    return facts.level >= 7 and (is_same or is_settled)


def records_libraries(facts: Facts) -> bool:
    """
    Return whether the leader includes the libraries' versions when it next records the cluster's code in the log.

    That begins once all members have the same versions. From then on, updating a library counts as a code change.
    """
    if facts.active is not None and facts.active.counts_libraries:
        return True
    others = [facts.others.get(each) for each in facts.membership.members if each != facts.server_id]
    own = facts.code.fingerprint, facts.code.libraries
    return facts.level >= 5 and all(each and (each.code.fingerprint, each.code.libraries) == own for each in others)


def hashes_to_record(facts: Facts) -> tuple[Hashes | None, Hashes | None]:
    """
    Return the hashes that the leader logs as part of the cluster's code: (dependency files, Python and libraries).

    A server whose hashes differ from these stops answering clients. But some files, such as local configuration, differ
    on each host. So a file is recorded only once all members have the same hash. A file is marked as ignored if it
    differs between the servers that must answer clients. None: files don't count yet.
    """
    dependencies, builds = (facts.active.dependencies, facts.active.builds) if facts.active else (None, None)
    # At a switch, the majority is to serve. Otherwise, a server that differs is part of a rollout.
    chosen = majority(facts) if facts.has_inactive_code else ()
    codes = [
        each.code
        for name, each in facts.others.items()
        if each.code.fingerprint == facts.code.fingerprint
        if name in chosen or is_alike(facts, each) or (each.has_host_files and not facts.has_inactive_code)
    ]
    are_all = len(codes) == len({*facts.membership.members} - {facts.server_id})
    if dependencies is None and not (are_all and facts.level >= 6 and all(each.builds for each in codes)):
        return None, None
    is_next = facts.active is not None and facts.active.is_of_0_6 and _may_leave_0_6(facts)

    def files_of(code: CodeId) -> Hashes:
        return code.next_dependencies if is_next and code.next_dependencies is not None else code.dependencies

    return (
        _common(files_of(facts.code), [*map(files_of, codes)], {} if are_all else dependencies),
        _common(facts.code.builds, [each.builds for each in codes], {} if are_all else builds),
    )


def _common(own: Hashes, others: list[Hashes], before: Hashes | None) -> Hashes:
    odd = [name for each in others for name in differing_names(own, each)] + uncounted(before)
    return own | dict.fromkeys(sorted(odd), UNCOUNTED)


HOST_FILES_S = 600.0
"""A file that still differs after this time is no part of a rollout."""


def differs_only_in_files(facts: Facts) -> bool:
    """
    Return whether this server's code differs from the active code only in files that may belong to its host.

    These are dependencies, such as a data file, and the builds of Python and of the libraries.
    """
    active = facts.active
    if active is None or not facts.has_inactive_code:
        return False
    return active.fingerprint == facts.code.fingerprint and active.has_library_versions(facts.code)


def has_host_files(facts: Facts, equal_s: float) -> bool:
    """
    Return whether the files in which this server differs from the cluster seem host-specific, and not a rollout.

    The leader then marks these files as ignored, so that this server can answer clients.

    :param equal_s: for how many seconds it has computed the same state as its peers despite these files. A file that
        affects the state must never be ignored, or clients would get different results here.
    """
    is_compared = facts.is_current and facts.can_compare and equal_s >= HOST_FILES_S
    return is_compared and differs_only_in_files(facts) and is_served(facts)


class Help(NamedTuple):
    """
    What the leader does for followers whose state may be wrong, since they run changed code.

    :ivar snapshots: the followers to send a snapshot to, each with the log index that the snapshot must include.
    :ivar checks: whether to compare the replicas' states soon.
    :ivar rebuilds: the followers on txraft 0.4, which accept such a snapshot only after a `Rebuild` entry orders it.
    """

    snapshots: dict[str, int]
    checks: bool
    rebuilds: list[str]


def help_of(facts: Facts, changed_index: int) -> Help:
    """
    Return which snapshots and comparisons this leader must provide, to repair or verify followers with changed code.

    `changed_index` is the last entry that has changed the leader's state.
    """
    is_sharing, is_serving = next_step(facts) is Step.SHARE_STATE, facts.is_trusted
    others = facts.others if facts.leader_id == facts.server_id and (is_sharing or is_serving) else {}
    needy = {name: each for name, each in others.items() if is_sharing or each.wants == SNAPSHOT}
    # At a hand-over, the snapshot must have the last command.
    least_index = changed_index if facts.is_handing_over else 0
    return Help(
        {name: max(each.wanted_index, least_index) for name, each in needy.items() if each.wanted_index},
        is_serving and any(each.wants == CHECK for each in others.values()),
        [name for name, each in needy.items() if is_serving and each.is_of_0_4],
    )


# -- a server that stops or is removed


class Leaving(Enum):
    """When a server that is asked to stop may give up the leadership."""

    NOW = auto()
    SOON = auto()
    """After a moment. Another server with the active code may be about to stop, too, and one must hand over."""
    NOT_YET = auto()
    """It has to hand over, but an election has come between. The others will let it lead again."""
    HAND_OVER = auto()
    """When another voter has a confirmed state, since this is the last one with the active code."""


def leaving_of(facts: Facts) -> Leaving:
    """Return when this stopping server may exit. The last server with the old code must first pass its state on."""
    if all(is_alike(facts, each) for each in facts.staying.values()) or not facts.is_trusted:
        return Leaving.NOW
    if facts.leader_id == facts.server_id:
        return Leaving.SOON if is_served(facts) else Leaving.HAND_OVER
    can_lead = facts.membership.is_voter(facts.server_id) and is_quorum(
        facts.membership, [facts.server_id, *facts.staying]
    )
    return Leaving.NOT_YET if can_lead and not _has_verified_replica(facts) else Leaving.SOON


def has_successor(facts: Facts, caught_up: Collection[str], snapshot_index: int = 0) -> bool:
    """
    Return whether the last server with the old code may stop: a voter in `caught_up` has the same state by now.

    :param snapshot_index: an entry that this voter's snapshot must include. Its status may be older than that entry.
    """
    confirmed = [each for name, each in facts.staying.items() if each.is_confirmed and name in caught_up]
    return any(each.served_index >= snapshot_index for each in confirmed)


def is_hand_over_impossible(facts: Facts) -> bool:
    """
    Return whether the stopping leader can't pass its state on to any voter, so that waiting is useless.

    That happens if all remaining voters have diverged and run txraft 0.4, which accepts no snapshot in that case.
    """
    return all(each.differs and each.is_of_0_4 for each in facts.staying.values())


def last_with_active_code(facts: Facts, ending: Collection[str]) -> list[str]:
    """
    Return the voters that still run the old code in a rollout, if a membership change removes them all; else empty.

    The leader refuses such a change. `ending` has the servers that would lose their vote.
    """
    names = [facts.server_id] * facts.is_trusted + serving(facts.voters.items())
    is_deploying = not all(is_alike(facts, each) for each in facts.voters.values())
    return names if facts.active and is_deploying and all(name in ending for name in names) else []


# -- an unconfirmed follower


def is_served(facts: Facts) -> bool:
    """Return whether another voter answers clients with the active code, and is neither stopping nor out of space."""
    # Check the code, too. A server that has just started claims to serve, until its snapshot or its log tells it which
    # code is active.
    able = (each for each in facts.staying.values() if each.serves and not each.lacks_room)
    return any(facts.active is None or is_active(facts.active, each) for each in able)


def request_of(facts: Facts, last: Result, was_compared: bool, needs_snapshot: bool) -> str:
    """
    Return what a follower whose state may be wrong asks of the leader.

    That is `CHECK` to compare hashes of the states, `SNAPSHOT` to replace the follower's state, or "" for nothing.

    :param last: the result of the follower's last comparison.
    :param was_compared: whether the follower has passed a comparison since it caught up.
    :param needs_snapshot: whether the follower needs a right state soon, for example to compact its log.
    """
    if not facts.unconfirmed or facts.replay is Replay.RUNNING or is_disputed(facts):
        return ""
    if facts.is_log_full:
        # It couldn't store a check. If the majority's logs are full, none would even be committed.
        return SNAPSHOT
    if facts.is_paused:
        return ""
    leader = facts.others.get(facts.leader_id or "")
    is_switch_near = leader is not None and leader.is_leaving and not is_served(facts)
    is_urgent = not facts.has_inactive_code or needs_snapshot or is_switch_near
    if last is Result.DIFFERS or not facts.can_compare:
        return SNAPSHOT if is_urgent else ""
    if is_urgent and last in (Result.INCOMPARABLE, Result.FAILED):
        return SNAPSHOT
    return CHECK if is_urgent or not was_compared else ""


def takes_snapshot(facts: Facts, request: str) -> bool:
    """
    Return whether to replace this server's possibly wrong state by the leader's snapshot.

    The server does so if it has asked for a snapshot, or if no server can answer clients.
    """
    is_stuck = facts.is_current and facts.replay is not Replay.RUNNING and not is_served(facts)
    return bool(facts.unconfirmed) and (request == SNAPSHOT or is_stuck) and not is_disputed(facts)


# -- operators


def failures_survived(membership: Membership, active: Activate, up: Mapping[str, DeploymentStatus], most: int) -> int:
    """
    Return how many voters may fail during a rollout, up to `most`, so that the rest can still answer clients.

    :param up: the statuses of the running voters. At least one of them must be answering clients now.
    """
    for count in range(1, most + 1):
        for failed in combinations(sorted(up), count):
            if not _can_serve(membership, active, {name: up[name] for name in up if name not in failed}):
                return count - 1
    return most


def _can_serve(membership: Membership, active: Activate, up: Mapping[str, DeploymentStatus]) -> bool:
    if any(each.serves for each in up.values()):
        return True
    codes = _without_files({name: active.counted(each.code) for name, each in up.items()})
    has_code = any(is_active(active, each) for each in up.values()) or _quorum_among(membership, codes)
    return bool(has_code) and any(each.has_copy for each in up.values())


def serving(statuses: Iterable[tuple[str, DeploymentStatus]]) -> list[str]:
    """Return the ids of the servers that answer clients, sorted."""
    return sorted(name for name, each in statuses if each.serves)
