"""
Determines which servers run which code: the active code, this server's code, or the code of a majority.

Two questions are answered only in this module, so that all callers agree. Is any server answering clients? The rules
use `is_served` for that, and the messages for operators use `is_served_or_switching`. Can any code get a majority? Both
use `lacks_majority`, as does the plugin relay. `failures_survived` is a separate, conservative estimate of how many
further failures the cluster would tolerate.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import combinations

from msgspec.structs import replace

from txraft.core.membership import Membership
from txraft.core.quorum import is_quorum
from txraft.deploy.rules.facts import Facts
from txraft.deploy.rules.own_code import lacks_evidence
from txraft.deploy.rules.peer_status import DeploymentStatus
from txraft.sessions.active_code import Activate, CodeId, differing_names


def is_active(active: Activate | None, status: DeploymentStatus) -> bool:
    """Return whether the sender of `status` runs the active code, including its recorded dependencies and libraries."""
    return active is not None and active.names(status.code)


def changed_keys(active: Activate | None, code: CodeId) -> list[str]:
    """
    Return the plugin configuration keys in which `code` differs from the active code, if those are the only difference;
    otherwise empty.
    """
    return active.differing_keys(code) if active is not None and active.names(replace(code, keys=None)) else []


def is_served(facts: Facts) -> bool:
    """Return whether another voter answers clients with the active code, and is neither stopping nor out of space."""
    # Check the code too. A server that has just started claims to be serving, until it learns from its snapshot or its
    # log which code is active.
    able = (each for each in facts.staying.values() if each.serves and not each.lacks_room)
    return any(facts.active is None or is_active(facts.active, each) for each in able)


def is_served_or_switching(facts: Facts) -> bool:
    """
    Return whether messages for operators should treat another voter as answering clients. Unlike `is_served`, this
    stays true throughout a switch to new code.

    A serving voter counts regardless of its code, since it may have switched before this server. It also counts while
    it is stopping, unless the remaining voters form a quorum in which no code has a majority. If they form no quorum, a
    blocked standby may be about to respond, and the health status already reports any voter that is down.
    """
    voters = facts.staying if facts.has_staying_quorum and lacks_majority(facts) else facts.voters
    return any(each.serves for each in voters.values())


def is_alike(facts: Facts, status: DeploymentStatus) -> bool:
    """
    Return whether the sender of `status` runs the same code as this server, ignoring host-specific files and keys.
    """
    return _counted(facts.active, status.code) == _counted(facts.active, facts.code)


def _counted(active: Activate | None, code: CodeId) -> CodeId:
    """Return a key for grouping servers by their code. Without active code, only the fingerprint counts."""
    return CodeId(code.fingerprint) if active is None else active.counted(code)


def _without_files(codes: Mapping[str, CodeId]) -> dict[str, CodeId]:
    return {name: CodeId(code.fingerprint, code.libraries) for name, code in codes.items()}


def candidates(facts: Facts) -> dict[str, CodeId]:
    """
    Return the candidates for the next active code, by server id: the code of this server and of each running voter.

    A server is excluded if it is stopping, or if its code has failed.
    """
    codes = {name: each.code for name, each in facts.staying.items() if not each.has_failed}
    if not (facts.is_leaving or facts.has_failed):
        codes[facts.server_id] = facts.code
    return codes


def majority(facts: Facts) -> list[str]:
    """
    Return a quorum of voters with identical code, which the cluster needs to adopt that code; else empty.

    If a plugin without digests has no such quorum, voters with different code count as a last resort, and the leader's
    code becomes active. A server whose code has failed never counts: once active, that code would stop all servers.
    """
    codes = {name: _counted(facts.active, code) for name, code in candidates(facts).items()}
    if found := _quorum_among(facts.membership, codes):
        return found
    if keeps_active_code(facts) or undecided_keys(facts):
        return []
    # No voter has the active code, and no majority has identical code. Ignore the files, which may be host-specific.
    found = _quorum_among(facts.membership, _without_files(codes))
    if found or not (facts.is_done_waiting_for_voters or lacks_evidence(facts.active)):
        return found
    # Ignore the libraries too, since an unattended update may have given each host different versions.
    found = _quorum_among(facts.membership, {name: code.fingerprint for name, code in codes.items()})
    return found if found or not lacks_evidence(facts.active) else _quorum_among(facts.membership, dict.fromkeys(codes))


def keeps_active_code(facts: Facts) -> bool:
    """Return whether this server or another voter runs the active code, and isn't stopping."""
    has_own = not (facts.has_inactive_code or facts.is_leaving)
    return has_own or any(is_active(facts.active, each) for each in facts.staying.values())


