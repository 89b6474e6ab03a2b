"""Whether this thread applies an entry that the server had before its start. Only what is logged may depend on that."""

import threading

MARK = "(replay) "
"""Begins each message of a replay in a log of text."""


class _Replay(threading.local):
    is_on = False


replay = _Replay()
