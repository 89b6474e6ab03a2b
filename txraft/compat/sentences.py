"""
Finds facts in the sentences of earlier releases, which have no other way to say them.

Today's code passes an enum or a type instead. Don't change these texts: they are those of the releases.
"""

from __future__ import annotations

import re

from txraft.seams import CONNECTING, ITransport, LinkDiagnosis, LinkState


def diagnose_link(transport: ITransport, server_id: str) -> LinkDiagnosis:
    """Return the state of the link to a peer. A program's own transport has only the text of `link_status`."""
    if diagnose := getattr(transport, "diagnose_link", None):
        diagnosis: LinkDiagnosis = diagnose(server_id)
        return diagnosis
    return read_link_status(transport.link_status(server_id))


def read_link_status(text: str) -> LinkDiagnosis:
    """Return what a result of `ITransport.link_status` means."""
    if text == "connected":
        return LinkDiagnosis(LinkState.CONNECTED)
    if text == CONNECTING:
        return LinkDiagnosis(LinkState.CONNECTING)
    if text.startswith(("no answer", "no handshake")):
        return LinkDiagnosis(LinkState.SILENT)
    if text.startswith(("Connection was", "Connection to the other side was")):
        return LinkDiagnosis(LinkState.CLOSED)
    if text.startswith("cannot connect: ") or " " not in text:
        return LinkDiagnosis(LinkState.UNREACHABLE, text.removeprefix("cannot connect: "))
    return LinkDiagnosis(LinkState.REFUSED)


def lacks_route(code: str, message: str) -> bool:
    """Return whether an error of an admin port means that its release doesn't have the request's path."""
    return code == "not_found" and message.startswith("unknown path")


def lacks_field(code: str, message: str, field: str) -> bool:
    """Return whether an error of an admin port means that its release doesn't have this field of the request."""
    return code == "bad_request" and field in message


def private_in_migration(problem: str) -> str:
    """Return the exception in the problem of a migration, which logs and snapshots store as "on SERVER: EXCEPTION"."""
    return problem.partition(": ")[2] if problem.startswith("on ") else ""


SNAPSHOTS_DIFFER = "the snapshots differ"
"""`why_unchecked` begins with these words if a machine without digests has written different snapshots."""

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
