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

**If no state can be confirmed**, `OverrideReason` has the cases in which the cluster goes on. Otherwise it waits for an
operator. It also waits while no code has a majority.

Each server sends its deployment status, a `DeploymentStatus`, to the others. Leaders use these messages for their
decisions. The effect of an entry never depends on them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from enum import Enum, IntEnum, auto
from itertools import combinations
from typing import NamedTuple, Protocol

from msgspec import UNSET, Struct, UnsetType

from txraft.core.membership import Membership
from txraft.core.quorum import is_quorum
from txraft.deploy.replicas.confirmation import Result
from txraft.sessions.comparisons import UNCOUNTED, Activate, differing_names
from txraft.util.extra_records import ExtraRecords

PREFIX = b"\xc1"
"""How the payload of a `Report` begins if it is a `DeploymentStatus`."""

CHECK, SNAPSHOT = "check", "snapshot"


class Unconfirmed(IntEnum):
    """Why a server's state may differ from what the active code computes. Of several causes, the highest counts."""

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
    What a server tells the others about its code and its state, so that the leader can decide on a switch.

    Release 0.4 sends only the fields without a default. In the list below, "it" is the sender.

    :ivar serves: it has the active code and a confirmed state.
    :ivar is_confirmed: its state is confirmed, and it isn't quarantined.
    :ivar served_index: the last entry whose effect a client of this server may have seen, or that is in one of its
        snapshots. 0 while it serves.
    :ivar wants: what it needs from the leader to be confirmed: `CHECK`, `SNAPSHOT`, or nothing.
    :ivar differs: its changed code has given another state than the active code.
    :ivar libraries: see `Code`. None: it runs release 0.4.
    :ivar wanted_index: a snapshot that includes this entry would confirm it. 0: it needs none now.
    :ivar has_copy: a child could replay its log with the active code, and with the active libraries.
    :ivar may_replay: it has a child that may yet confirm its state, or is about to start one.
    :ivar lacks_room: its log has no space for commands. So no leader chooses it as a successor, and none waits for it.
    :ivar further: the hashes of its code's dependencies. See `Code`, also for `builds`.
    :ivar unproven: it has caught up with the entries above the first index and up to the second one, but had no
        checksums to verify their results.
    :ivar agrees: by server id, the index of that server's `Checkpoints`, if it has computed the same results.
    :ivar has_host_files: the files and builds in which it differs seem to belong to its host. See `has_host_files`.
    """

    fingerprint: str
    serves: bool
    is_confirmed: bool
    is_leaving: bool
    served_index: int
    wants: str
    differs: bool
    libraries: dict[str, str] | None = None
    wanted_index: int = 0
    has_copy: bool = False
    may_replay: bool = False
    lacks_room: bool = False
    further: dict[str, str] = {}
    builds: dict[str, str] = {}
    unproven: tuple[int, int] = (0, 0)
    agrees: dict[str, int] = {}
    has_host_files: bool = False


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


class Facts(Struct, frozen=True, kw_only=True):
    """
    The input of all rules in this module: a view of one server's code and state, and of what its peers have reported.

    In the list below, "it" is that server. `TrackedState` explains `has_inactive_code` and the four fields after it.

    :ivar membership_index: the entry of the last change of the members.
    :ivar is_current: it has applied an entry of its leader's term, and so all entries of earlier leaders.
    :ivar others: the statuses of the other members that are up.
    :ivar unheard: the members that are up, but have sent no status. A follower only knows that of its leader.
    :ivar active: the active code; None if there is none yet.
    :ivar level: the highest of the levels 4 to 7 that all members have; else 0. Only a leader needs it.
    :ivar served_index: see `DeploymentStatus`.
    :ivar has_migrated: a migration has just replaced its code. A migration does so on all servers at the same entry.
    :ivar is_paused: it applies nothing, since its state is being compared or saved.
    :ivar is_log_full: as a follower, it stores no entries until it has a newer snapshot.
    :ivar is_handing_over: it is stopping, and is the last voter with the active code.
    :ivar may_accept: `accept_changed_code` names its code, and no command has come since its start.
    :ivar has_waited: it has had a leader for `wait_s`, and no voter has served meanwhile.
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
    fingerprint: str
    libraries: dict[str, str] = {}
    further: dict[str, str] = {}
    builds: dict[str, str] = {}
    has_inactive_code: bool = False
    unconfirmed: Unconfirmed = Unconfirmed.NONE
    unconfirmed_index: int = 0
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
    has_waited: bool = False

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
        """Whether this server knows enough to decide: it has caught up, and has heard from the voters that are up."""
        return self.is_current and not any(map(self.membership.is_voter, self.unheard))

    @property
    def are_all_up(self) -> bool:
        """Whether each voter is up."""
        return all(each in self.others or each == self.server_id for half in self.membership.halves for each in half)


