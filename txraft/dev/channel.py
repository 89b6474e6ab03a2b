"""
The protocol between `raftctl dev` and its servers, and a helper that saves a copy of the code for a later start.

A server sends messages as marked lines on its stdout, so they stay in order with its log. The marker is random, since
the program may print text from a client. Each reply is a line of JSON on the server's stdin.
"""

from __future__ import annotations

import contextlib
import enum
import json
import os
import pathlib
import select
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

from txraft.server.process import outlets

_POLL_MS = 100


class Message(enum.StrEnum):
    """The kinds of message that a server sends to `raftctl dev`."""

    FILE = enum.auto()  # The path and hash of a file that the code depends on. A hash of None retracts the file.
    SLOW = enum.auto()  # The current stack of a slow import.
    REFUSED = enum.auto()  # Why the code can't serve.
    LOADED = enum.auto()  # The code's identity, its version, and what deploying it requires. The reply is a `Step`.
    CARRIED = enum.auto()  # The fields of `Carried`. The reply is the next `Step`.
    PAUSE = enum.auto()  # A breakpoint was hit. Reply: True to open a prompt, False to print advice, None to skip.
    SHOW = enum.auto()  # Output from the debugger.
    READ = enum.auto()  # Requests a line of input from the user. The reply is empty at end of file.
    RESUME = enum.auto()  # The prompt has closed.


class Step(enum.StrEnum):
    """
    What `raftctl dev` tells a process to do after it has loaded the code. It is sent as a list: `[step, *arguments]`.
    """

    SERVE = enum.auto()
    DRY_RUN = enum.auto()  # Find out which data the class would drop.
    CARRY_OVER = enum.auto()  # Convert the stopped servers' data. Arguments: the losses that the user accepted.
    UNDO = enum.auto()  # Convert the data back to the old class. Arguments: the failed class's `Carried` fields.


class Carried(NamedTuple):
    """
    The result of an attempt to convert the stored data for an edited class.

    :ivar losses: how much data the class drops, by names such as `Bank.notes`.
    :ivar last_index: the last index of the new snapshot; 0 if the data wasn't changed.
    :ivar backup: the path of a file with the old data.
    :ivar notes: messages to show to the user.
    """

    losses: dict[str, str]
    last_index: int = 0
    backup: str = ""
    notes: Sequence[str] = ()


class Channel:
    """
    The server's end of the channel to `raftctl dev`. It takes over stdin, and gives the user's code /dev/null instead.
    """

    def __init__(self, mark: str) -> None:
        self._mark = mark.encode()
        self._input, self._output = os.dup(0), os.dup(1)
        with open(os.devnull, "rb") as null:
            os.dup2(null.fileno(), 0)

    def tell(self, kind: Message, *values: object) -> None:
        """Send a message, unless `raftctl dev` has ended."""
        data = self._mark + json.dumps([kind, *values]).encode() + b"\n"
        # The message must not overtake the log, or land inside one of its lines.
        outlets.drain()
        with contextlib.suppress(OSError):
            while data:
                data = data[os.write(self._output, data) :]

    def ask(self, kind: Message, *values: object, gives_up: Callable[[], bool] = bool) -> Any:
        """
        Send a message, and block until the reply. Return None if `raftctl dev` has exited or `gives_up` returns True.
        """
        self.tell(kind, *values)
        poll, line = select.poll(), b""
        poll.register(self._input, select.POLLIN)
        while not gives_up():
            if poll.poll(_POLL_MS):
                if not (data := os.read(self._input, 4096)):
                    break
                if (line := line + data).endswith(b"\n"):
                    return json.loads(line)
        return None


def write_files(directory: str, files: dict[str, bytes], secrets: Collection[str]) -> None:
    """
    Write a copy of the user's code to `directory`, from which servers can be restarted.

    `files` maps relative paths to their contents. Those in `secrets` are readable only by their owner.
    """
    for name, data in files.items():
        # Errors can be ignored: an incomplete copy has a different identity, so it is never started.
        with contextlib.suppress(OSError):
            # The files may contain secrets.
            pathlib.Path(directory).mkdir(0o700, parents=True, exist_ok=True)
            (path := pathlib.Path(directory, name)).parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(data)
            # `copy-code` recognizes a secret by its file mode.
            path.chmod(0o600 if name in secrets else 0o644)
