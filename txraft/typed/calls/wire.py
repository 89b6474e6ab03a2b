"""
The wire protocol between a client and a server, on the port for typed state machines.

Each message is one frame (`txraft.formats.framing`) with a msgpack array. Its first item is the message's type. Many
messages may travel in one frame, as `Requests` or `Replies`, if the receiver has said that it understands these. Early
releases don't.

The client first says `Hello`, and may repeat it at any time. It numbers its other requests, and may send many of them
before the first reply. Replies may come in any order.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from functools import cache
from hashlib import blake2b
from typing import Any, Generic, TypeVar

import msgspec

from txraft.errors import ProtocolError
from txraft.formats.framing import FramingError, Splitter, frame

VERSION = 1
DEFAULT_PORT = 29921

MAX_PENDING = 4096
MAX_PENDING_BYTES = 4 << 20
"""A client sends no further request while this many requests or bytes are pending. A single request may be larger."""

MAX_JOINED_BYTES = 1 << 20
"""
Messages are joined only up to this size, since more would save little. A frame to a server must also fit
`max_command_bytes`.
"""
JOINED_OVERHEAD_BYTES = 80
"""A joined request is at most this much longer than the command or the query in it."""

MAX_WATCHES = 10_000
MAX_WATCH_BYTES = 4096
"""How many watches a client may have at a time, and how long the query of each may be."""

MAX_RESULT_BYTES = 64 << 20
MAX_OVERHEAD_BYTES = 1024
"""A frame is at most this much longer than the command, the query or the result in it."""


class _Message(msgspec.Struct, array_like=True, gc=False):
    pass


class Hello(_Message, tag=0):
    """
    The client's handshake, with its protocol version, credentials and capabilities.

    :ivar joins: the client understands `Replies`, which has several replies in one frame.
    :ivar user: empty if the client doesn't log in.
    :ivar packs: the client understands `Costs`.
    :ivar scouts: the client looks for another server by itself after `Welcome.is_cut_off`.
    :ivar withdraws: the client sends `Forget` for each command that it gives up, so its requests may wait in the
        server's queue.
    """

    version: int
    joins: bool = False
    user: str = ""
    password: str = ""
    packs: bool = False
    scouts: bool = False
    withdraws: bool = False


class Open(_Message, tag=1):
    """A request to open a client session, in which a retried command is applied only once."""

    id: int


class Command(_Message, tag=2):
    """A request to apply a command in a client session. See `RaftNode.propose_in_session`."""

    id: int
    session: str
    sequence: int
    lowest: int
    body: bytes


class Pack(Command, tag=7):
    """
    A command whose body has several calls, see `txraft.typed.calls.packs`.

    A client sends packs only after it has got `Costs`.
    """


class Query(_Message, tag=3):
    """A request for a linearizable read."""

    id: int
    body: bytes


class StaleQuery(_Message, tag=8):
    """
    A request to read from this server's local state, if that state is at most `max_age_ms` old.

    Only a server with `Welcome.answers_stale` understands this request. See `txraft.node.requests.stale`.
    """

    id: int
    body: bytes
    max_age_ms: int


class Watch(_Message, tag=4):
    """
    A long poll: a linearizable read that returns as soon as its answer differs from the one the client has seen.

    `seen` is the `digest` of that answer, or empty. If the answer is still the same, the server first says `Unchanged`.
    """

    id: int
    request: bytes
    seen: bytes


class Cause(IntEnum):
    """Why a client withdraws a request with `Forget`."""

    GIVEN_UP = 0
    """The call is cancelled, or its timeout is near."""
    MUST_RUN = 1
    """A caller has left, but the command is still wanted. If it is queued, the server admits it at once."""
    MOVES = 2
    """The client will send the command again: to another server, or without the other calls of its pack."""


class Forget(_Message, tag=5):
    """
    Cancels the request `id`. A cancelled `Watch` gets a refusal, unless its result is already on the way.

    From release 0.6 on, `Forget` also ends a slow query. The query still gets a reply, which may be an error.

    From release 0.9 on, it also withdraws a request that waits in the server's queue, and the reply is `OVERLOADED`.
    Any other command goes on.
    """

    id: int
    cause: Cause = Cause.GIVEN_UP


class Requests(_Message, tag=6):
    """Several requests in one frame. This costs both sides much less than a frame for each."""

    messages: list[Command | Pack | Query]


Request = Hello | Open | Command | Pack | Query | StaleQuery | Watch | Forget

JOINABLE = (Command, Query)
"""The requests that may travel in `Requests`."""


class Welcome(_Message, tag=0):
    """
    The server's reply to the handshake (`Hello`), with the cluster's addresses, and its own capabilities and status.

    :ivar servers: the known addresses at which the cluster's servers serve clients.
    :ivar leader: the leader's address; empty if it is unknown, or if this server leads.
    :ivar max_command_bytes: longer commands and queries are refused.
    :ivar joins: the server understands `Requests`.
    :ivar no_commands: why the client's user may send no commands, or empty. `no_queries` is the same for queries.
    :ivar cluster_id: empty if the server belongs to no cluster yet; None before release 0.3.
    :ivar answers_stale: the server understands `StaleQuery`.
    :ivar is_cut_off: another server may answer sooner. This server is a follower whose state machine is behind, or it
        has had no leader for longer than an election takes. In the latter case, it tells waiting clients unasked.

    The other fields help a client whose server is silent; see `txraft.client.silence`.

    :ivar term: the leader's term; 0 if the server knows no leader; None before release 0.8.
    :ivar address: this server's own address in `servers`.
    :ivar was_busy: this server has just applied a slow command, so other servers may be silent for the same reason.
    :ivar was_stalled: a recent command has taken seconds, so a client needn't blame its query for a long silence.
    """

    version: int
    servers: tuple[str, ...]
    leader: str
    max_command_bytes: int
    joins: bool = False
    no_commands: str = ""
    no_queries: str = ""
    cluster_id: str | None = None
    answers_stale: bool = False
    is_cut_off: bool = False
    term: int | None = None
    address: str = ""
    was_busy: bool = False
    was_stalled: bool = False


class Opened(_Message, tag=1):
    """
    The reply with a new session's id.

    A command's sequence number must be less than `window` ahead of the lowest one whose answer the client still wants.
    """

    id: int
    session: str
    window: int


class Result(_Message, tag=2, omit_defaults=True):
    """
    What the state machine returned for a command or a query.

    If the active version doesn't have the call, `methods` describes the active methods; see
    `txraft.typed.calls.narrowing`. From release 0.5 on, the server then also sends the active `version` and its
    `marks`; see `txraft.typed.model.numbering`.
    """

    id: int
    outcome: bytes
    methods: bytes = b""
    version: int = 0
    marks: dict[str, int] | None = None


class Reason(IntEnum):
    """Why a request has no result."""

    NOT_LEADER = 0
    """Nothing was done. Ask the server at `Refused.leader`, or any other if that is empty."""
    OVERLOADED = 1
    """Nothing was done. Repeat the request later."""
    SESSION_EXPIRED = 2
    """Nothing was done. Open a new session."""
    OUTCOME_UNKNOWN = 3
    """The command may or may not be applied. Repeat it in its session."""
    RESULT_LOST = 4
    """The command may have been applied, but there will never be a result."""
    REFUSED = 5
    """Nothing was done, and repeating the request doesn't help."""


