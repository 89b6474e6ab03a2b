"""`Reason`: one problem of a server. The module `why` finds these, and the cluster's verdict is based on them."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import attrs

from txraft.errors import HistoryDiffers, MachineError, StorageError

USUAL_WAIT_S = 5.0
"""The `grace_s` for conditions that also occur briefly on healthy servers, such as waiting for the disk."""

HIDDEN = "[hidden, since it may contain data; operators see it]"
"""The placeholder that replaces private text for the monitoring token and the probes."""


@attrs.frozen
class Reason:
    """
    A problem or advice that an operator should know about. `raftctl why` shows it immediately.

    Once a reason has lasted for `grace_s`, it counts as a problem in the verdict of all servers. The cluster is then
    "degraded", or "unavailable" if `is_out` leaves it without a leader or a majority.

    :ivar code: the kind of reason, such as "disk_full". It is used as a metric label, so programs rely on it.
    :ivar sentence: what is wrong, and what to do.
    :ivar server_id: the affected server; empty for this server.
    :ivar is_out: whether the affected server can't serve. It then isn't ready, and counts as a failed voter. If it is
        the leader, the cluster is unavailable.
    :ivar grace_s: the verdict ignores the reason until it has lasted for this long. With `math.inf`, it never counts.
    :ivar private: the part of `sentence` that may contain user data, such as an exception's text or a key. It is shown
        to operators and in the log, but hidden from the monitoring token and the probes.
    """

    code: str
    sentence: str
    server_id: str = ""
    is_out: bool = False
    grace_s: float = 0.0
    private: str = attrs.field(default="", kw_only=True, validator=attrs.validators.instance_of(str))


ReasonSource = Callable[[], Iterable[Reason]]
"""
A health check function in `RaftNode.checks`.

It is called several times a second while the server is running, so it must be fast.
"""


def private_span(text: str, private: str) -> slice:
    """
    Return the slice of `text` from the first occurrence of `private` to the end of the last; empty if it is absent.
    """
    if not private or private not in text:
        return slice(0, 0)
    return slice(text.index(private), text.rindex(private) + len(private))


def hide(text: str, private: str) -> str:
    """Return `text` with a placeholder instead of `private`, the part that may contain users' data."""
    span = private_span(text, private)
    return f"{text[: span.start]}{HIDDEN}{text[span.stop :]}" if span.stop else text


def private_in_failure(failure: BaseException | None) -> str:
    """
    Return the text of `failure` that must be redacted because it may contain user data.

    The result is empty for error types whose messages only name files, entries and classes.
    """
    return "" if failure is None or isinstance(failure, StorageError | HistoryDiffers | MachineError) else str(failure)
