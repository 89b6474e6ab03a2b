"""
Idempotency keys: a command that is sent again with its key is applied only once, and gets the same answer.

A client that can't maintain a session, such as an HTTP client, labels each command with a key of its choice. The keys
are stored in the session table, so they are in each snapshot and backup. Until the first key is used, snapshots have no
records for them.

Only the log decides whether a command is applied. So each entry carries its own limits, and keys expire by the
entries' elapsed time. No decision depends on an answer, because other code, or another Python version, may word the
same answer differently.

**Log entries** of the kind SESSION, from `Level.V0_4` on. Numbers are big-endian:

    "i"  16 bytes hash of the key, 16 hash of the arguments, 8 age in ms, 4 max_keys, 1 length of the user's name; then
         the name, which is empty for a client that hasn't logged in, and the command
    "j"  the same, from `Level.V0_5` on, with 16 bytes hash of the values before the name
    "k"  as "i", from `Level.V0_15` on, for a plugin's command. The name is `PLUGIN`, and the arguments are the command
    "l"  as "k", from `Level.V0_16` on. The result is stored in the portable encoding

The hash of the arguments covers what the client sent, and the hash of the values covers what the method receives. A
retry must match at least one of them. Neither is sufficient alone: for example, a default such as `uuid4` produces
different values for each request.

If the command's result is bytes that begin with `?`, the machine has refused it and done nothing. Its key stays unused.

A plugin checks its callers' rights itself, and chooses its own results. So an entry "k" or "l" needs no user, and
always uses its key. Its answer is stored as the bytes that `PluginResults` makes of the result.

**The table in a snapshot.** The least recently active user comes first. Each is followed by its keys:

    "I"  the cluster has had a key
    "U"  a user: 4 bytes generation, 1 length; then the name
    "i"  a key: 16 bytes hash, 4 length; then 8 bytes expiry, 4 generation, 16 hash of the arguments, and the answer
    "J"  instead of "I": the cluster has had an entry "j"
    "j"  a key of such an entry: as "i", with 16 bytes hash of the values before the answer
    "K"  instead of "I" or "J": the cluster has had an entry "k"
    "L"  instead of any of those: the cluster has had an entry "l"

After a typed class's migration at `Level.V0_16`, each new answer begins with "v", its stamp in digits, and a space.
"""

from __future__ import annotations

import hashlib
import heapq
import struct
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from typing import Protocol

import msgspec
from twisted.python.failure import Failure

from txraft.errors import AnswerNotKept, KeyReused, NotAllowed, TooManyKeys
from txraft.sessions.results import REFUSED, NotKeepable, decode_answer, encode_answer, encode_refusal
from txraft.sessions.users import DEFAULT, UserTable

ENTRY_LETTERS = LETTER, WITH_VALUES, _OF_PLUGIN, _PORTABLE = b"i", b"j", b"k", b"l"
_MARKS, _USER = (b"I", b"J", b"K", b"L"), b"U"
LETTERS = (LETTER, WITH_VALUES, *_MARKS, _USER)
"""The first bytes that identify this table's records in a snapshot."""

PLUGIN = "(plugin)"
"""The account of a plugin's keys. No user can have this name."""

PART = "idempotency keys"
"""The name under which this table appears in replica comparisons."""

SWEEP = 32
"""
The maximum number of a user's expired keys that one entry removes.

Expired keys are removed only when a new command with a key arrives.

The number is small because a server may apply a thousand entries in one reactor turn. All servers must remove the same
keys, so never change this.
"""

KEY_BYTES = 200
"""About how much memory a key takes without its answer."""

_ENTRY = struct.Struct(">c16s16sQIB")
_HEAD = struct.Struct(">QI16s16s")
_NO_HASH = bytes(16)
_SHORT_HEAD_BYTES = _HEAD.size - len(_NO_HASH)
_ACCOUNT = struct.Struct(">cIB")
_RECORD = struct.Struct(">c16sI")
_TIME = struct.Struct(">Q")
_STAMPED = b"v"


class PluginResults(Protocol):
    """Converts a plugin's result to a value that `txraft.sessions.results` can store, and back."""

    def pack_result(self, result: object, is_portable: bool) -> object:
        """:raises NotKeepable: the result can't be converted."""

    def unpack_result(self, answer: object) -> object:
        """:raises NotKeepable: the result can't be rebuilt, for example because its class is gone."""


