"""Raises an exception at one bytecode after the other, as a signal handler could."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import FrameType
from typing import Any


class Interrupted(BaseException):
    """Stands for `KeyboardInterrupt`, which would end pytest or the event loop."""


class Interruption:
    """
    Raises once, at the first place that has had no turn yet. Call `arm` in the thread that shall be interrupted.

    :ivar error: keeps the frames of its traceback alive, as a program may.
    """

    def __init__(self, is_wanted: Callable[[FrameType], bool], done: set[object], each_bytecode: bool) -> None:
        self.error: Interrupted | None = None
        self._is_wanted, self._done, self._event = is_wanted, done, "opcode" if each_bytecode else "line"

    def arm(self) -> None:
        """Trace the functions that begin from now on."""
        # Python 3.12 reports bytecodes only if a frame has asked for them before this call.
        sys._getframe().f_trace_opcodes = True
        sys.settrace(self._trace)

    def run(self, work: Callable[[], object]) -> None:
        """Call a function under the trace. It gets a thread, since an interrupted `except` spoils `sys.exception()`."""

        def traced() -> None:
            with contextlib.suppress(Interrupted):
                self.arm()
                work()
            sys.settrace(None)

        with ThreadPoolExecutor(1) as pool:
            pool.submit(traced).result()

    def _trace(self, frame: FrameType, event: str, _: object) -> Any:
        if not self._is_wanted(frame):
            return None
        frame.f_trace, frame.f_trace_opcodes = self._trace, self._event == "opcode"
        place = frame.f_code, frame.f_lasti, frame.f_back and frame.f_back.f_code
        if event == self._event and place not in self._done and self.error is None:
            self._done.add(place)
            self.error = Interrupted(f"{frame.f_code.co_qualname}, line {frame.f_lineno}, bytecode {frame.f_lasti}")
            raise self.error
        return self._trace


def interruptions(is_wanted: Callable[[FrameType], bool], each_bytecode: bool) -> Iterator[Interruption]:
    """Yield one for each run, until a run has met no new place."""
    done: set[object] = set()
    before = sys.gettrace()
    while True:
        interruption = Interruption(is_wanted, done, each_bytecode)
        try:
            yield interruption
        finally:
            sys.settrace(before)
        if interruption.error is None:
            assert len(done) > 20, "the trace has seen too little"
            return
