"""
Client sessions: a command that is sent again is executed only once. Thesis §6.3.

A log entry opens a session. Each command in the session has a sequence number. Servers keep the answers until the
client says that it has received them.

The log alone decides which sessions and answers exist. So all servers have the same session table at the same index.
Snapshots include the table. The limits are in the log entries, too: servers with different settings still agree.

**Log entries** of the kind SESSION. Numbers are big-endian:

    "o"  opens a session: 4 bytes nonce, 4 max_sessions, 4 max_answers
    "O"  the same, from release 0.3 on. This session notices two different commands with one sequence
    "c"  a command: 8 bytes index and 4 nonce of its session, 8 sequence, 8 lowest sequence whose answer is still
         wanted; then the command
    "p"  the same, from `Level.V0_4` on, for a pack of calls. Each of its outcomes may be as long as an answer
    "C", "P"  the same as "c" and "p", from `Level.V0_16` on, for a command that the receiving server has rewritten. It
         begins with 4 bytes: the CRC-32 of the command as its client sent it
    "u"  changes a user, see `txraft.sessions.users`
    "i"  a command with an idempotency key, see `txraft.sessions.idempotency`
    "j"  the same, from `Level.V0_5` on
    "k"  the same for a plugin's command, from `Level.V0_15` on

**The table in a snapshot.** The users come first, then the replica comparisons (`txraft.sessions.comparisons`), the
idempotency keys, and the sessions, least recently used first. Each session is followed by its answers:

    "o"  a session: 8 bytes index, 4 nonce, 8 lowest sequence, 4 max_answers
    "O"  the same, for a session that "O" has opened
    "a"  an answer: 8 bytes sequence, 4 length; then the answer, see `results`. In a session of the kind "O", 4
         bytes with the CRC-32 of the command follow
    "+"  the next piece of a long answer, which only a pack has: 8 bytes sequence, 4 length; then the piece
"""

from __future__ import annotations

import re
import struct
from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import chain, repeat
from typing import ClassVar, cast
from zlib import crc32

import attrs
import msgspec
from twisted.python.failure import Failure

from txraft.errors import AnswerNotKept, Overloaded, SessionExpired, SessionShared
from txraft.sessions.comparisons import CODE_LETTER, ComparisonTable, Point
from txraft.sessions.comparisons import LETTER as COMPARISONS
from txraft.sessions.idempotency import ENTRY_LETTERS as KEYED
from txraft.sessions.idempotency import LETTERS as OF_KEYS
from txraft.sessions.idempotency import KeyedCommand, KeyTable
from txraft.sessions.results import (
    MAX_ANSWER_BYTES,
    NotKeepable,
    decode_answer,
    encode_answer,
    encode_long_answer,
    encode_refusal,
    encode_short_answers,
)
from txraft.sessions.users import LETTER, ChangeKind, UserChange, UserTable

CHUNK_BYTES = 64 << 10
"""The approximate size of a chunk of the table in a snapshot."""

PIECE_BYTES = 256 << 10
"""A longer answer is split into pieces in a snapshot, because a chunk must fit into one record of the snapshot file."""

MAX_SEQUENCE = 2**64 - 1

MAX_ANSWERS_BYTES = 1 << 30
"""
The limit on the total size of the answers in all sessions.

Beyond it, commands are still executed only once, but their answers aren't stored. All servers must store the same
answers, so never change this.
"""

MIN_BATCH_COMMANDS = 8
"""The smallest batch for which `SessionTable.admit_all` is faster than calling `admit` for each command."""

