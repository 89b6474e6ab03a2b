"""One thing that is wrong with a server. `why` finds such reasons, and the cluster's verdict is based on them."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import attrs

from txraft.errors import HistoryDiffers, MachineError, StorageError

USUAL_WAIT_S = 5.0
"""The `grace_s` of what every healthy server does for a moment, such as waiting for its disk."""

HIDDEN = "[hidden, since it may contain data; operators see it]"
"""What the token for monitoring and the probes get instead of a private text."""


@attrs.frozen
class Reason:
    """
    Something that an operator should know. `raftctl why` shows it at once.

    Once a reason has lasted for `grace_s`, it is a problem in the verdict of all servers. The cluster is then
    "degraded", or "unavailable" if `is_out` leaves it without a leader or a majority.

    :ivar code: the kind of reason, such as "disk_full". It is a label of a metric, so programs rely on it.
    :ivar sentence: what is wrong, and what to do.
    :ivar server_id: the server that it is about; empty for this one.
    :ivar is_out: that server can't serve. It isn't ready, and counts as a failed voter. If it leads, the cluster is
        unavailable.
    :ivar grace_s: the verdict ignores the reason until it has lasted for this long. With `math.inf`, it never counts.
    :ivar private: the part of `sentence` that may contain users' data, such as an exception's text or a key. Operators
        and the log get it. The token for monitoring and the probes don't.
    """

    code: str
    sentence: str
    server_id: str = ""
    is_out: bool = False
    grace_s: float = 0.0
    private: str = attrs.field(default="", kw_only=True, validator=attrs.validators.instance_of(str))


Check = Callable[[], Iterable[Reason]]
"""An item of `RaftNode.checks`. It is called several times a second while the server runs, so it must be quick."""


def private_span(text: str, private: str) -> slice:
    """Return where `private` is in a text: from its first occurrence to the end of its last one. It may be empty."""
    if not private or private not in text:
        return slice(0, 0)
    return slice(text.index(private), text.rindex(private) + len(private))


def hide(text: str, private: str) -> str:
    """Return `text` with a placeholder instead of `private`, the part that may contain users' data."""
    span = private_span(text, private)
    return f"{text[: span.start]}{HIDDEN}{text[span.stop :]}" if span.stop else text


def private_in_failure(failure: BaseException | None) -> str:
    """Return an error's text if it may contain users' data; empty if its kind names only files, entries and classes."""
    return "" if failure is None or isinstance(failure, StorageError | HistoryDiffers | MachineError) else str(failure)
