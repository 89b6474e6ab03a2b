"""How the console scripts end if their stdout fails, as with a full disk, or when a reader such as `head` has ended."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import sys
from collections.abc import Callable
from typing import Any, TextIO, cast

from txraft.util.streams import open_closed_streams


class OutputFailed(OSError):
    """Stdout can't be written. A command lets this pass, or returns a status; `run_script` reports it in both cases."""


class _Stdout:
    """Stands in for stdout, so that its errors differ from those of files and sockets."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self.error: OSError | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> Any:
        try:
            return self._watched(self._stream.write, text)
        except UnicodeEncodeError:
            # Such as in a pipe on Windows, whose encoding has only 256 characters.
            return self.write(text.encode(self._stream.encoding, "backslashreplace").decode(self._stream.encoding))

    def flush(self) -> None:
        self._watched(self._stream.flush)

    def _watched(self, method: Callable[..., object], *arguments: object) -> object:
        try:
            return method(*arguments)
        except OSError as error:
            self.error = error
            raise OutputFailed(*error.args) from None


def is_broken_pipe(error: OSError, descriptor: int) -> bool:
    """Return whether a write has failed because the reader has ended. Windows reports that as EINVAL."""
    return error.errno == errno.EPIPE or (error.errno == errno.EINVAL and stat.S_ISFIFO(os.fstat(descriptor).st_mode))


def run_script(name: str, run: Callable[[], int]) -> int:
    """Run a console script. Return its exit status, or 1 if it has ended because stdout fails."""
    open_closed_streams()
    stdout = _Stdout(sys.stdout)
    try:
        with contextlib.redirect_stdout(cast(TextIO, stdout)):
            try:
                return run()
            finally:
                if stdout.error is None:
                    stdout.flush()
    except OutputFailed:
        return 1
    finally:
        if stdout.error is not None:
            if not is_broken_pipe(stdout.error, stdout.fileno()):
                why = f"can't write the output: {stdout.error.strerror}. What the command has changed stays changed"
                print(f"{name}: {why}", file=sys.stderr)
            # Without this, Python would fail again when it flushes at its exit.
            os.dup2(os.open(os.devnull, os.O_WRONLY), stdout.fileno())