_OPENING = struct.Struct(">III")
_COMMAND = struct.Struct(">cQIQQ")
_COMMAND_BYTES = _COMMAND.size
_SESSION_PREFIX_BYTES = struct.calcsize(">cQI")  # The length of the prefix that all commands of a session share.
_SESSION = struct.Struct(">QIQI")
_ANSWER = struct.Struct(">QI")
_CHECKSUM = struct.Struct(">I")
_OPEN, _OPEN_CHECKED, _IN_SESSION, _PACK, _ANSWERED, _PIECE = b"o", b"O", b"c", b"p", b"a", b"+"
_ID = re.compile(r"([1-9]\d{0,18})-([0-9a-f]{8})", re.ASCII)
_PENDING = b""
EXECUTE = object()
PENDING = object()

Key = tuple[int, int]
"""
Identifies a session: the index of the log entry that opened it, and a random nonce.

After a restore or a recovery, a cluster may reuse an index of the old cluster. The nonce tells their sessions apart.
"""


def id_of(key: Key) -> str:
    """Return the session id that clients use."""
    return f"{key[0]}-{key[1]:08x}"


@lru_cache(1024)
def key_of(session_id: str) -> Key:
    """Parse a session id into its `Key`. Raise `ValueError` if it is malformed."""
    found = _ID.fullmatch(session_id)
    if found is None:
        raise ValueError(f"{session_id!r} is not a session id; expected an index and 8 hexadecimal digits")
    return int(found[1]), int(found[2], 16)


@attrs.frozen
class Opening:
    """
    A log entry that opens a session. If there are then more than `max_sessions`, the least recently used ones expire.

    :ivar is_checked: whether the session rejects a different command that reuses the sequence number of a stored
        answer.
    """

    nonce: int
    max_sessions: int
    max_answers: int
    is_checked: bool = False

    def encode(self) -> bytes:
        return (_OPEN_CHECKED if self.is_checked else _OPEN) + _OPENING.pack(
            self.nonce, self.max_sessions, self.max_answers
        )


class SessionCommand(msgspec.Struct, frozen=True, gc=False):
    """
    An entry with a command in a session. Servers may forget the answers to sequences below `lowest`.

    1 <= `lowest` <= `sequence` <= `MAX_SEQUENCE`. A client may skip numbers.

    :ivar checksum: the CRC-32 of the client's command, if validation has changed it. A retry may then have different
        bytes, such as a new random id, and must still count as the same command.
    """

    session: Key
    sequence: int
    lowest: int
    command: bytes
    checksum: int | None = None
    letter: ClassVar[bytes] = _IN_SESSION

    @classmethod
    def of(cls, session_id: str, sequence: int, lowest: int, command: bytes) -> SessionCommand:
        """
        Validate the arguments, and return the entry for them.

        :raises ValueError: the session id or a sequence number is invalid.
        :raises TypeError: the command isn't bytes, or a sequence number isn't an integer.
        """
        if type(command) is not bytes:
            raise TypeError(f"a command is bytes, not {type(command).__name__}")
        if not (isinstance(sequence, int) and isinstance(lowest, int)):
            wrong = lowest if isinstance(sequence, int) else sequence
            raise TypeError(f"a sequence is an int, not {type(wrong).__name__}")
        if not 1 <= lowest <= sequence <= MAX_SEQUENCE:
            raise ValueError(
                f"session {session_id}: sequence={sequence} and lowest={lowest} are invalid; expected "
                "1 <= lowest <= sequence < 2**64"
            )
        return cls(key_of(session_id), sequence, lowest, command)

    def encode(self) -> bytes:
        index, nonce = self.session
        if self.checksum is None:
            return _COMMAND.pack(self.letter, index, nonce, self.sequence, self.lowest) + self.command
        head = _COMMAND.pack(self.letter.upper(), index, nonce, self.sequence, self.lowest)
        return head + _CHECKSUM.pack(self.checksum) + self.command


class SessionPack(SessionCommand, frozen=True, gc=False):
    """
    A log entry whose command is a pack of calls. The state machine, not the table, limits the size of each outcome.
    """

    letter: ClassVar[bytes] = _PACK


_REWRITTEN = {_IN_SESSION.upper(): SessionCommand, _PACK.upper(): SessionPack}