# -- whether a state is confirmed


class ServerCode(Protocol):
    """The hashes and versions that identify the code on one server. `Code` explains them."""

    @property
    def fingerprint(self) -> str: ...

    @property
    def further(self) -> dict[str, str]: ...

    @property
    def libraries(self) -> dict[str, str] | None: ...

    @property
    def builds(self) -> dict[str, str]: ...


def difference_from(active: Activate | None, own: ServerCode, ignored: Collection[Unconfirmed] = ()) -> Unconfirmed:
    """
    Return how a server's code differs from the cluster's active code: in source, dependencies, libraries, or `NONE`.

    Of several differences, the first in that list counts. Whatever such code computes is unconfirmed, with this cause.
    """
    if active is None:
        return Unconfirmed.NONE
    is_same = {
        Unconfirmed.SOURCE: active.fingerprint == own.fingerprint,
        Unconfirmed.FILES: not differing_names(active.further, own.further),
        Unconfirmed.LIBRARIES: active.has_libraries(own.libraries, own.builds),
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


def covers(activation: Activate, index: int) -> bool:
    """
    Return whether an `Activate` entry says which code must apply the entry at `index`.

    An activation can be retroactive: the one at entry 60 may name the code for all entries from 50 on.
    """
    return index >= activation.first_index


def unconfirmed_by(
    activation: Activate, index: int, is_first: bool, difference: Unconfirmed, origin: int, changed_index: int
) -> UnconfirmedRange:
    """
    Return the entries that turn out to have been applied by the wrong code, after a retroactive `Activate` entry.

    For example, entry 60 activates new code from entry 50 on, but this server has applied entry 55 with the old code.

    :param is_first: whether no code was active before.
    :param difference: how this server's code differs from the activated code.
    :param origin: see `State`, like `changed_index`.
    """
    found = UnconfirmedRange()
    if not is_first and covers(activation, origin):
        # The old code has applied the entries that are in the snapshot.
        found = found.including(index, Unconfirmed.SOURCE)
    if difference and covers(activation, changed_index):
        found = found.including(max(activation.first_index, origin + 1), difference)
    return found


def may_lack_writes(active: Activate | None, has_inactive_code: bool, lacked_fields: bool) -> bool:
    """
    Return whether a restored snapshot can't be trusted, since an older class has written it without the newer fields.

    Under release 0.4, new code could fill new fields before a server with the old class wrote the snapshot.

    :param lacked_fields: whether the snapshot lacks fields that this server's class has.
    """
    return active is not None and not active.versions and not has_inactive_code and lacked_fields


def collects_writes(active: Activate | None) -> bool:
    """
    Return whether new code that isn't active yet buffers its writes to attributes that the old class lacks.

    The switch to the new code then keeps or drops them. Clusters do so from release 0.6 on.
    """
    return active is not None and active.further is not UNSET


def extra_records_under(active: Activate | None) -> ExtraRecords:
    """Return how the entries after this activation treat `log.info`: as the oldest release among the members did."""
    if active is None or active.level is not UNSET:
        return ExtraRecords.GUARDED
    return ExtraRecords.OFF if active.further is UNSET else ExtraRecords.RAISING


# -- what a server may do


class Stage(Enum):
    """Where one server is in a deployment."""

    SERVING = auto()
    """It has the active code and a confirmed state. Without a deployment, each server is here."""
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
    :ivar append: as the leader, append commands and checks.
    :ivar count_time: as the leader, let elapsed time pass, so that timers fire.
    :ivar lead: be a successor, and stay the leader.
    """

    serve: bool
    append: bool
    count_time: bool
    lead: bool


MAY = {
    Stage.SERVING: May(serve=True, append=True, count_time=True, lead=True),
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
    return Stage.HANDING_OVER if facts.is_handing_over else Stage.SERVING


# -- if no state is confirmed

LIBRARY_WAIT_S = 300.0
"""How long the cluster waits for a voter that is down, since that one may still have the active libraries."""

RESULTS_WAIT_S = 15.0
"""The same if a child gives other results. It is short, since a result may differ harmlessly, such as a time."""


def wait_s(replay: Replay) -> float:
    """
    Return how many seconds to wait for a voter that is down, and may have the right state.

    After that, the cluster accepts a state that it couldn't verify, and warns.
    """
    return RESULTS_WAIT_S if replay is Replay.OTHER_RESULTS else LIBRARY_WAIT_S


class OverrideReason(Enum):
    """
    Why the cluster may go on with a state that it couldn't verify after a change of code, instead of staying down.

    Only `UNSERVED` is sure to keep all acknowledged results.
    """

    UNSERVED = auto()
    """All members have stopped cleanly, and the unconfirmed entries came later. No client has seen their effect."""
    SAME_SOURCE = auto()
    """The fingerprint is unchanged. But libraries or dependencies differ, or a replay does. Health then warns."""
    ACCEPTED = auto()
    """All else has failed, and the operator has set `accept_changed_code`."""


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
    if facts.unconfirmed < Unconfirmed.SOURCE and (not lacks_libraries(facts) or _awaits_no_voter(facts)):
        return OverrideReason.SAME_SOURCE
    return OverrideReason.ACCEPTED if may_activate and facts.may_accept else None


def keeps_writes(facts: Facts) -> bool:
    """
    Return whether the new code's writes to its new attributes must survive the switch that this leader makes.

    A standby usually drops such writes, since the old code has answered those calls. But calls that were left
    unanswered at a clean stop get their results from the new code, so their writes count.
    """
    has_collected = facts.has_new_versions and collects_writes(facts.active)
    return has_collected and override_reason(facts) is OverrideReason.UNSERVED


def _is_unserved(facts: Facts) -> bool:
    """Return whether the entries that changed code has applied here are all newer than any result that a client saw."""
    if facts.unconfirmed is Unconfirmed.DIGEST:
        # The difference was seen at `unconfirmed_index`, but has begun earlier.
        return False
    if any(each not in facts.others for each in facts.membership.members if each != facts.server_id):
        return False
    # A removed server may have served until its removal.
    served = [facts.served_index, facts.membership_index]
    served += [facts.last_index if each.serves else each.served_index for each in facts.others.values()]
    return facts.unconfirmed_index > max(served)


def lacks_libraries(facts: Facts) -> bool:
    """
    Return whether this server can't repeat earlier results for sure, because libraries were updated since.

    The cluster then waits for a while, since a voter that is down may still have the old versions.
    """
    if facts.unconfirmed is Unconfirmed.FILES and facts.active is not None:
        return not facts.active.has_libraries(facts.libraries, facts.builds)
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
        not _has_verified_replica(facts)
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
    Return whether another server has verified the cluster's state at this entry. None: it is too early to tell.

    A server whose replay has differed takes another server's state, and asks this to decide whether to warn. When all
    servers crash, only the leader may have checksums of the last results. The others then count as confirmed, although
    their replay may be as wrong as the leader's.

    :param checkpoint_index: the peer must also have computed this server's stored checksums up to this entry; 0: none.
        If the others have had another environment all along, they never had the results that this server gave its
        clients.
    """
    verified_replicas = [each for each in facts.others.values() if each.is_confirmed]
    if facts.unconfirmed or not facts.knows_voters or not verified_replicas:
        return None
    ranges = [each.unproven for each in verified_replicas if checkpoint_index in (0, each.agrees.get(facts.server_id))]
    return any(not first < index <= last for first, last in ranges)


# -- whose code


def is_active(active: Activate | None, status: DeploymentStatus) -> bool:
    """Return whether a server has the active code."""
    return (
        active is not None
        and active.has_source(status.fingerprint, status.further)
        and active.has_libraries(status.libraries, status.builds)
    )


def is_alike(facts: Facts, status: DeploymentStatus) -> bool:
    """Return whether another server has this server's code."""
    return _code_of(facts.active, status) == _code_of(facts.active, facts)


def _counts_libraries(facts: Facts) -> bool:
    return facts.active is not None and facts.active.libraries is not UNSET


def _code_of(active: Activate | None, server: ServerCode) -> tuple[object, ...]:
    """
    Return a key that is equal for servers with the same code. It has only what the log records as part of the code.
    """
    if active is None:
        return (server.fingerprint,)
    libraries = None if active.libraries is UNSET else server.libraries
    return (
        server.fingerprint,
        libraries,
        _changes(active.further, server.further),
        _changes(active.builds, server.builds),
    )


def _changes(recorded: Hashes, found: dict[str, str]) -> dict[str, str | None]:
    return {name: found.get(name) for name in differing_names(recorded, found)}


def majority(facts: Facts) -> list[str]:
    """Return a quorum of voters that have the same code, which may therefore become active. Empty if there is none."""
    codes = {name: _code_of(facts.active, each) for name, each in facts.staying.items()}
    if not facts.is_leaving:
        codes[facts.server_id] = _code_of(facts.active, facts)
    if found := _quorum_among(facts.membership, codes):
        return found
    if not facts.has_inactive_code or any(is_active(facts.active, each) for each in facts.staying.values()):
        return []
    # No voter has the active code, and no majority has the same. The files that differ may belong to the hosts.
    found = _quorum_among(facts.membership, {name: code[:2] for name, code in codes.items()})
    if found or not _awaits_no_voter(facts):
        return found
    # An unattended update may have given each host other libraries.
    return _quorum_among(facts.membership, {name: code[0] for name, code in codes.items()})


def has_majority(facts: Facts) -> bool:
    """Return whether a quorum of the voters has this server's code, so that it may become active."""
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
        return Step.PROTECT if _may_protect(facts) else Step.NOTHING
    if facts.is_leaving or facts.is_quarantined or facts.is_paused:
        return Step.NOTHING
    if stage is Stage.SWITCHING:
        return Step.ADD_VERSIONS
    if stage is Stage.OVERRIDDEN and facts.knows_voters:
        return Step.GO_ON if override_reason(facts) is OverrideReason.SAME_SOURCE else Step.CLAIM
    if stage is Stage.STANDBY and facts.has_migrated:
        return Step.ACTIVATE
    if stage is not Stage.STANDBY or not facts.knows_voters or is_served(facts):
        return Step.NOTHING
    return Step.ACTIVATE if has_majority(facts) else Step.SHARE_STATE


def _may_protect(facts: Facts) -> bool:
    if facts.active is None:
        # Wait until all servers have the same code. If each had its own, only one of them could ever serve.
        return facts.level >= 4 and not facts.unheard and all(is_alike(facts, each) for each in facts.others.values())
    if facts.active.versions is UNSET:
        return facts.level >= 5 and has_majority(facts)
    if facts.active.libraries is UNSET and records_libraries(facts):
        return True
    if facts.active.level != level_to_record(facts):
        return True
    return hashes_to_record(facts) != (facts.active.further, facts.active.builds)


def level_to_record(facts: Facts) -> int | UnsetType:
    """Return the feature level for this leader's next `Activate` entry. A recorded level stays."""
    if facts.active is not None and facts.active.level is not UNSET:
        return facts.active.level
    return 7 if facts.level >= 7 and hashes_to_record(facts)[0] is not UNSET else UNSET


def records_libraries(facts: Facts) -> bool:
    """
    Return whether this leader's next `Activate` entry lists the versions of the libraries.

    From then on, an update of a library is a deployment. That begins when all members have the same versions.
    """
    if _counts_libraries(facts):
        return True
    others = [facts.others.get(each) for each in facts.membership.members if each != facts.server_id]
    own = facts.fingerprint, facts.libraries
    return facts.level >= 5 and all(each and (each.fingerprint, each.libraries) == own for each in others)


Hashes = dict[str, str] | UnsetType


def hashes_to_record(facts: Facts) -> tuple[Hashes, Hashes]:
    """
    Return the hashes of dependencies, and of Python and the libraries, for this leader's next `Activate` entry.

    A server with another hash than the recorded one goes on standby. But some files differ on each host, such as a
    local configuration. So a file is recorded only once all members have the same hash. It is marked as ignored if a
    server that has to serve has another one.
    """
    further, builds = (facts.active.further, facts.active.builds) if facts.active else (UNSET, UNSET)
    # At a switch, the majority is to serve. Otherwise, a server that differs is part of a rollout.
    chosen = majority(facts) if facts.has_inactive_code else ()
    servers = [
        each
        for name, each in facts.others.items()
        if each.fingerprint == facts.fingerprint
        if name in chosen or is_alike(facts, each) or (each.has_host_files and not facts.has_inactive_code)
    ]
    are_all = len(servers) == len({*facts.membership.members} - {facts.server_id})
    if further is UNSET and not (are_all and facts.level >= 6 and all(each.builds for each in servers)):
        return UNSET, UNSET
    return (
        _common(facts.further, [each.further for each in servers], {} if are_all else further),
        _common(facts.builds, [each.builds for each in servers], {} if are_all else builds),
    )


def _common(own: dict[str, str], others: list[dict[str, str]], before: Hashes) -> dict[str, str]:
    odd = [name for each in others for name in differing_names(own, each)] + uncounted(before)
    return own | dict.fromkeys(sorted(odd), UNCOUNTED)


def uncounted(recorded: Hashes) -> list[str]:
    """Return the files that the log marks as differing between hosts. A change of them isn't a deployment."""
    return [name for name, value in (recorded or {}).items() if value == UNCOUNTED]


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
    return active.fingerprint == facts.fingerprint and active.libraries in (UNSET, facts.libraries)


def has_host_files(facts: Facts, is_joining: bool, equal_s: float) -> bool:
    """
    Return whether the files in which this standby differs seem specific to its host, and not part of a rollout.

    The leader then marks these files as ignored, so that this server can serve.

    :param is_joining: it has started empty, and has never had the active code.
    :param equal_s: for how long it has been on standby without computing another state. A file that changes the state
        must go on counting, or this server would give its clients other results.
    """
    if not (differs_only_in_files(facts) and facts.is_current and is_served(facts)):
        return False
    # If another member has the same files, a new member is part of a rollout.
    is_alone = not any(is_alike(facts, each) for each in facts.others.values())
    return (is_joining and is_alone) or equal_s >= HOST_FILES_S


class Help(NamedTuple):
    """
    What the leader does for followers whose state may be wrong, since they run changed code.

    :ivar snapshots: it sends each of these servers a snapshot that includes the entry at that index.
    :ivar checks: it appends a check soon.
    :ivar rebuilds: it rebuilds these servers of release 0.4, which take a snapshot in no other way.
    """

    snapshots: dict[str, int]
    checks: bool
    rebuilds: list[str]


def help_of(facts: Facts, changed_index: int) -> Help:
    """
    Return which snapshots and digests this leader must provide, so that followers with changed code get a right state.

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
        [name for name, each in needy.items() if is_serving and each.libraries is None],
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
    """Return when this stopping server may leave. If only it has the old code, it must first pass its state on."""
    if all(is_alike(facts, each) for each in facts.staying.values()) or not facts.is_trusted:
        return Leaving.NOW
    if facts.leader_id == facts.server_id:
        return Leaving.SOON if is_served(facts) else Leaving.HAND_OVER
    can_lead = facts.membership.is_voter(facts.server_id) and is_quorum(
        facts.membership, [facts.server_id, *facts.staying]
    )
    return Leaving.NOT_YET if can_lead and not _has_verified_replica(facts) else Leaving.SOON


def has_successor(facts: Facts, caught_up: Collection[str]) -> bool:
    """Return whether the last server with the old code may stop: a voter in `caught_up` has the same state by now."""
    return any(each.is_confirmed and name in caught_up for name, each in facts.staying.items())


def is_hand_over_impossible(facts: Facts) -> bool:
    """
    Return whether the stopping leader can't pass its state on to any voter, so that waiting is useless.

    That is so if all of them run release 0.4 and have computed another state. They then accept no snapshot.
    """
    return all(each.differs and each.libraries is None for each in facts.staying.values())


def last_with_active_code(facts: Facts, ending: Collection[str]) -> list[str]:
    """
    Return the voters with the active code, if a change of the membership would take out all of them during a rollout.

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

    That is `CHECK` to compare digests, `SNAPSHOT` to replace the state, or "" for nothing.

    :param last: what the last check has said about its state.
    :param was_compared: whether a check has compared it since it has caught up.
    :param needs_snapshot: its log is due to be compacted, which only a confirmed server can do.
    """
    if not facts.unconfirmed or facts.replay is Replay.RUNNING:
        return ""
    if facts.is_log_full:
        # It couldn't store a check. If the majority's logs are full, none would even be committed.
        return SNAPSHOT
    if facts.is_paused:
        return ""
    leader = facts.others.get(facts.leader_id or "")
    is_switch_near = leader is not None and leader.is_leaving and not is_served(facts)
    is_urgent = not facts.has_inactive_code or needs_snapshot or is_switch_near
    if last is Result.DIFFERS:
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
    return bool(facts.unconfirmed) and (request == SNAPSHOT or is_stuck)


# -- operators


def failures_survived(membership: Membership, active: Activate, up: Mapping[str, DeploymentStatus], most: int) -> int:
    """
    Return how many of these voters may fail, up to `most`, without an outage that lasts until one of them is back.

    :param up: the statuses of the voters that are up. One of them serves.
    """
    for count in range(1, most + 1):
        for failed in combinations(sorted(up), count):
            if not _can_serve(membership, active, {name: up[name] for name in up if name not in failed}):
                return count - 1
    return most


def _can_serve(membership: Membership, active: Activate, up: Mapping[str, DeploymentStatus]) -> bool:
    if any(each.serves for each in up.values()):
        return True
    codes = {name: _code_of(active, each)[:2] for name, each in up.items()}
    has_code = any(is_active(active, each) for each in up.values()) or _quorum_among(membership, codes)
    return bool(has_code) and any(each.has_copy for each in up.values())


def serving(statuses: Iterable[tuple[str, DeploymentStatus]]) -> list[str]:
    """Return the ids of the servers that answer clients, sorted."""
    return sorted(name for name, each in statuses if each.serves)
