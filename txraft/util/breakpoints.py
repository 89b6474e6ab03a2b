"""
Prevents pdb from reading the stdin of a process that runs a state machine.

In such a process, pdb would wait for input on a terminal that nobody sees. At end of file it would raise `BdbQuit`,
leaving a command half applied.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import sys
import time
from collections.abc import Callable, Iterator
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import FrameType, ModuleType
from typing import Any

ADVICE = (
    "a breakpoint is skipped. To debug a command, query or timer, run `raftctl dev --nodes 1` in a terminal. "
    "If your dev cluster already has more servers, pass a different --dir"
)

paused_s = 0.0
"""The total time that this process has spent at debugger prompts."""

_has_advised = mmap.mmap(-1, 1)
"""Whether `ADVICE` has been printed. It is in memory shared by all forks, since each slow query runs in a new fork."""


@contextlib.contextmanager
def paused() -> Iterator[None]:
    """
    Exclude the time in this block, a debugger prompt, from `running_s` and the reactor's clock, so nothing times out.
    """
    global paused_s
    began = time.monotonic()
    try:
        yield
    finally:
        paused_s += time.monotonic() - began


def running_s() -> float:
    """Return `time.monotonic()` minus the time spent at debugger prompts."""
    return time.monotonic() - paused_s


def divert(handle: Callable[[FrameType], None]) -> None:
    """
    Patch pdb so that `breakpoint()` and `pdb.set_trace()` call `handle` with the caller's frame instead.

    A debugger with its own input, such as a socket or an IDE, works as before.
    """
    import pdb

    # Patch the method, since a module may already have imported the function `set_trace`.
    kind: Any = pdb.Pdb
    original = kind.set_trace

    def set_trace(debugger: Any, frame: FrameType | None = None, **options: Any) -> None:
        if debugger.use_rawinput:
            handle(frame or sys._getframe(1))
        else:
            original(debugger, frame or sys._getframe(1), **options)

    kind.set_trace = set_trace


def skip_in_child() -> None:
    """
    Make this process skip all breakpoints, with one notice on stderr. It imports nothing, so it is safe after a fork.
    """
    sys.breakpointhook = lambda *_, **__: _advise()
    if hasattr(sys.modules.get("pdb"), "set_trace"):
        divert(lambda frame: _advise())
    else:
        sys.meta_path.insert(0, _PdbLoader())


def _advise() -> None:
    if not _has_advised[0]:
        _has_advised[0] = True
        print(f"in a child process, {ADVICE}", file=sys.stderr, flush=True)


class _PdbLoader(SourceFileLoader):
    """An import hook that makes pdb skip breakpoints if the user's code imports it later."""

    def __init__(self) -> None:
        super().__init__("pdb", os.path.join(os.path.dirname(os.__file__), "pdb.py"))

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if name != self.name or (spec := PathFinder.find_spec(name)) is None or spec.origin != self.path:
            return None
        spec.loader = self
        return spec

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        divert(lambda frame: _advise())