def decode_entry(data: bytes) -> Opening | SessionCommand | KeyedCommand | UserChange:
    """
    Decode a log entry of the kind SESSION.

    :raises ValueError: this release doesn't know the entry's type, because a leader with a later release appended it.
    """
    if len(data) >= _COMMAND_BYTES:
        kind, index, nonce, sequence, lowest = _COMMAND.unpack_from(data)
        if kind == _IN_SESSION:
            return SessionCommand((index, nonce), sequence, lowest, data[_COMMAND_BYTES:])
        if kind == _PACK:
            return SessionPack((index, nonce), sequence, lowest, data[_COMMAND_BYTES:])
        if kind in _REWRITTEN and len(data) >= (start := _COMMAND_BYTES + _CHECKSUM.size):
            [checksum] = _CHECKSUM.unpack_from(data, _COMMAND_BYTES)
            return _REWRITTEN[kind]((index, nonce), sequence, lowest, data[start:], checksum)
    if data[:1] in KEYED:
        return KeyedCommand.decode(data)
    if data[:1] in (_OPEN, _OPEN_CHECKED) and len(data) == 1 + _OPENING.size:
        nonce, max_sessions, max_answers = _OPENING.unpack_from(data, 1)
        return Opening(nonce, max_sessions, max_answers, data[:1] == _OPEN_CHECKED)
    if data[:1] == LETTER:
        change, stop = UserChange.read(data)
        if stop == len(data):
            return change
    raise ValueError(f"this version does not know session entries of type {data[:1]!r} with {len(data) - 1} bytes")


@attrs.frozen
class NewCommands:
    """Commands of one session that `SessionTable.admit_all` has admitted."""

    session: Key
    sequences: tuple[int, ...]
    commands: list[bytes]


class _Session:
    """
    The state of one client session.

    :ivar answers: encoded answers by sequence number, none below `lowest`. `_PENDING` while a command is being
        executed.
    :ivar checksums: the CRC-32 of each command in `answers`; None if the session isn't checked.
    :ivar images: how many images (copy-on-write snapshots) of the table had been taken when this object was created. If
        there are more now, a newer image may share this object, so it must be copied before it is modified.
    """

    __slots__ = ("answers", "checksums", "images", "lowest", "max_answers")

    def __init__(self, images: int, lowest: int, max_answers: int, is_checked: bool) -> None:
        self.images = images
        self.lowest = lowest
        self.max_answers = max_answers
        self.answers: dict[int, bytes] = {}
        self.checksums: dict[int, int] | None = {} if is_checked else None

    def copy(self, images: int) -> _Session:
        other = _Session(images, self.lowest, self.max_answers, False)
        other.answers = self.answers.copy()
        other.checksums = None if self.checksums is None else self.checksums.copy()
        return other

    def raise_lowest(self, lowest: int) -> int:
        """Drop the answers below `lowest`. Return how many bytes they took."""
        if lowest == self.lowest + 1:
            # Fast path, for a client that makes one call at a time.
            self.lowest = lowest
            if self.checksums:
                self.checksums.pop(lowest - 1, 0)
            return len(self.answers.pop(lowest - 1, b""))
        # Usually `lowest` rises only slightly. Iterating over that range is then fast, however many answers there are.
        is_near = lowest - self.lowest <= len(self.answers)
        dropped = range(self.lowest, lowest) if is_near else [each for each in self.answers if each < lowest]
        self.lowest = lowest
        if self.checksums:
            deque(map(self.checksums.pop, dropped, repeat(0)), 0)
        return sum(map(len, map(self.answers.pop, dropped, repeat(b""))))


