"""
What a server tells its peers about itself, so that each of them can show the whole cluster.

A report travels as JSON in a `Report` message, on the links that Raft uses. So it needs no access to other admin ports.
A reader ignores fields that it doesn't know. A later release may add fields, with defaults.
"""

from __future__ import annotations

import attrs
import msgspec

MAX_REPORT_BYTES = 1 << 18
MAX_SENTENCE = 1000


def _sendable(text: str) -> str:
    return text[:MAX_SENTENCE].encode(errors="replace").decode()


@attrs.frozen
class Finding:
    """
    A `Reason` that has lasted long enough to count.

    :ivar server_id: the server that it is about; empty for the one that reports it.
    """

    code: str
    sentence: str = attrs.field(converter=_sendable)
    server_id: str = ""
    is_out: bool = False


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
    findings: tuple[Finding, ...] = ()
    down: dict[str, Absence] = attrs.field(factory=dict)
    lags: dict[str, int] = attrs.field(factory=dict)
    writes_per_s: float = 0.0
    latency_s: float | None = None
    failure: str = attrs.field(default="", converter=_sendable)


def encode(report: ServerReport) -> bytes:
    """Return the payload of a `Report` message."""
    return msgspec.json.encode(report)


def decode(payload: bytes) -> ServerReport | None:
    """Return the report in a message, or None if it can't be read. That is no reason to close a link of Raft."""
    if len(payload) > MAX_REPORT_BYTES:
        return None
    try:
        return msgspec.json.decode(payload, type=ServerReport)
    except (ValueError, RecursionError, msgspec.DecodeError):
        return None
