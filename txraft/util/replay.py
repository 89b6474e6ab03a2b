"""
A thread-local flag that is set while replaying entries from before the server's start. Only logging may depend on it.
"""

import threading

MARK = "(replay) "
"""The prefix for log messages that are emitted during a replay, in the text log format."""


class _Replay(threading.local):
    is_on = False


replay = _Replay()