class SessionTable:
    """
    All sessions of a cluster at one index of the log, and its users. `len()` returns the number of sessions.

    Only `open` and `admit` decide which sessions and sequences exist, and they run once for each entry. So all servers
    have the same table, even if they pass different batches of commands to their state machines.
    """

    def __init__(self) -> None:
        self.users = UserTable()
        self.comparisons = ComparisonTable()
        self.idempotency = KeyTable(self.users)
        self._sessions: OrderedDict[Key, _Session] = OrderedDict()  # least recently used first
        self._images = 0
        self._answers_bytes = 0

    def __len__(self) -> int:
        return len(self._sessions)

    def has_space(self, count: int) -> bool:
        """
        Return whether answers to `count` commands fit, even at their maximum size. A pack may need more.

        If not, the caller must apply one entry at a time. Otherwise, which answers are stored would depend on how each
        server batches its entries.
        """
        return self._answers_bytes + count * MAX_ANSWER_BYTES <= MAX_ANSWERS_BYTES

    # -- log entries

    def open(self, index: int, opening: Opening) -> str:
        """Open a session for the entry at `index`. Return its id."""
        key = (index, opening.nonce)
        self._sessions[key] = _Session(self._images, 1, opening.max_answers, opening.is_checked)
        while len(self._sessions) > max(1, opening.max_sessions):
            _, expired = self._sessions.popitem(last=False)
            self._answers_bytes -= sum(map(len, expired.answers.values()))
        return id_of(key)

    def change_user(self, change: UserChange) -> object:
        """See `UserTable.apply`."""
        outcome = self.users.apply(change)
        if change.kind is ChangeKind.REMOVE and outcome is None:
            self.idempotency.user_removed(change.name)
        return outcome

    def admit(self, entry: SessionCommand) -> object:
        """
        Decide whether a session's command is new or a retry.

        Return `EXECUTE` if it is new; the caller must then pass its result to `answer`. Until then, a retry returns
        `PENDING`. Otherwise return what the client gets: the stored answer, or a `Failure`.
        """
        session = self._use(entry.session)
        if session is None:
            return Failure(SessionExpired(id_of(entry.session)))
        if entry.lowest > session.lowest:
            self._answers_bytes -= session.raise_lowest(entry.lowest)
        if entry.sequence < session.lowest:
            return Failure(AnswerNotKept(f"the client has said that it doesn't need the answer to {entry.sequence}"))
        kept = session.answers.get(entry.sequence)
        checksum = crc32(entry.command) if entry.checksum is None else entry.checksum
        if kept is not None:
            if session.checksums is not None and session.checksums[entry.sequence] != checksum:
                return Failure(SessionShared(id_of(entry.session), entry.sequence))
            return _outcome(kept) if kept != _PENDING else PENDING
        # Limit the distance from `lowest`, not the number of answers. Otherwise, later commands could fill the session
        # and lock out the command with the sequence number `lowest`.
        if entry.sequence >= session.lowest + session.max_answers:
            return Failure(Overloaded("max_session_answers", session.max_answers))
        session.answers[entry.sequence] = _PENDING
        if session.checksums is not None:
            session.checksums[entry.sequence] = checksum
        return EXECUTE

    def answer(self, entry: SessionCommand, result: object) -> object:
        """
        Store the result of an admitted command. Return what the client gets: the result, or a `Failure`.

        No image may have been taken since the command was admitted.
        """
        try:
            is_long = type(entry) is SessionPack and type(result) is bytes
            encoded = encode_long_answer(cast(bytes, result)) if is_long else encode_answer(result)
        except NotKeepable as error:
            encoded, result = encode_refusal(error), Failure(_not_kept(error))
        answers = self._sessions[entry.session].answers
        if entry.sequence in answers:
            size = self._answers_bytes + len(encoded)
            if size > MAX_ANSWERS_BYTES:
                size, encoded = size - len(encoded) + len(_FULL), _FULL
            answers[entry.sequence] = encoded
            self._answers_bytes = size
        return result

    def admit_all(self, entries: Sequence[bytes]) -> NewCommands | None:
        """
        A much faster equivalent of calling `admit` for many entries. Pass their results to `answer_all`.

        The table must have space for the answers; see `has_space`.

        Return None, and admit nothing, unless all entries are new commands of one session. That is the usual case when
        a client has many commands in flight.
        """
        if len(entries) < MIN_BATCH_COMMANDS or min(map(len, entries)) < _COMMAND_BYTES:
            return None
        if entries[0][:_SESSION_PREFIX_BYTES] != entries[-1][:_SESSION_PREFIX_BYTES]:
            # This cheap test catches most batches that mix several sessions.
            return None
        letters, indexes, nonces, sequences, lowests = zip(*map(_COMMAND.unpack_from, entries), strict=True)
        if {*letters} != {_IN_SESSION} or len({*indexes}) > 1 or len({*nonces}) > 1:
            return None
        key = indexes[0], nonces[0]
        session = self._use(key)
        if session is None:
            return None
        lowest = max(session.lowest, *lowests)
        # Use the first command's window, since `lowest` may rise only after that command.
        stop = max(session.lowest, lowests[0]) + session.max_answers
        are_in_window = lowest <= min(sequences) and max(sequences) < stop
        if not are_in_window or len({*sequences}) < len(sequences) or not session.answers.keys().isdisjoint(sequences):
            return None
        self._answers_bytes -= session.raise_lowest(lowest)
        commands = [entry[_COMMAND_BYTES:] for entry in entries]
        if session.checksums is not None:
            session.checksums.update(zip(sequences, map(crc32, commands), strict=True))
        return NewCommands(key, sequences, commands)

    def answer_all(self, new: NewCommands, results: Sequence[object]) -> Sequence[object]:
        """Do the same as `answer` for all these commands."""
        encoded = encode_short_answers(results)
        answers = self._sessions[new.session].answers
        if not encoded:
            answers.update(dict.fromkeys(new.sequences, _PENDING))
            entries = [SessionCommand(new.session, sequence, 1, b"") for sequence in new.sequences]
            return [*map(self.answer, entries, results)]
        answers.update(zip(new.sequences, encoded, strict=True))
        self._answers_bytes += sum(map(len, encoded))
        return results

    def _use(self, key: Key) -> _Session | None:
        """
        Return a session that is safe to modify, and mark it as the most recently used. Return None if it has expired.
        """
        session = self._sessions.get(key)
        if session is None:
            return None
        if session.images != self._images:
            # Copy on write, because an image shares this session.
            session = self._sessions[key] = session.copy(self._images)
        self._sessions.move_to_end(key)
        return session

    # -- snapshots

    def image(self) -> Iterator[bytes]:
        """
        Return a copy-on-write image of the table, as snapshot chunks; an empty table has none. Later changes don't
        affect it.

        Chunks are produced lazily, and may be read from any thread. Cost: one list of all sessions now, and later a
        copy of each session that changes.
        """
        self._images += 1
        # Two lists are several times faster than one of (key, session) tuples.
        sessions = zip([*self._sessions], [*self._sessions.values()], strict=True)
        return _chunks(chain(self._others(is_image=True), _items(sessions)))

    def chunks(self) -> Iterator[bytes]:
        """Return the same chunks as `image`, without copying anything. Consume them all before the table changes."""
        return _chunks(chain(self._others(is_image=False), _items(self._sessions.items())))

    def _others(self, is_image: bool) -> Iterator[bytes]:
        """Return the records that come before the sessions."""
        return chain(self.users.records(), self.comparisons.records(), self.idempotency.records(is_image))

    def add(self, chunk: bytes) -> None:
        """
        Add the next chunk of an image. The table must have been empty before the first one.

        :raises ValueError: the chunk is damaged.
        """
        try:
            self._add(chunk)
        except struct.error as error:
            raise ValueError(f"the session table is incomplete: {error}") from None

    def _add(self, chunk: bytes) -> None:
        at, session = 0, next(reversed(self._sessions.values()), None)
        while at < len(chunk):
            letter = chunk[at : at + 1]
            if letter in (_OPEN, _OPEN_CHECKED):
                index, nonce, lowest, max_answers = _SESSION.unpack_from(chunk, at + 1)
                session = self._sessions[index, nonce] = _Session(self._images, lowest, max_answers, letter != _OPEN)
                at += 1 + _SESSION.size
            elif letter == LETTER:
                change, at = UserChange.read(chunk, at)
                self.users.apply(change)
            elif letter in (COMPARISONS, CODE_LETTER):
                at = self.comparisons.read(chunk, at)
            elif letter in OF_KEYS:
                at = self.idempotency.read(chunk, at)
            elif letter in (_ANSWERED, _PIECE) and session is not None:
                sequence, length = _ANSWER.unpack_from(chunk, at + 1)
                at += 1 + _ANSWER.size + length
                if letter == _PIECE and sequence not in session.answers:
                    raise ValueError(f"the session table is incomplete: answer {sequence} lacks its beginning")
                before = session.answers[sequence] if letter == _PIECE else b""
                session.answers[sequence] = before + chunk[at - length : at]
                self._answers_bytes += length
                if at > len(chunk):
                    raise ValueError(f"the session table is incomplete: an answer lacks {at - len(chunk)} bytes")
                if session.checksums is not None and letter == _ANSWERED:
                    [session.checksums[sequence]] = _CHECKSUM.unpack_from(chunk, at)
                    at += _CHECKSUM.size
            else:
                raise ValueError(f"the session table has a record of an unknown type {letter!r}")

    def become(self, other: SessionTable) -> None:
        """Take over the sessions and users of `other`, which must not be used after this."""
        self.users.become(other.users)
        self.comparisons.become(other.comparisons)
        self.idempotency.become(other.idempotency)
        self._sessions, self._images = other._sessions, other._images
        self._answers_bytes = other._answers_bytes