def lacks_majority(facts: Facts) -> bool:
    """
    Return whether the cluster can't answer clients once the stopping servers are gone: no remaining voter has the
    active code, and no other code has a majority. Given the same statuses, stopping and remaining servers get the same
    answer.
    """
    return facts.active is not None and not keeps_active_code(facts) and not majority(facts)


def undecided_keys(facts: Facts) -> list[str]:
    """
    Return the configuration keys on which the running voters disagree, if that delays a deployment; otherwise empty.

    The switch to the new code then waits for a missing voter. In a rolling restart, that voter is about to return, and
    will outvote a server with a mistyped value. Only a key whose value the log already records causes this wait, since
    a new key may be meant to differ between the hosts.
    """
    active = facts.active
    if active is None or not active.keys or facts.has_short_wait_expired or not facts.missing_voters:
        return []
    codes = {name: code for name, code in candidates(facts).items() if facts.membership.is_voter(name)}
    if any(map(active.names, codes.values())):
        return []
    if _quorum_among(facts.membership, {name: active.counted(code) for name, code in codes.items()}):
        return []
    differing = set[str]()
    for one, other in combinations(codes.values(), 2):
        # The hashes are salted with the source, so they are comparable only between servers with the same fingerprint.
        if one.fingerprint == other.fingerprint and other.keys is not None:
            differing.update(differing_names(one.keys, other.keys))
    return sorted(differing & (active.keys.keys() - active.uncounted_keys))


def keys_without_majority(facts: Facts) -> list[str] | None:
    """
    If no quorum of voters has the configuration values that the log records, return the keys whose values differ.

    Return None if a quorum has all recorded values, or no code is active. Return an empty list while the answer is
    unknown, because voters that haven't sent a status could still form a quorum. Only the leader can tell whether such
    a voter is down.
    """
    if (active := facts.active) is None:
        return None
    codes = {name: each.code for name, each in facts.voters.items()}
    if facts.membership.is_voter(facts.server_id):
        codes[facts.server_id] = facts.code
    lacking = {
        name: active.differing_keys(code) for name, code in codes.items() if code.fingerprint == active.fingerprint
    }
    having = [name for name, keys in lacking.items() if not keys]
    if is_quorum(facts.membership, having):
        return None
    unheard = facts.unheard if facts.leader_id == facts.server_id else facts.missing_voters
    if is_quorum(facts.membership, [*having, *unheard]):
        return []
    return sorted({key for keys in lacking.values() for key in keys})


def is_in_minority(facts: Facts) -> bool:
    """Return whether too few running voters have this server's version of the source to form a quorum."""
    alike = [name for name, each in facts.voters.items() if each.code.fingerprint == facts.code.fingerprint]
    return not is_quorum(facts.membership, [facts.server_id, *alike])


def has_majority(facts: Facts) -> bool:
    """Return whether a quorum of the voters has this server's code, so that the cluster may adopt that code."""
    return facts.server_id in majority(facts)


def _quorum_among(membership: Membership, codes: Mapping[str, object]) -> list[str]:
    groups = ([name for name in sorted(codes) if codes[name] == code] for code in codes.values())
    return next((group for group in groups if is_quorum(membership, group)), [])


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
    codes = _without_files({name: active.counted(each.code) for name, each in up.items() if not each.has_failed})
    has_code = any(is_active(active, each) for each in up.values()) or _quorum_among(membership, codes)
    return bool(has_code) and any(each.has_copy for each in up.values())
