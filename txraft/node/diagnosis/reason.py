"""One thing that is wrong with a server. `why` finds reasons, and the cluster's verdict weighs them."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import attrs

USUAL_WAIT_S = 5.0
"""The `grace_s` of what every healthy server does for a moment, such as waiting for its disk."""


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
    """

    code: str
    sentence: str
    server_id: str = ""
    is_out: bool = False
    grace_s: float = 0.0


Check = Callable[[], Iterable[Reason]]
"""An item of `RaftNode.checks`. It is called several times a second while the server runs, so it must be quick."""