_FULL = encode_refusal(NotKeepable("the servers keep too many answers for clients"))


def _outcome(kept: bytes) -> object:
    answer = decode_answer(kept)
    return Failure(_not_kept(answer)) if isinstance(answer, NotKeepable) else answer


def _not_kept(why: NotKeepable) -> AnswerNotKept:
    return AnswerNotKept(f"the command was carried out, but {why}")


def _items(sessions: Iterable[tuple[Key, _Session]]) -> Iterator[bytes]:
    for key, session in sessions:
        checksums = session.checksums
        yield (_OPEN if checksums is None else _OPEN_CHECKED) + _SESSION.pack(*key, session.lowest, session.max_answers)
        for sequence, answer in session.answers.items():
            checksum = b"" if checksums is None else _CHECKSUM.pack(checksums[sequence])
            piece = answer[:PIECE_BYTES]
            yield _ANSWERED + _ANSWER.pack(sequence, len(piece)) + piece + checksum
            for start in range(PIECE_BYTES, len(answer), PIECE_BYTES):
                piece = answer[start : start + PIECE_BYTES]
                yield _PIECE + _ANSWER.pack(sequence, len(piece)) + piece


def _chunks(items: Iterable[bytes]) -> Iterator[bytes]:
    chunk = bytearray()
    for item in items:
        chunk += item
        if len(chunk) >= CHUNK_BYTES:
            yield bytes(chunk)
            chunk.clear()
    if chunk:
        yield bytes(chunk)


def comparisons_after(chunks: Iterable[bytes], checks: Iterable[tuple[int, bytes]]) -> ComparisonTable:
    """
    Return the `ComparisonTable` that results from a snapshot's session chunks and the CHECK entries after it.

    :raises ValueError: a chunk is damaged.
    """
    sessions = SessionTable()
    for chunk in chunks:
        sessions.add(chunk)
    for index, entry in checks:
        sessions.comparisons.apply(Point(index), entry)
    return sessions.comparisons
