"""
Terminates a child process immediately when its parent dies, even by `kill -9`.

Three kinds of children don't use this. A fork of a running server starts no thread, and checks its parent whenever it
reports progress. A `raftctl dev` server first gets time for a clean shutdown. The watchdog of `raftctl lock` must
outlive its parent, in order to terminate the command.
"""

import contextlib
import os
import signal
import threading
import time

_POLL_S = 0.2
_PR_SET_PDEATHSIG = 1


def die_with_parent(parent: int) -> None:
    """
    Make this child process exit when its parent dies, even if the user's code is stuck in an endless loop.

    Start the child from a thread that outlives it, because Linux kills the child as soon as that thread ends.

    :param parent: the parent's process id, as passed down by the parent, which may have died already.
    """
    with contextlib.suppress(ImportError, AttributeError, OSError):
        import ctypes

        # Only Linux has this. Unlike the polling thread, it also works while C code holds the GIL.
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(_POLL_S)
        os._exit(1)

    threading.Thread(target=watch, daemon=True).start()
