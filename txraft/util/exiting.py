"""
Checks whether threads and forks still work during interpreter shutdown. An embedded server may start or stop then.
"""

import _thread
import os
import threading


def refuses_threads() -> bool:
    """Return whether Python refuses new threads and forks, as early 3.12 releases do once the main thread has ended."""
    try:
        if not threading.main_thread().is_alive():
            _thread.start_new_thread(int, ())
    except RuntimeError:
        return True
    return False


def can_fork() -> bool:
    """Return whether this process can fork."""
    return hasattr(os, "fork") and not refuses_threads()
