"""
How `raftctl dev` and its servers talk, and how they copy the code for a later start.

The server's messages are marked lines in its output, so they keep their order with its log. The mark is random, since
the program may print a client's text. Each answer is a line of JSON on the server's input.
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
    """What a server tells `raftctl dev`."""

    FILE = enum.auto()  # The path and the digest of a file that the code depends on. With None, it no longer does.
    SLOW = enum.auto()  # The stack of an import that takes long.
    REFUSED = enum.auto()  # Why the code can't serve.
    LOADED = enum.auto()  # The code's identity, its version, and what a deployment would need. See `Step`.
    CARRIED = enum.auto()  # The fields of `Carried`. The answer is the next `Step`.
    PAUSE = enum.auto()  # A breakpoint. The answer is True for a prompt, False for advice, and None for neither.
    SHOW = enum.auto()  # A text of the debugger.
    READ = enum.auto()  # The answer is a line of the user's, or empty at the end of the input.
    RESUME = enum.auto()  # The prompt has closed.


class Step(enum.StrEnum):
    """What a process that has loaded the code does next. The answer is a list that begins with the step."""

    SERVE = enum.auto()
    DRY_RUN = enum.auto()  # Find out which data the class would drop.
    CARRY_OVER = enum.auto()  # Give the stopped servers' data to the class. The names of the agreed losses follow.
    UNDO = enum.auto()  # Give it back to the old class. The fields of the failed class's `Carried` follow.


class Carried(NamedTuple):
    """
    The result of an attempt to carry the data over to a new class.

    :ivar losses: how much data the class drops, by names such as `Bank.notes`.
    :ivar last_index: the last entry of the new snapshot; 0 if the data is unchanged.
    :ivar backup: the path of a file with the old data.
    :ivar notes: sentences for the user.
    """

    losses: dict[str, str]
    last_index: int = 0
    backup: str = ""
    notes: Sequence[str] = ()


class Channel:
    """The server's end. It takes stdin away from the user's code."""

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
        """Send a message, and block for its answer. Return None if `raftctl dev` has ended, or `gives_up` says so."""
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
    """Write a copy of the user's code, from which servers can start again. The keys are relative paths."""
    for name, data in files.items():
        # An incomplete copy has another identity, and never starts.
        with contextlib.suppress(OSError):
            # The files may have secrets.
            pathlib.Path(directory).mkdir(0o700, parents=True, exist_ok=True)
            (path := pathlib.Path(directory, name)).parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(data)
            # `copy-code` knows a secret by its mode.
            path.chmod(0o600 if name in secrets else 0o644)
