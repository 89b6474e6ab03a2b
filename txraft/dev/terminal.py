"""The terminal of `raftctl dev`, for its questions and for the debugger of a single server."""

from __future__ import annotations

import contextlib
import os
import select
import sys
import termios
import threading
from collections.abc import Callable
from typing import Any


class Terminal:
    """
    Reads stdin only while a prompt waits, so `raftctl dev` can run in the background, or in a script.

    A server can't read the terminal itself, since it has a process group of its own.
    """

    def __init__(self, reactor: Any) -> None:
        self._reactor = reactor
        self._take: Callable[[str], None] | None = None
        self._is_in_line = self._has_ended = False

    def say(self, line: str) -> None:
        """Print a whole line, also after a prompt."""
        self.show("\n" * self._is_in_line + line + "\n")

    def show(self, text: str) -> None:
        """Print a text as it is."""
        self._is_in_line = not text.endswith("\n")
        # With `| tee`, Ctrl-C ends the reader first. The servers must still get the time for their snapshots.
        with contextlib.suppress(OSError):
            print(text.encode(errors="backslashreplace").decode(), end="", flush=True)

    @property
    def has_input(self) -> bool:
        """Whether anybody could answer a prompt."""
        with contextlib.suppress(OSError):
            # A read would suspend a job in the background.
            return os.tcgetpgrp(0) == os.getpgrp()
        poll = select.poll()
        poll.register(0, select.POLLIN)
        is_closed = any(not events & select.POLLIN for _, events in poll.poll(0))
        return not (self._has_ended or is_closed or os.path.samestat(os.fstat(0), os.stat(os.devnull)))

    def ask(self, question: str, take: Callable[[str], None]) -> None:
        """Like `read`, with a prompt. What the user has typed before the question is no answer."""
        with contextlib.suppress(termios.error):
            termios.tcflush(0, termios.TCIFLUSH)
        self.show("\n" * self._is_in_line + question)
        self.read(take)

    def waits_for(self, take: Callable[[str], None]) -> bool:
        """Return whether the next line goes to `take`."""
        return self._take == take

    def read(self, take: Callable[[str], None]) -> None:
        """Call `take` with the next line, or with an empty text at Ctrl-D. This replaces a `take` that still waits."""
        waiting, self._take = self._take, take
        if waiting is None:
            # The reactor can't watch a regular file, and would make the shell's terminal non-blocking.
            threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        line = b""
        with contextlib.suppress(OSError):
            while not line.endswith(b"\n") and (byte := os.read(0, 1)):
                line += byte
        self._reactor.callFromThread(self._deliver, line.decode(sys.stdin.encoding, "replace"))

    def _deliver(self, line: str) -> None:
        if os.isatty(0):
            self._is_in_line = not line.endswith("\n")
        else:
            self._has_ended = not line
            self.show(line)
        take, self._take = self._take, None
        assert take is not None
        take(line)
