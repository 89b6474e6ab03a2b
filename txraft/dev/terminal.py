"""Terminal input and output of `raftctl dev`, for its questions to the user and for the debugger of a single server."""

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
    Prints to and reads from the terminal of `raftctl dev`.

    It reads stdin only while a prompt is waiting, so `raftctl dev` can run in the background or in a script. A server
    can't read the terminal itself, since it has its own process group.
    """

    def __init__(self, reactor: Any) -> None:
        self._reactor = reactor
        self._take: Callable[[str], None] | None = None
        self._is_in_line = self._has_ended = False

    def say(self, line: str) -> None:
        """Print a complete line, starting a new line first if a prompt is showing."""
        self.show("\n" * self._is_in_line + line + "\n")

    def show(self, text: str) -> None:
        """Print a text as it is."""
        self._is_in_line = not text.endswith("\n")
        # With `| tee`, Ctrl-C ends the reader first. Ignore the broken pipe, so that the servers still get time for
        # their snapshots.
        with contextlib.suppress(OSError):
            print(text.encode(errors="backslashreplace").decode(), end="", flush=True)

    @property
    def has_input(self) -> bool:
        """
        Whether stdin can supply an answer: it is a terminal and we are in the foreground, or it is an open pipe or
        file.
        """
        with contextlib.suppress(OSError):
            # Reading from the terminal would suspend a background job.
            return os.tcgetpgrp(0) == os.getpgrp()
        poll = select.poll()
        poll.register(0, select.POLLIN)
        is_closed = any(not events & select.POLLIN for _, events in poll.poll(0))
        return not (self._has_ended or is_closed or os.path.samestat(os.fstat(0), os.stat(os.devnull)))

    def ask(self, question: str, take: Callable[[str], None]) -> None:
        """Show `question`, and call `take` with the reply. Anything typed before the question is discarded."""
        with contextlib.suppress(termios.error):
            termios.tcflush(0, termios.TCIFLUSH)
        self.show("\n" * self._is_in_line + question)
        self.read(take)

    def waits_for(self, take: Callable[[str], None]) -> bool:
        """Return whether `take` is the callback that is waiting for the next input line."""
        return self._take == take

    def read(self, take: Callable[[str], None]) -> None:
        """
        Call `take` with the next input line, or with "" at Ctrl-D. This replaces any callback that is still waiting.
        """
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
