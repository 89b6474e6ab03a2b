"""Handles stdout write errors in the console scripts, such as a full disk, or a reader like `head` that has exited."""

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
    """Stdout can't be written. `run_script` reports the error, whether a command propagates it or returns a status."""


class _Stdout:
    """Wraps stdout to raise `OutputFailed`, so that its errors can be told apart from those of files and sockets."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self.error: OSError | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> Any:
        try:
            return self._watched(self._stream.write, text)
        except UnicodeEncodeError:
            # This happens, for example, with a pipe on Windows, whose encoding has only 256 characters.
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
    """Return whether a write failed because the pipe's reader has exited. Windows reports that as EINVAL."""
    return error.errno == errno.EPIPE or (error.errno == errno.EINVAL and stat.S_ISFIFO(os.fstat(descriptor).st_mode))


def run_script(name: str, run: Callable[[], int]) -> int:
    """
    Call a console script's `run` function and return its exit status, or 1 if it was aborted by a stdout write error.
    """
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
                why = f"can't write the output: {stdout.error.strerror}. Any changes that the command made remain"
                print(f"{name}: {why}", file=sys.stderr)
            # Otherwise Python would fail again when it flushes stdout at exit.
            os.dup2(os.open(os.devnull, os.O_WRONLY), stdout.fileno())
