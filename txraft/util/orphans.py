"""
Ends a child process at once when its parent dies, even by `kill -9`.

Three kinds of children follow other rules. A fork of a running server starts no thread, and checks its parent with each
sign of life. A server of `raftctl dev` first gets time for a clean stop. The watchdog of `raftctl lock` must outlive
its parent, to end the command.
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

    :param parent: the parent's process id, as the parent has told it. It may have died already.
    """
    with contextlib.suppress(ImportError, AttributeError, OSError):
        import ctypes

        # Only Linux has this. Unlike a thread, it works while a function in C holds the interpreter.
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(_POLL_S)
        os._exit(1)

    threading.Thread(target=watch, daemon=True).start()
