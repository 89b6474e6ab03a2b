"""
Determines how this server's code differs from the active code, and which entries are unconfirmed as a result.

These rules run while entries are being applied, including in a child process. So they use neither `Facts` nor any
information from peers.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from txraft.core.levels import Feature
from txraft.deploy.rules.facts import Unconfirmed
from txraft.interfaces import IComparedMachine, IStateMachine, IVersionedMachine
from txraft.sessions.active_code import Activate, CodeId
from txraft.user_code.fingerprint import Code
from txraft.util.extra_records import ExtraRecords

UNKNOWN_CODE = "0" * 12
"""The placeholder fingerprint of a state machine whose source isn't available."""


def wants_protection(plugin: object, machine: IStateMachine) -> bool | None:
    """
    Return whether to protect this plugin against changed code that replays old entries with different results.

    None: the plugin doesn't specify it, so it is protected only in a new cluster. A cluster counts as new if an entry
    about its code precedes its first command in the log.
    """
    # An older plugin may have an attribute of this name for another purpose.
    if isinstance(protected := getattr(plugin, "protected", None), bool):
        return protected
    if IComparedMachine.providedBy(machine):
        return True
    return False if IVersionedMachine.providedBy(machine) else None


def id_of(code: Code | None, active: Activate | None) -> CodeId:
    """
    Return the hashes that identify this server's code, to compare it with the cluster's active code.

    Different txraft releases hash code differently. This uses the same scheme as `active`, or the newest scheme if
    `active` is None.
    """
    if code is None:
        return CodeId(UNKNOWN_CODE, {})
    code = code if active is None else code.as_named(active.fingerprint)
    if active is not None and active.is_of_0_6 and (old := code.dependencies_of_0_6) != code.dependencies:
        return CodeId(code.fingerprint, code.libraries, old, code.builds, code.dependencies, code.keys)
    return CodeId(code.fingerprint, code.libraries, code.dependencies, code.builds, keys=code.keys)


def difference_from(active: Activate | None, own: CodeId, ignored: Collection[Unconfirmed] = ()) -> Unconfirmed:
    """
    Return how a server's code differs from the cluster's active code: in its source, dependencies or libraries.

    If several of these differ, the first is returned, and if none does, `NONE`. The kinds of difference in `ignored`
    are skipped.
    """
    if active is None:
        return Unconfirmed.NONE
    is_same = {
        Unconfirmed.SOURCE: active.fingerprint == own.fingerprint,
        Unconfirmed.FILES: active.has_dependencies(own),
        Unconfirmed.LIBRARIES: active.has_libraries(own),
    }
    return next((way for way in is_same if not is_same[way] and way not in ignored), Unconfirmed.NONE)


# -- unconfirmed entries


class UnconfirmedRange(NamedTuple):
    """
    The entries that may have been applied wrongly: all from `first_index` on. The default value is the empty range.
    """

    cause: Unconfirmed = Unconfirmed.NONE
    first_index: int = 0

    def including(self, index: int, cause: Unconfirmed) -> UnconfirmedRange:
        """Return this range widened to include `index`, with the more serious of its current cause and `cause`."""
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
        # The activation also covers entries in the restored snapshot, which the old code applied.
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


# -- behaviour that depends on what the active code's entry records


def lacks_evidence(active: Activate | None) -> bool:
    """
    Return whether replays can't be verified, because the active code is a plugin without digests or result checksums.
    """
    return active is not None and active.lacks_digests


def collects_writes(active: Activate | None) -> bool:
    """
    Return whether, during a rollout, the new code buffers its writes to attributes that the old class doesn't have.

    The writes are kept or dropped when the new code becomes active. Entries that a release before 0.6 has activated
    replay without buffering.
    """
    return active is not None and active.level >= Feature.COLLECTED_WRITES


def extra_records_under(active: Activate | None) -> ExtraRecords:
    """
    Return how to handle a command's `logging` calls below the enabled log level.

    Such a call can raise an exception, and thereby change the command's result. So all members must behave like the
    oldest txraft release among them, which `active` records.
    """
    # Without active code, the log doesn't record which txraft release applied an entry.
    if active is None or active.level >= Feature.GUARDED_LOG_RECORDS:
        return ExtraRecords.GUARDED
    return ExtraRecords.OFF if active.level < Feature.EXTRA_LOG_RECORDS else ExtraRecords.RAISING
