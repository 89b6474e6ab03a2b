"""
The pdb that a breakpoint in a server opens, in the terminal of `raftctl dev`.

The debugger must never abort a command: the command is already in the log, and a replay would run it to completion.
"""

from __future__ import annotations

import bdb
import contextlib
import io
import os
import pdb
import sys
import traceback
from collections.abc import Callable
from types import FrameType
from typing import Any, cast

from txraft.dev.channel import Channel, Message
from txraft.user_code.ownership import is_framework, is_platform_frame, module_of
from txraft.util import breakpoints

_PIECE = 256
"""The most characters per message that still fit into one atomic pipe write after JSON escaping."""


class _Console(io.TextIOBase):
    """A file object through which pdb in a server reads from and writes to the terminal of `raftctl dev`."""

    def __init__(self, channel: Channel, wants_stop: Callable[[], bool]) -> None:
        self.tell_dev, self._channel, self._wants_stop, self._pid = channel.tell, channel, wants_stop, os.getpid()

    def ask(self, kind: Message) -> Any:
        # A forked child inherits the breakpoints that were set at the prompt, but not the channel.
        if os.getpid() != self._pid or self._wants_stop():
            return None
        return self._channel.ask(kind, gives_up=self._wants_stop)

    def write(self, text: str) -> int:
        for at in range(0, len(text) if os.getpid() == self._pid else 0, _PIECE):
            self._channel.tell(Message.SHOW, text[at : at + _PIECE])
        return len(text)

    def readline(self, size: int | None = -1) -> Any:
        return self.ask(Message.READ) or ""

    def close(self) -> None:
        """Do nothing. Typing `exit()` in pdb closes stdin, but the next breakpoint still needs this console."""


class Prompt(pdb.Pdb):
    """A pdb that never raises an exception into the user's method, and doesn't step beyond the end of that method."""

    def __init__(self, channel: Channel, wants_stop: Callable[[], bool], advise: Callable[[FrameType], None]) -> None:
        console = _Console(channel, wants_stop)
        super().__init__(stdin=cast(Any, console), stdout=cast(Any, console), nosigint=True)
        self._console, self._advise = console, advise
        self._is_open = False
        self._call: FrameType | None = None
        self._left_call: FrameType | None = None

    def ignores(self, frame: FrameType) -> bool:
        """
        Return whether to skip a breakpoint: pdb's prompt is already open, or the user has quit pdb during this command.
        """
        return self._is_open or _call_of(frame) is self._left_call

    def begin(self, frame: FrameType) -> None:
        """Start debugging in this frame, if `raftctl dev` can give this server its terminal."""
        if self._may_pause(frame):
            self._console.tell_dev(Message.RESUME)
            bdb.Bdb.set_trace(self, frame)

    def _may_pause(self, frame: FrameType) -> bool:
        if (answer := self._console.ask(Message.PAUSE)) is False:
            self._advise(frame)
        return bool(answer)

    def stop_here(self, frame: FrameType) -> bool:
        return not is_framework(module_of(frame)) and super().stop_here(frame)

    def get_stack(self, f: FrameType | None, t: Any) -> tuple[list[tuple[FrameType, int]], int]:
        """Return the stack that pdb shows, beginning at the user's method, without the server's frames above it."""
        stack, index = super().get_stack(f, t)
        first = next((at for at, (frame, _) in enumerate(stack) if frame is self._call), 0)
        return stack[first:], index - first

    def dispatch_return(self, frame: FrameType, arg: Any) -> Any:
        tracer = super().dispatch_return(frame, arg)
        if frame is self._call:
            self._call = None
            self.set_continue()
        return tracer

    def interaction(self, frame: Any, traceback: Any) -> None:
        self._call = _call_of(frame)
        if not self._may_pause(frame):
            self.set_quit()
            return
        streams, self._is_open = (sys.stdin, sys.stdout, sys.stderr), True
        # The commands `interact` and `debug` use these.
        sys.stdin = sys.stdout = sys.stderr = cast(Any, self._console)
        try:
            with breakpoints.paused():
                super().interaction(frame, traceback)
        finally:
            (sys.stdin, sys.stdout, sys.stderr), self._is_open = streams, False
            self._console.tell_dev(Message.RESUME)

    def onecmd(self, line: str) -> bool:
        try:
            with contextlib.suppress(SystemExit):
                return super().onecmd(line)
        except pdb.Restart:
            self.error("a call can't be restarted; type c, and call it again")
        except BaseException as error:
            self.error(f"{type(error).__name__}: {error}")
        return False

    def set_quit(self) -> None:
        """Handle pdb's `quit` by continuing without breakpoints. Aborting a command would make the replicas differ."""
        self._left_call = self._call
        self.clear_all_breaks()
        self.set_continue()


def _call_of(frame: FrameType) -> FrameType:
    """Return the outermost stack frame of the user's code. It identifies the running command or query."""
    frames = (each for each, _ in traceback.walk_stack(frame))
    users = [each for each in frames if not is_platform_frame(each) and module_of(each) != "__main__"]
    return users[-1] if users else frame
