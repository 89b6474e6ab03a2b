"""What Python still allows while the program ends. An embedded server may start or stop that late."""

import _thread
import os
import threading


def refuses_threads() -> bool:
    """Return whether Python refuses new threads and forks, as early releases of 3.12 do after the main thread's end."""
    try:
        if not threading.main_thread().is_alive():
            _thread.start_new_thread(int, ())
    except RuntimeError:
        return True
    return False


def can_fork() -> bool:
    """Return whether this process can fork."""
    return hasattr(os, "fork") and not refuses_threads()
