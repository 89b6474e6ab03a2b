"""
The wire protocol between a client and a server, on the port for typed state machines.

Each message is one frame (`txraft.formats.framing`) containing a msgpack array, whose first item is the message type.
Several messages may share one frame, as `Requests` or `Replies`, if the receiver has announced that it supports these.
Early releases don't.

The client first sends `Hello`, and may repeat it at any time. It numbers its other requests, and may pipeline them
without waiting for replies. Replies may arrive in any order.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from functools import cache
from hashlib import blake2b
from typing import Annotated, Any, Generic, TypeVar

import msgspec

from txraft.errors import ProtocolError
from txraft.formats.framing import FramingError, Splitter, frame

VERSION = 1
DEFAULT_PORT = 29921

MAX_PENDING = 4096
MAX_PENDING_BYTES = 4 << 20
"""
A client sends no further request while `MAX_PENDING` requests or this many bytes are pending.

A single request may be larger.
"""

MAX_JOINED_BYTES = 1 << 20
"""
The size limit for combining messages into one frame, since larger frames would save little.

A frame that is sent to a server must also fit `max_command_bytes`.
"""
JOINED_OVERHEAD_BYTES = 80
"""The maximum overhead of a request in a shared frame, beyond the length of its command or query."""

MAX_WATCHES = 10_000
MAX_WATCH_BYTES = 4096
"""The maximum number of concurrent watches per client, and the maximum size of a watched query."""

MAX_RESULT_BYTES = 64 << 20
MAX_OVERHEAD_BYTES = 1024
"""The maximum overhead of a frame, beyond the length of the command, query or result in it."""

NO_KEYS = "the server {} doesn't accept idempotency keys from Python clients yet; upgrade it to txraft 0.16"

_Hash = Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]


class _Message(msgspec.Struct, array_like=True, gc=False):
    pass


class Hello(_Message, tag=0):
    """
    The client's handshake, with its protocol version, credentials and capabilities.

    :ivar joins: the client understands `Replies`, which has several replies in one frame.
    :ivar user: empty if the client doesn't log in.
    :ivar packs: the client understands `Costs`.
    :ivar scouts: the client looks for another server by itself when it receives `Welcome.is_cut_off`.
    :ivar withdraws: the client sends `Forget` for each command that it abandons, so the server may queue its requests.
    :ivar rules: the ids of the constraints and validators that the client runs; the server runs all others. None before
        release 0.16. See `txraft.typed.calls.receiving`.
    """

    version: int
    joins: bool = False
    user: str = ""
    password: str = ""
    packs: bool = False
    scouts: bool = False
    withdraws: bool = False
    rules: frozenset[int] | None = None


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
    A command whose body is a batch of calls; see `txraft.typed.calls.packs`.

    A client sends packs only after it has received `Costs`.
    """


class Key(_Message):
    """An idempotency key, with the hashes of its call. See `txraft.typed.calls.keys`."""

    name: bytes
    arguments_hash: _Hash
    values_hash: _Hash


class Keyed(_Message, tag=9):
    """A request to apply a command once for its key, outside the session. Send it only after `Welcome.key_age_ms`."""

    id: int
    body: bytes
    key: Key


class Query(_Message, tag=3):
    """A request for a linearizable read."""

    id: int
    body: bytes


class StaleQuery(_Message, tag=8):
    """
    A request to read from this server's local state, if that state is at most `max_age_ms` old.

    See `txraft.node.requests.stale`.
    """

    id: int
    body: bytes
    max_age_ms: int


class Watch(_Message, tag=4):
    """
    A long poll: a linearizable read that returns as soon as its answer differs from the one the client has seen.

    `seen` is the `digest` of that answer, or empty. If the answer hasn't changed yet, the server first sends
    `Unchanged`.
    """

    id: int
    request: bytes
    seen: bytes


class Cause(IntEnum):
    """Why a client withdraws a request with `Forget`."""

    GIVEN_UP = 0
    """The call was cancelled, or is about to time out."""
    MUST_RUN = 1
    """The caller no longer waits, but the command must still run. If it is queued, the server admits it immediately."""
    MOVES = 2
    """The client will resend the command, either to another server or without the other calls of its pack."""


class Forget(_Message, tag=5):
    """
    Cancels the request `id`. A cancelled `Watch` gets a refusal, unless its result is already on the way.

    From release 0.6 on, `Forget` also aborts a slow query. The query still gets a reply, which may be an error.

    From release 0.9 on, it also withdraws a request that is waiting in the server's queue, and the reply is
    `OVERLOADED`. A command that isn't queued continues to run.
    """

    id: int
    cause: Cause = Cause.GIVEN_UP


class Requests(_Message, tag=6):
    """Several requests in one frame. This costs both sides much less than a frame for each."""

    messages: list[Command | Pack | Query]


Request = Hello | Open | Command | Pack | Keyed | Query | StaleQuery | Watch | Forget

JOINABLE = (Command, Query)
"""The request types that can be combined into one `Requests` frame."""


