"""
Terminates a process when its parent dies, even by `kill -9`. It watches a pipe whose write end only the parent holds.
"""

import os
import signal
import time

_POLL_S = 0.05


def end_with_parent(pipe: int, grace_s: float) -> None:
    """
    Start a new process group, and terminate it when `pipe` closes. Call this before starting threads or opening files.

    When the pipe closes, this process gets SIGTERM. Once it has exited, or after `grace_s`, the whole group gets
    SIGKILL. A forked child watches the pipe, since a thread can't run while C code holds the GIL. If this process exits
    first, the parent must close the pipe, which then ends only the watching child.
    """
    os.setpgrp()
    watched = os.getpid()
    if os.fork():
        os.close(pipe)
        return
    try:
        # Close the standard streams, since the parent waits for them to reach end of file.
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
