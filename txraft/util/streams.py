"""Ensures that stdin, stdout and stderr are open."""

from __future__ import annotations

import os
import sys


def open_closed_streams() -> None:
    """
    Replace stdin, stdout and stderr by /dev/null, if this process was started without them, as by `>&-`.

    Call this before anything opens a file. Otherwise, that file would get the number of a closed stream, and a message
    of Python or of a child process could be written into it.
    """
    for name in ("stdin", "stdout", "stderr"):
        if getattr(sys, name) is None:
            # This takes the lowest free number, which is that of the stream.
            descriptor = os.open(os.devnull, os.O_RDWR)
            os.set_inheritable(descriptor, True)
            mode = "r" if name == "stdin" else "w"
            setattr(sys, name, os.fdopen(descriptor, mode, errors="backslashreplace", closefd=False))
