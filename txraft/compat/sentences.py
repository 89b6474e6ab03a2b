"""
Finds facts in the sentences of earlier releases, which have no other way to say them.

Don't change these texts: they are those of the releases, and logs and snapshots store some of them. For a new fact,
pass an enum or a type instead.
"""

from __future__ import annotations

import re


def lacks_route(code: str, message: str) -> bool:
    """Return whether an error of an admin port means that its release doesn't have the request's path."""
    return code == "not_found" and message.startswith("unknown path")


def lacks_field(code: str, message: str, field: str) -> bool:
    """Return whether an error of an admin port means that its release doesn't have this field of the request."""
    return code == "bad_request" and field in message


def private_in_migration(problem: str) -> str:
    """Return the exception in the problem of a migration, which logs and snapshots store as "on SERVER: EXCEPTION"."""
    return problem.partition(": ")[2] if problem.startswith("on ") else ""


TRY_ANOTHER = ". If the cluster compares its replicas, try a server other than"
"""A backup's `problem` has these words if a gap in the server's history leaves it unverified."""

SNAPSHOTS_DIFFER = "the snapshots differ"
"""`why_unchecked` begins with these words if a machine without digests has written different snapshots."""

IN_SNAPSHOTS = "the snapshots"
"""The only one of a comparison's `parts` if just the snapshots of a machine without digests are known to differ."""

NO_DIGEST = "the state machine doesn't provide IComparedMachine"
"""The stored problem of a comparison if the machine has no digests. It doesn't count as a failure."""

BESIDE_STANDBY = "snapshots aren't compared while a server is on standby"
"""The stored problem of a timed check whose hashes were left out. The check is repeated when the standby is gone."""

CHECKS_PAUSED = "a deployment or a rebuild is under way"
"""The stored problem of a timed check for which a server took no snapshot. That check is repeated, too."""

TIMED_SNAPSHOT_FAILED = "a timed snapshot has failed; see its log"
NO_CHILD = "no child process writes its snapshots"
"""These two stored problems of a timed check won't go away by themselves."""

DIGEST_FAILED = "its digest failed: "
"""In the stored problem of a comparison, the exception follows these words."""


def private_in_comparison(problems: str) -> str:
    """Return the rest of a text with stored problems of a comparison, from the first exception on."""
    return problems.partition(DIGEST_FAILED)[2]


_BEFORE_PRIVATE = {
    "migration_failed": r" failed on \S+: ",
    "snapshot_failed": "The last one failed: ",
    "check_failed": " has failed with ",
    "failed": "This server has failed: ",
    # These two pass on the failure of another server.
    "link_down": r" \((?=[^a-z])",
    "learner_down": r" \((?=[^a-z])",
}


def private_in_finding(code: str, sentence: str) -> str:
    """Return `Reason.private` for a finding in a report of 0.3 or 0.4: all from where an exception may begin."""
    found = re.search(_BEFORE_PRIVATE[code], sentence) if code in _BEFORE_PRIVATE else None
    return sentence[found.end() :] if found else ""


def private_in_absence(why: str, detail: str) -> str:
    """Return `Absence.private` for a report of 0.3 or 0.4."""
    return detail if why == "stopped by itself" else ""