class Stamps(Protocol):
    """Tells a typed class's answers from before and after a migration apart. See `txraft.machine_extras.Switching`."""

    @property
    def stamp(self) -> int: ...

    def repeated(self, command: bytes, stamp: int, outcome: bytes | None) -> bytes | None: ...


def hash_of(data: bytes) -> bytes:
    """Return the 16-byte hash that a log entry stores for a key or for arguments."""
    return hashlib.blake2b(data, digest_size=16).digest()


class KeyedCommand(msgspec.Struct, frozen=True, gc=False):
    """
    A log entry with a command and its idempotency key.

    :ivar user: empty if the client hasn't logged in.
    :ivar max_keys: the command is refused if its key is new and the user already has this many keys. So 0 only
        retrieves a stored answer.
    :ivar values_hash: empty if the caller gave no values, and in entries of release 0.4.
    :ivar is_portable: whether a plugin's result is stored in the portable encoding. The entry decides that, because
        digests cover the stored bytes.
    """

    user: str
    key_hash: bytes
    arguments_hash: bytes
    age_ms: int
    max_keys: int
    command: bytes
    values_hash: bytes = b""
    is_portable: bool = False

    @property
    def letter(self) -> bytes:
        if self.user == PLUGIN:
            return _PORTABLE if self.is_portable else _OF_PLUGIN
        return WITH_VALUES if self.values_hash else LETTER

    def encode(self) -> bytes:
        name = self.user.encode()
        head = _ENTRY.pack(self.letter, self.key_hash, self.arguments_hash, self.age_ms, self.max_keys, len(name))
        return head + self.values_hash + name + self.command

    @classmethod
    def decode(cls, data: bytes) -> KeyedCommand:
        """Decode a log entry. Raise `ValueError` if it is damaged."""
        start = _ENTRY.size + (len(_NO_HASH) if data[:1] == WITH_VALUES else 0)
        if len(data) < start or len(data) < (stop := start + data[_ENTRY.size - 1]):
            raise ValueError("a command with an idempotency key is incomplete")
        letter, key_hash, arguments_hash, age_ms, max_keys, _ = _ENTRY.unpack_from(data)
        user, values_hash = data[start:stop].decode(), data[_ENTRY.size : start]
        return cls(user, key_hash, arguments_hash, age_ms, max_keys, data[stop:], values_hash, letter == _PORTABLE)


class _Account:
    """
    One user's idempotency keys. They are stored as plain bytes, so that the garbage collector has nothing to traverse.

    :ivar records: `_HEAD` and the answer, by the key's hash. A key without a hash of the values has `_NO_HASH` there.
    :ivar expiries: a heap of each key's expiry time and hash. A heap is needed because servers may specify different
        ages.
    :ivar generation: how often the user has been removed, so that a new user with the same name can't get the old one's
        answers.
    """

    __slots__ = ("expiries", "generation", "records", "size")

    def __init__(self, generation: int = 0) -> None:
        self.generation = generation
        self.records: dict[bytes, bytes] = {}
        self.expiries: list[bytes] = []
        self.size = 0

    def add(self, key_hash: bytes, record: bytes) -> None:
        self.records[key_hash] = record
        heapq.heappush(self.expiries, record[: _TIME.size] + key_hash)
        self.size += KEY_BYTES + len(record) - _HEAD.size

    def sweep(self, elapsed_ms: int) -> None:
        """Remove up to `SWEEP` expired keys."""
        now, expiries, left = _TIME.pack(elapsed_ms), self.expiries, SWEEP
        while left and expiries and expiries[0] < now:
            record = self.records.pop(heapq.heappop(expiries)[_TIME.size :])
            self.size -= KEY_BYTES + len(record) - _HEAD.size
            left -= 1

    def wait_ms(self, elapsed_ms: int) -> int:
        return max(0, _TIME.unpack_from(self.expiries[0])[0] + 1 - elapsed_ms) if self.expiries else 0


