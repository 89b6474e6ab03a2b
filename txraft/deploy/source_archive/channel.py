"""
The protocol between a server and its replay child process, over a socket pair. The child requests each piece of data,
so neither side holds more than one piece in memory.

The server first sends `JOB`. It answers each `NEXT` with `SESSIONS`, `CHUNK` or `RUNS`, or with `END` after the last
piece of each of those three. The child sends the new snapshot as `SESSIONS` and `CHUNK`, and then `END`.

A *directed* child, which the server controls step by step, receives the snapshot in the same way. After that, each
answer to `NEXT` is an instruction: apply `RUNS`, send a `DIGEST`, or `SAVE` the state as `SESSIONS` and `CHUNK`. See
`txraft.server.history`. `OUTCOMES` and `REPORT` belong to `txraft.server.rehearsal.child`.
"""

from __future__ import annotations

import enum
import socket
import struct
from collections.abc import Iterable, Iterator

import msgspec

from txraft.core.log import EntryKind, EntryRun
from txraft.deploy.replay.replay_job import ReplayRequest
from txraft.sessions.active_code import Activate
from txraft.user_code.references import Reference

PIECE_BYTES = 256 << 10
STEP = 16
"""Long batches of entries are split after this many entries, so that each message stays small."""
POSITION = "txraft.position"
"""
The file in the child's directory that holds the index of the entry being applied, as 8 bytes; 0 if there is none.

The server reads it after a failure. Sending a message for each entry instead would make the child wait for the server's
GIL.
"""
IMPORTING = "it was imported"
"""The content of `ALIVE` while the child imports the user's code and builds the machine."""

_HEAD = struct.Struct("!BQ")
_ENTRY_BYTES = 64
"""The estimated overhead of one entry in a message, in addition to its command."""

_Run = tuple[int, int, EntryKind, int, list[bytes], int]


class Kind(enum.IntEnum):
    """
    The type of a message between a server and the child process that replays its log.

    `ALIVE` is a heartbeat that describes what the child is doing, and `FAILED` carries an error message.
    """

    JOB = 1
    NEXT = 2
    SESSIONS = 3
    CHUNK = 4
    RUNS = 5
    END = 6
    ALIVE = 7
    FAILED = 8
    DIGEST = 9
    SAVE = 10
    OUTCOMES = 11
    REPORT = 12


class Job(msgspec.Struct):
    """
    The server's first message to a child process: which source archive to load, and what to replay with it.

    :ivar request: what to replay. With None, the child only builds the state machine, to test the archive.
    :ivar installed: how to import a built-in state machine, which then runs instead of an archive; otherwise None.
    """

    code: Activate
    request: ReplayRequest | None
    is_directed: bool = False
    installed: Reference | None = None


def send(connection: socket.socket, kind: Kind, data: bytes = b"") -> None:
    """Send one message between a server and its child process. :raises OSError: the socket failed or timed out."""
    connection.sendall(_HEAD.pack(kind, len(data)))
    rest = memoryview(data)
    while rest:
        # With `send`, the timeout restarts at each call. With `sendall`, it would limit the whole message.
        rest = rest[connection.send(rest) :]


def receive(connection: socket.socket) -> tuple[Kind, bytes]:
    """Wait for the next message, and return its type and data. :raises OSError: the socket failed or was closed."""
    kind, length = _HEAD.unpack(_exactly(connection, _HEAD.size))
    return Kind(kind), _exactly(connection, length)


def _exactly(connection: socket.socket, length: int) -> bytes:
    pieces = []
    while length:
        pieces.append(connection.recv(min(length, 1 << 20)))
        if not pieces[-1]:
            raise ConnectionResetError
        length -= len(pieces[-1])
    return b"".join(pieces)


def encode_runs(runs: Iterable[EntryRun]) -> Iterator[bytes]:
    """Encode log entries for the child process, as messages of about `PIECE_BYTES` each, to limit memory use."""
    piece: list[_Run] = []
    size = 0
    for run in runs:
        for at in range(0, len(run.commands), STEP):
            commands = run.commands[at : at + STEP]
            piece.append((run.first_index + at, run.term, run.kind, run.time_ms, commands, run.elapsed_ms))
            size += sum(map(len, commands)) + _ENTRY_BYTES * len(commands)
            if size >= PIECE_BYTES:
                yield msgspec.msgpack.encode(piece)
                piece = []
                size = 0
    if piece:
        yield msgspec.msgpack.encode(piece)


def decode_runs(piece: bytes) -> list[EntryRun]:
    """Decode one message that `encode_runs` has made, and return its batches of consecutive log entries."""
    return [EntryRun(*fields) for fields in msgspec.msgpack.decode(piece, type=list[_Run])]
