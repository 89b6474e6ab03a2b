"""Ends a process when its parent dies, even by `kill -9`. Only the parent holds the writing end of a pipe to it."""

import os
import signal
import time

_POLL_S = 0.05


def end_with_parent(pipe: int, grace_s: float) -> None:
    """
    Begin a process group, and end it when `pipe` closes. Call this before any thread starts or any file is opened.

    This process then gets SIGTERM. Once it has exited, or after `grace_s`, the whole group gets SIGKILL. A forked child
    watches the pipe, since a thread couldn't run while a function in C holds the interpreter. If this process exits
    first, the parent must close the pipe, which ends only that child.
    """
    os.setpgrp()
    watched = os.getpid()
    if os.fork():
        os.close(pipe)
        return
    try:
        # The parent waits for the end of the standard streams.
        os.closerange(0, 3)
        os.read(pipe, 1)
        if os.getppid() == watched:
            os.kill(watched, signal.SIGTERM)
            deadline = time.monotonic() + grace_s
            while os.getppid() == watched and time.monotonic() < deadline:
                time.sleep(_POLL_S)
            os.killpg(watched, signal.SIGKILL)
    finally:
        os._exit(0)
