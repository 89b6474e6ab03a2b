"""
What a server tells its peers about itself, so that each of them can show the whole cluster.

A report travels as JSON in a `Report` message, on the links that Raft uses. So it needs no access to other admin ports.
A reader ignores fields that it doesn't know. A later release may add fields, with defaults.
"""

from __future__ import annotations

from collections.abc import Iterable

import attrs
import msgspec

from txraft.node.diagnosis.reason import Reason

MAX_REPORT_BYTES = 1 << 18
MAX_SENTENCE = 1000


def _sendable(text: str) -> str:
    return text[:MAX_SENTENCE].encode(errors="replace").decode()


def _sendable_reasons(reasons: Iterable[Reason]) -> tuple[Reason, ...]:
    # Without `grace_s`, which is over. The verdict merges equal reasons of several servers.
    return tuple(Reason(each.code, _sendable(each.sentence), each.server_id, each.is_out) for each in reasons)


@attrs.frozen
class Absence:
    """
    Why a voter counts as down, such as "connection refused", and for how long the reporting server has known it.

    :ivar detail: the error, if the voter has stopped by itself or is refused. Then a restart is no remedy.
    """

    why: str = attrs.field(converter=_sendable)
    for_s: float
    detail: str = attrs.field(default="", converter=_sendable)


@attrs.frozen(kw_only=True)
class ServerReport:
    """
    One moment of one server.

    :ivar clients: how many are connected; None if the service for clients doesn't say.
    :ivar findings: the reasons that have lasted long enough to count. Their `grace_s` isn't sent.
    :ivar down: voters that the leader doesn't hear. Without a leader, those that this server has no link to.
    :ivar lags: of a leader: how many entries each member lacks.
    :ivar writes_per_s: proposals that this server answered in the last second. A leader answers all of the cluster's.
    :ivar latency_s: the mean time of these proposals; None if there were none.
    :ivar failure: why the server stops by itself. Only its last report has that, and nothing else.
    """

    term: int = 0
    leader_id: str | None = None
    applied_index: int = 0
    snapshot_index: int = 0
    uptime_s: float = 0.0
    clients: int | None = None
    findings: tuple[Reason, ...] = attrs.field(default=(), converter=_sendable_reasons)
    down: dict[str, Absence] = attrs.field(factory=dict)
    lags: dict[str, int] = attrs.field(factory=dict)
    writes_per_s: float = 0.0
    latency_s: float | None = None
    failure: str = attrs.field(default="", converter=_sendable)


def encode(report: ServerReport) -> bytes:
    """Return the payload of a `Report` message."""
    fields = msgspec.to_builtins(report)
    for finding in fields["findings"]:
        del finding["grace_s"]
    return msgspec.json.encode(fields)


def decode(payload: bytes) -> ServerReport | None:
    """Return the report in a message, or None if it can't be read. That is no reason to close a link of Raft."""
    if len(payload) > MAX_REPORT_BYTES:
        return None
    try:
        return msgspec.json.decode(payload, type=ServerReport)
    except (ValueError, RecursionError, msgspec.DecodeError):
        return None
