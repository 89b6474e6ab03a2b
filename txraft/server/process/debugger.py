"""Handles `breakpoint()` in a server process: opens the debugger under `raftctl dev`, and otherwise skips it."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from types import FrameType
from typing import Protocol

from twisted.logger import Logger

from txraft.node import RaftNode
from txraft.server.process.hangs import HangWatch
from txraft.util import breakpoints

_log = Logger()


class Debugger(Protocol):
    """The interface of `txraft.dev.prompt.Prompt` that a server uses."""

    def ignores(self, frame: FrameType) -> bool:
        """Return whether to skip a breakpoint in this frame."""

    def begin(self, frame: FrameType) -> None:
        """Start debugging in this frame."""


make_debugger: Callable[[Callable[[], bool], Callable[[FrameType], None]], Debugger] | None = None
"""
The factory for the debugger, which `raftctl dev` sets in its servers.

Its first argument returns whether the server has been asked to stop. The debugger calls the second argument for a
breakpoint that it has to skip.
"""


class Breakpoints:
    """Handles `breakpoint()` in a server: opens pdb under `raftctl dev`, and otherwise skips it with a warning."""

    def __init__(self, node: RaftNode, hangs: HangWatch) -> None:
        self._node, self._hangs = node, hangs
        self._debugger: Debugger | None = None
        self._has_advised = False

    def install(self) -> None:
        """Route all `breakpoint()` calls of this process to this object. This can't be undone."""
        breakpoints.divert(self._reached)

    def _is_replaying(self) -> bool:
        raft = self._node.raft
        return raft is None or not raft.is_restored or self._node.applier.watch is not None

    def _wants_stop(self) -> bool:
        return self._hangs.signals is not None and self._hangs.signals.wants_stop

    def _reached(self, frame: FrameType) -> None:
        if self._is_replaying() or (self._debugger is not None and self._debugger.ignores(frame)):
            return
        if make_debugger is None or threading.current_thread() is not threading.main_thread():
            self._advise(frame)
            return
        self._debugger = self._debugger or make_debugger(self._wants_stop, self._advise)
        self._debugger.begin(frame)

    def _advise(self, frame: FrameType) -> None:
        if not self._has_advised:
            self._has_advised = True
            file = os.path.basename(frame.f_code.co_filename)
            _log.warn("{file}:{line}: {advice}", file=file, line=frame.f_lineno, advice=breakpoints.ADVICE)
