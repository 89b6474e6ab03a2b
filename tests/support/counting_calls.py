"""
Counts txraft's own Python calls. The counts are the same on any computer, and with any version of Python or a library.

Comprehensions don't count, since they are calls only before Python 3.12. Of generated methods, only `__init__` counts.
"""

from __future__ import annotations

import contextlib
import gc
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from types import FrameType

from txraft.node.local_server import LocalServer

SLACK = 0.1
"""The share by which calls may exceed their budget."""

_LAYERS = ("txraft.deploy", "txraft.node", "txraft.core")
_ASKED_BY_CHECKS = ("Node.failure", "Node.identity")
"""The simulator reads these after each event."""


@contextlib.contextmanager
def counted(account_of: Callable[[FrameType], object]) -> Iterator[Counter[object]]:
    """Count each call in the account that `account_of` returns for its frame."""
    calls: Counter[object] = Counter()

    def note(frame: FrameType, event: str, _: object) -> None:
        code = frame.f_code
        is_own = code.co_name == "__init__" or not code.co_filename.startswith("<")
        if event == "call" and is_own and not code.co_name.endswith("comp>"):
            calls[account_of(frame)] += 1

    before, is_collecting = sys.getprofile(), gc.isenabled()
    # A collection would add the calls of finalizers, and of the callback that Hypothesis installs.
    gc.disable()
    sys.setprofile(note)
    try:
        yield calls
    finally:
        sys.setprofile(before)
        if is_collecting:
            gc.enable()


def assert_within(found: Sequence[float], budgets: Sequence[float]) -> None:
    """Fail if a count exceeds its budget by more than `SLACK`. Fewer calls pass, unless the counting has failed."""
    for count, budget in zip(found, budgets, strict=True):
        assert count > 0 or not budget, f"{found} calls: the test no longer counts any for the budget of {budget}"
        assert count <= budget * (1 + SLACK), (
            f"{found} calls exceed the budgets {budgets} by more than {SLACK:.0%}; "
            "save calls on this path, or raise the budget if the change is worth them"
        )


def is_in(frame: FrameType, *modules: str) -> bool:
    return frame.f_globals.get("__name__", "").startswith(modules)


def server_of(frame: FrameType | None) -> LocalServer | None:
    """Return the server for which a function of `deploy`, `node` or `core` runs, or None."""
    if frame is None or not is_in(frame, *_LAYERS) or frame.f_code.co_qualname in _ASKED_BY_CHECKS:
        return None
    # The simulator's checks call the core, too.
    while frame is not None and not is_in(frame, "txraft.testing"):
        if frame.f_code.co_qualname.startswith(("Node.", "Loop.")) and (owner := frame.f_locals.get("self")):
            return getattr(owner, "_server", None)  # None early in the constructor.
        frame = frame.f_back
    return None