class Refused(_Message, tag=3):
    """The error reply to a request. `reason` tells the client whether to retry, and `text` explains it to people."""

    id: int
    reason: Reason
    text: str
    leader: str = ""


class Unchanged(_Message, tag=4):
    """Tells the client that a watched query still has the answer it has seen. The result follows after a change."""

    id: int


class Replies(_Message, tag=5):
    """Several replies in one frame."""

    messages: list[Result | Refused]


class Costs(_Message, tag=6):
    """
    Reports how long each command takes, so that the client can size its batches of calls (packs).

    This message also tells the client that the cluster accepts packs. A server sends it regularly to a client that has
    several commands pending.

    `call_us` has the microseconds that a call has lately taken, by the name of each command that has run on the server.
    """

    call_us: dict[str, int]


Reply = Welcome | Opened | Result | Refused | Unchanged | Costs

T = TypeVar("T")
_JOINED = Requests, Replies
_encoder = msgspec.msgpack.Encoder()
_decoder_of = cache(msgspec.msgpack.Decoder)


def digest(outcome: bytes) -> bytes:
    """Return the hash of a query's outcome, with which a watch (`Watch.seen`) detects that the outcome has changed."""
    return blake2b(outcome, digest_size=16).digest()


def encode(message: Request | Reply | Requests | Replies) -> bytes:
    """Encode a message as one frame for the wire."""
    return frame(_encoder.encode(message))


def encode_all(messages: Sequence[Request | Reply], size: int, max_bytes: int = MAX_JOINED_BYTES) -> bytes:
    """
    Encode messages as one shared frame, or as a frame each if together they might exceed `max_bytes`.

    The receiver must have announced in its handshake (`joins`) that it understands shared frames.

    :param messages: only commands and queries, or only results and refusals.
    :param size: how long the commands, queries or results in them are together.
    """
    if len(messages) == 1 or size + len(messages) * JOINED_OVERHEAD_BYTES > max_bytes:
        return b"".join(map(encode, messages))
    kind: Any = Requests if isinstance(messages[0], JOINABLE) else Replies
    return encode(kind(messages))


class Reader(Generic[T]):
    """Reads the messages of one stream. `kind` is `Request` or `Reply`, and `max_bytes` limits a frame."""

    def __init__(self, kind: Any, max_bytes: int) -> None:
        self._splitter = Splitter(max_bytes)
        self._decoder = _decoder_of(kind | (Requests if kind == Request else Replies))

    def feed(self, data: bytes) -> list[T]:
        """
        Add a chunk of the stream. Return the messages that are complete now.

        :raises ProtocolError: the stream is broken, and can't be used any more.
        """
        messages: list[T] = []
        try:
            for payload in self._splitter.feed(data):
                message = self._decoder.decode(payload)
                if type(message) in _JOINED:
                    messages += message.messages
                else:
                    messages.append(message)
        except (FramingError, msgspec.MsgspecError, RecursionError) as error:
            raise ProtocolError(str(error)) from error
        return messages