class KeyTable:
    """
    All idempotency keys of a cluster at one index of the log. `len()` returns their number.

    :ivar mark: the newest kind of entry that the cluster has ever had, as its letter in upper case; empty without any.
    """

    def __init__(self, users: UserTable) -> None:
        self.mark = b""
        self._users = users
        self._accounts: OrderedDict[str, _Account] = OrderedDict()  # least recently active first

    def __len__(self) -> int:
        return sum(len(account.records) for account in self._accounts.values())

    @property
    def has_portable_results(self) -> bool:
        """Whether the cluster has had an entry "l", which shows that all members support it."""
        return self.mark == _PORTABLE.upper()

    def size_of(self, user: str) -> int:
        """Return about how many bytes a user's keys and answers take. This may differ between servers."""
        account = self._accounts.get(user or DEFAULT)
        return 0 if account is None else account.size

    def has(self, user: str, key_hash: bytes) -> bool:
        """Return whether a command of this user was executed with this key."""
        account = self._accounts.get(user or DEFAULT)
        return account is not None and key_hash in account.records

    def usage(self) -> tuple[int, int]:
        """Return the highest key count and the highest size in bytes of any single user."""
        accounts = self._accounts.values()
        counts, sizes = [len(each.records) for each in accounts], [each.size for each in accounts]
        return max(counts, default=0), max(sizes, default=0)

    # -- log entries

    def apply(
        self,
        entry: KeyedCommand,
        elapsed_ms: int,
        execute: Callable[[bytes], object],
        results: PluginResults,
        stamps: Stamps | None = None,
    ) -> object:
        """
        Apply an entry. Return what the client gets: a result, or a `Failure`.

        :param execute: gives a new command to the state machine, and returns its result.
        """
        self.mark = max(self.mark, entry.letter.upper())
        is_plugin = entry.user == PLUGIN
        # Check again, because the server that received the request may have had an outdated user table.
        user = self._users.get(entry.user) if entry.user else self._users.stranger
        if not is_plugin and (user is None or not user.may_write):
            return Failure(NotAllowed("the user was removed, or may no longer write"))
        account = self._use(entry.user or DEFAULT, elapsed_ms)
        record = account.records.get(entry.key_hash)
        if record is not None:
            return _repeat(entry, record, account.generation, results, None if is_plugin else stamps)
        if len(account.records) >= entry.max_keys:
            return Failure(TooManyKeys(account.wait_ms(elapsed_ms)))
        result = execute(entry.command)
        if is_plugin or not (isinstance(result, bytes) and result[:1] == b"?"):
            hashes = entry.arguments_hash, entry.values_hash or _NO_HASH
            head = _HEAD.pack(elapsed_ms + entry.age_ms, account.generation, *hashes)
            if stamps is not None and not is_plugin and (stamp := stamps.stamp):
                head += b"%s%d " % (_STAMPED, stamp)
            account.add(entry.key_hash, head + _kept(entry, result, results))
        return result

    def _use(self, name: str, elapsed_ms: int) -> _Account:
        """
        Return a user's account, creating it if needed. Also sweep it, and the account of the least recently active
        user.
        """
        accounts = self._accounts
        account = accounts.get(name)
        if account is None:
            account = accounts[name] = _Account()
        account.sweep(elapsed_ms)
        if len(accounts) > 1:
            accounts.move_to_end(name)
            quiet_name, quiet = next(iter(accounts.items()))
            quiet.sweep(elapsed_ms)
            if not quiet.records:
                del accounts[quiet_name]
        return account

    def user_removed(self, name: str) -> None:
        """
        Invalidate a removed user's stored answers. The keys are kept, so no command runs twice if the user is added
        again.
        """
        if name in self._accounts:
            self._accounts[name].generation += 1

    # -- the comparison of replicas

    def digest(self, progress: Callable[[int], None]) -> bytes:
        """
        Return a hash of the table without its answers, which may contain line numbers that change with each deployment.
        """
        hashed = hashlib.blake2b()
        for name, account in self._accounts.items():
            hashed.update(_account_record(name, account.generation))
            for key_hash, record in account.records.items():
                progress(1)
                hashed.update(key_hash + record[: _HEAD.size].removesuffix(_NO_HASH))
        return hashed.digest()

    def plugin_digest(self, progress: Callable[[int], None]) -> bytes:
        """
        Return a hash of a plugin's keys with their answers; empty if it has none.

        Changed code may compute the same state but different results, and a repetition must still get the first one.
        """
        if (account := self._accounts.get(PLUGIN)) is None:
            return b""
        hashed = hashlib.blake2b(digest_size=16)
        # The reason why a result wasn't stored may depend on the order of a set, or on Python's version.
        skips_reasons = self.has_portable_results
        for record in account.records.values():
            progress(1)
            hashed.update(record[: _HEAD.size] if skips_reasons and record.startswith(REFUSED, _HEAD.size) else record)
        return hashed.digest()

    # -- snapshots

    def records(self, is_image: bool) -> Iterator[bytes]:
        """
        Return the table's snapshot records. If `is_image`, copy the dicts first, so that later changes don't affect
        them.
        """
        accounts = [
            (name, account.generation, account.records.copy() if is_image else account.records)
            for name, account in self._accounts.items()
        ]
        return _records(accounts, self.mark) if self.mark else iter(())

    def read(self, chunk: bytes, at: int) -> int:
        """
        Load the snapshot record that starts at offset `at`, and return the offset of its end.

        :raises ValueError: the record is damaged. `struct.error` may be raised for the same reason.
        """
        if (letter := chunk[at : at + 1]) in _MARKS:
            self.mark = letter
            return at + 1
        layout = _ACCOUNT if letter == _USER else _RECORD
        _, field, length = layout.unpack_from(chunk, at)
        stop: int = at + layout.size + length
        content = chunk[at + layout.size : stop]
        if len(content) < length:
            raise ValueError(f"the idempotency keys are incomplete: a record lacks {length - len(content)} bytes")
        if letter == _USER:
            self._accounts[content.decode()] = _Account(field)
            return stop
        account = next(reversed(self._accounts.values()), None)
        if letter == LETTER:
            content = content[:_SHORT_HEAD_BYTES] + _NO_HASH + content[_SHORT_HEAD_BYTES:]
        if account is None or len(content) <= _HEAD.size or field in account.records:
            raise ValueError("an idempotency key is damaged")
        account.add(field, content)
        return stop

    def become(self, other: KeyTable) -> None:
        """Take over the keys of `other`, which must not be used after this."""
        self._accounts, self.mark = other._accounts, other.mark


