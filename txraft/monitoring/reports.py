"""
What a server tells its peers about itself, so that each of them can show the whole cluster.

A report travels as JSON in a `Report` message, on the links that Raft uses. So it needs no access to other admin ports.
A reader ignores fields that it doesn't know. A later release may add fields, with defaults.

Texts travel whole, since each server shows them to operators. Further fields say which parts may contain users' data.
"""

from __future__ import annotations

from collections.abc import Iterable

import attrs
import msgspec

from txraft.compat.sentences import private_in_absence, private_in_finding
from txraft.node.reason import Reason, hide, private_span

MAX_REPORT_BYTES = 1 << 18
MAX_SENTENCE = 1000


def _sendable(text: str) -> str:
    return text[:MAX_SENTENCE].encode(errors="replace").decode()


def _sendable_reasons(reasons: Iterable[Reason]) -> tuple[Reason, ...]:
    # Without `grace_s`, which is over. The verdict merges equal reasons of several servers.
    return tuple(map(_sendable_reason, reasons))


def _sendable_reason(reason: Reason) -> Reason:
    # The cut may go through the private part.
    sentence = _sendable(reason.sentence)
    private = sentence[private_span(reason.sentence, reason.private)]
    return Reason(reason.code, sentence, reason.server_id, reason.is_out, private=private)


@attrs.frozen
class Absence:
    """
    Why a voter counts as down, such as "connection refused", and for how long the reporting server has known it.

    :ivar detail: the cause, if the voter has stopped by itself, is refused, or has a disk that hangs. Then a restart
        is no remedy.
    :ivar private: `detail`, if that may contain users' data; else empty.
    """

    why: str = attrs.field(converter=_sendable)
    for_s: float
    detail: str = attrs.field(default="", converter=_sendable)
    private: str = attrs.field(default="", converter=_sendable)


@attrs.frozen(kw_only=True)
class ServerReport:
    """
    One moment of one server.

    :ivar regular_index: like `snapshot_index`, but without timed snapshots. None: a release before 0.11.
    :ivar clients: how many are connected; None if the service for clients doesn't say.
    :ivar findings: the reasons that have lasted long enough to count. Their `grace_s` isn't sent.
    :ivar down: voters that the leader doesn't hear. Without a leader, those that this server has no link to.
    :ivar lags: of a leader: how many entries each member lacks.
    :ivar writes_per_s: proposals that this server answered in the last second. A leader answers all of the cluster's.
    :ivar latency_s: the mean time of these proposals; None if there were none.
    :ivar failure: why the server stops by itself. Only its last report has that, and nothing else.
    :ivar is_failure_public: whether `failure` is known to contain no users' data.
    :ivar is_stopping: the server was told to stop, so its absence will be no surprise.
    :ivar distribution: see `ServerHealth`.
    """

    term: int = 0
    leader_id: str | None = None
    applied_index: int = 0
    snapshot_index: int = 0
    regular_index: int | None = None
    uptime_s: float = 0.0
    clients: int | None = None
    findings: tuple[Reason, ...] = attrs.field(default=(), converter=_sendable_reasons)
    down: dict[str, Absence] = attrs.field(factory=dict)
    lags: dict[str, int] = attrs.field(factory=dict)
    writes_per_s: float = 0.0
    latency_s: float | None = None
    failure: str = attrs.field(default="", converter=_sendable)
    is_failure_public: bool = False
    is_stopping: bool = False
    distribution: str = attrs.field(default="", converter=_sendable)


class _Marks(msgspec.Struct):
    """Releases 0.3 and 0.4 lack this field of a report, and don't say what is private."""

    marks_private: bool = False


def public(report: ServerReport) -> ServerReport:
    """Return a report for a verdict that has no users' data."""
    findings = tuple(attrs.evolve(each, sentence=hide(each.sentence, each.private)) for each in report.findings)
    down = {name: attrs.evolve(each, detail=hide(each.detail, each.private)) for name, each in report.down.items()}
    return attrs.evolve(report, findings=findings, down=down)


def encode(report: ServerReport) -> bytes:
    """Return the payload of a `Report` message."""
    fields = msgspec.to_builtins(report)
    for finding in fields["findings"]:
        del finding["grace_s"]
    return msgspec.json.encode(fields | {"marks_private": True})


def decode(payload: bytes) -> ServerReport | None:
    """Return the report in a message, or None if it can't be read. That is no reason to close a link of Raft."""
    if len(payload) > MAX_REPORT_BYTES:
        return None
    try:
        report = msgspec.json.decode(payload, type=ServerReport)
        return report if msgspec.json.decode(payload, type=_Marks).marks_private else _marked(report)
    except (ValueError, RecursionError, msgspec.DecodeError):
        return None


def _marked(old: ServerReport) -> ServerReport:
    findings = tuple(attrs.evolve(each, private=private_in_finding(each.code, each.sentence)) for each in old.findings)
    down = {key: attrs.evolve(it, private=private_in_absence(it.why, it.detail)) for key, it in old.down.items()}
    return attrs.evolve(old, findings=findings, down=down)