class Welcome(_Message, tag=0):
    """
    The server's reply to the handshake (`Hello`), with the cluster's addresses, and its own capabilities and status.

    :ivar servers: the known addresses at which the cluster's servers serve clients.
    :ivar leader: the leader's address; empty if it is unknown, or if this server is the leader.
    :ivar max_command_bytes: longer commands and queries are refused.
    :ivar joins: the server understands `Requests`.
    :ivar key_age_ms: the server's `idempotency_age`; 0 before release 0.16, which introduced `Keyed`.
    :ivar no_commands: why the client's user may not send commands, or empty. `no_queries` is the same for queries.
    :ivar cluster_id: empty if the server doesn't belong to a cluster yet; None before release 0.3.
    :ivar answers_stale: always true. Clients before release 0.15 read it.
    :ivar is_cut_off: another server may answer sooner. Either this server is a follower whose state machine or disk is
        lagging, or it has had no leader for longer than an election takes. In the latter case, it sends an unsolicited
        `Welcome` to waiting clients.

    These fields help a client whose server has stopped responding; see `txraft.client.silence`.

    :ivar term: the leader's term; 0 if the server knows no leader; None before release 0.8.
    :ivar address: this server's own address in `servers`.
    :ivar was_busy: this server has just applied a slow command, so other servers may be silent for the same reason.
    :ivar was_stalled: a recent command took seconds, so if a server was unresponsive for a long time, the client's
        query wasn't necessarily the cause.

    These let a client detect that its types differ from the servers'; see `txraft.typed.model.numbering`.

    :ivar meanings: `encode_meanings` of the class that this server runs. It is empty before release 0.14, and for a
        client that may not read. So is `marks`, which has the active marks.
    :ivar is_provisional: a different class may answer the calls, because this server is starting or forwards them.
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
    meanings: bytes = b""
    marks: dict[str, int] = {}
    is_provisional: bool = False
    key_age_ms: int = 0


class Opened(_Message, tag=1):
    """
    The reply to `Open`, with the new session's id.

    A command's sequence number must be less than `window` ahead of the lowest one whose answer the client still needs.
    """

    id: int
    session: str
    window: int


class Result(_Message, tag=2, omit_defaults=True):
    """
    What the state machine returned for a command or a query.

    If the active version doesn't have the call, `methods` describes the active methods; see
    `txraft.typed.calls.narrowing`. From release 0.5 on, the server then also sends the active `version` and its
    `marks`, and from release 0.14 on, its class's `meanings`; see `txraft.typed.model.numbering`. From release 0.15 on,
    `parts` has each part's active version, by path. `has_run` is true if a command was executed with the key of this
    `Keyed`.
    """

    id: int
    outcome: bytes
    methods: bytes = b""
    version: int = 0
    marks: dict[str, int] | None = None
    meanings: bytes = b""
    parts: dict[str, int] | None = None
    has_run: bool = False


class Reason(IntEnum):
    """The reason why a request was refused or has no result, which tells the client whether and how to retry."""

    NOT_LEADER = 0
    """The request had no effect. Retry at `Refused.leader`, or at any other server if that field is empty."""
    OVERLOADED = 1
    """The request had no effect. Retry it later."""
    SESSION_EXPIRED = 2
    """The request had no effect. Open a new session."""
    OUTCOME_UNKNOWN = 3
    """The command may or may not be applied. Retry it in its session."""
    RESULT_LOST = 4
    """The command may have been applied, but there will never be a result."""
    REFUSED = 5
    """The request had no effect, and retrying won't help."""
    # Only `Keyed` gets the following reasons. Each stands for the exception of the same name.
    KEY_REUSED = 6
    TOO_MANY_KEYS = 7
    NOT_ALLOWED = 8
    UPGRADE_PENDING = 9


class Refused(_Message, tag=3):
    """
    The error reply to a request. `reason` tells the client whether to retry, and `text` explains it to people.

    :ivar invalid: the arguments of a `ValidationError`, if that is the cause. Releases before 0.16 ignore them.
    :ivar wait_ms: see `TooManyKeys`.
    """

    id: int
    reason: Reason
    text: str
    leader: str = ""
    invalid: tuple[str, str, str] | None = None
    wait_ms: int = 0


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

    `call_us` maps the name of each command that has run on the server to its recent duration per call, in microseconds.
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
    Encode messages as one shared frame, or as one frame each if together they might exceed `max_bytes`.

    The receiver must have announced in its handshake (`joins`) that it understands shared frames.

    :param messages: only commands and queries, or only results and refusals.
    :param size: the total length of the commands, queries or results in the messages, in bytes.
    """
    if len(messages) == 1 or size + len(messages) * JOINED_OVERHEAD_BYTES > max_bytes:
        return b"".join(map(encode, messages))
    kind: Any = Requests if isinstance(messages[0], JOINABLE) else Replies
    return encode(kind(messages))


class Reader(Generic[T]):
    """Decodes a byte stream into messages. `kind` is `Request` or `Reply`, and `max_bytes` limits the frame size."""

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