def _kept(entry: KeyedCommand, result: object, results: PluginResults) -> bytes:
    try:
        return encode_answer(results.pack_result(result, entry.is_portable) if entry.user == PLUGIN else result)
    except NotKeepable as error:
        return encode_refusal(error)


def _repeat(
    entry: KeyedCommand, record: bytes, present_generation: int, results: PluginResults, stamps: Stamps | None
) -> object:
    """Return the response to a command whose key is already stored: the stored answer, or a `Failure`."""
    _, generation, arguments_hash, values_hash = _HEAD.unpack_from(record)
    stamp, stored = b"0", record[_HEAD.size :]
    if stored.startswith(_STAMPED):
        stamp, _, stored = stored[len(_STAMPED) :].partition(b" ")
    try:
        if arguments_hash != entry.arguments_hash and values_hash != entry.values_hash:
            if stamps is not None:
                stamps.repeated(entry.command, int(stamp), None)
            return Failure(KeyReused())
        if generation != present_generation:
            raise NotKeepable("its user has been removed since")
        if isinstance(answer := decode_answer(stored), NotKeepable):
            raise answer
        if stamps is not None and isinstance(answer, bytes):
            return stamps.repeated(entry.command, int(stamp), answer)
        return results.unpack_result(answer) if entry.user == PLUGIN else answer
    except NotKeepable as why:
        return Failure(AnswerNotKept(f"the command was executed, but {why}"))
    except AnswerNotKept as error:
        return Failure(error.with_traceback(None))


def _account_record(name: str, generation: int) -> bytes:
    return _ACCOUNT.pack(_USER, generation, len(name.encode())) + name.encode()


def _records(accounts: Iterable[tuple[str, int, dict[bytes, bytes]]], mark: bytes) -> Iterator[bytes]:
    yield mark
    for name, generation, records in accounts:
        yield _account_record(name, generation)
        for key_hash, record in records.items():
            if record.startswith(_NO_HASH, _SHORT_HEAD_BYTES):
                short = record[:_SHORT_HEAD_BYTES] + record[_HEAD.size :]
                yield _RECORD.pack(LETTER, key_hash, len(short)) + short
            else:
                yield _RECORD.pack(WITH_VALUES, key_hash, len(record)) + record
