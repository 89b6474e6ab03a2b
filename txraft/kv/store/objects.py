"""
MEMORY and OBJECT: how a key is stored.

Scripts can call these commands, so the results must be the same on every server. They depend only on the value.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import islice

from txraft.kv.store.calls import Access, CommandSpec, integer
from txraft.kv.store.containers import Hash, PlainSet, SortedSet
from txraft.kv.store.values import (
    KEY_BYTES,
    SYNTAX_ERROR,
    Keyspace,
    Refused,
    Status,
    parse_integer,
    printable,
    wrong_arity,
)

_SAMPLES = 5
_MOST_SAMPLES = 1000

# Up to these limits, Redis 7.0 uses a compact encoding.
_FEW_MEMBERS, _SHORT_MEMBER, _FEW_INTEGERS, _SHORT_STRING = 128, 64, 512, 44


def _memory(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    """MEMORY USAGE key [SAMPLES count]"""
    subcommand, *rest = arguments
    if subcommand.upper() != b"USAGE":
        return _unknown(keys, b"MEMORY", subcommand)
    if not rest:
        return wrong_arity("memory|usage")
    key, *options = rest
    samples = _SAMPLES
    if options:
        if len(options) != 2 or options[0].upper() != b"SAMPLES":
            return SYNTAX_ERROR
        samples = integer(options[1])
        if samples < 0:
            return SYNTAX_ERROR
    value = keys.get(key)
    if value is None:
        return None
    if isinstance(value, bytes):
        return KEY_BYTES + len(key) + len(value)
    # SAMPLES 0 means all members. The cap keeps this fast.
    sampled = list(islice(_lengths(value), min(samples or _MOST_SAMPLES, _MOST_SAMPLES)))
    average = sum(sampled) // len(sampled)
    return KEY_BYTES + len(key) + len(value) * (int(value.member_bytes) + average)


def _lengths(value: Hash | PlainSet | SortedSet) -> Iterable[int]:
    """Yield the length of each member. For a hash, this is the length of the field plus that of its value."""
    if isinstance(value, Hash):
        return (len(field) + len(text) for field, text in value.items())
    # Not `value.scores`, as a snapshot doesn't keep the order in which members were added.
    return (len(member) for _, member in value.order) if isinstance(value, SortedSet) else map(len, value)


def _object(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    """OBJECT ENCODING|FREQ|IDLETIME|REFCOUNT key"""
    subcommand, *rest = arguments
    answer = _ANSWERS.get(subcommand.upper())
    if answer is None:
        return _unknown(keys, b"OBJECT", subcommand)
    if len(rest) != 1:
        return wrong_arity(f"object|{subcommand.decode().lower()}")
    value = keys.get(rest[0])
    return None if value is None else answer(value)


def _encoding(value: object) -> bytes:
    if isinstance(value, bytes):
        if parse_integer(value) is not None:
            return b"int"
        return b"embstr" if len(value) <= _SHORT_STRING else b"raw"
    assert isinstance(value, Hash | PlainSet | SortedSet)
    if isinstance(value, PlainSet):
        are_integers = len(value) <= _FEW_INTEGERS and all(parse_integer(member) is not None for member in value)
        return b"intset" if are_integers else b"hashtable"
    if len(value) <= _FEW_MEMBERS:
        texts = [*value, *value.values()] if isinstance(value, Hash) else value.scores
        if all(len(text) <= _SHORT_MEMBER for text in texts):
            return b"listpack"
    return b"skiplist" if isinstance(value, SortedSet) else b"hashtable"


_NOT_TRACKED = Refused(
    b"ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when switching "
    b"between policies at runtime LRU and LFU data will take some time to adjust."
)
_ANSWERS: dict[bytes, Callable[[object], object]] = {
    b"ENCODING": _encoding,
    b"FREQ": lambda value: _NOT_TRACKED,
    # Reads aren't in the log, so a key's last access is unknown. 0 is safe, because clients don't delete a key that
    # seems to be in use.
    b"IDLETIME": lambda value: 0,
    b"REFCOUNT": lambda value: 1,
}


_HELP = {
    b"MEMORY": b"MEMORY has the subcommand USAGE.",
    b"OBJECT": b"OBJECT has the subcommands ENCODING, FREQ, IDLETIME and REFCOUNT.",
}


def _unknown(keys: Keyspace, command: bytes, subcommand: bytes) -> object:
    if subcommand.upper() == b"HELP" and keys.version >= 3:
        return [Status(_HELP[command])]
    return Refused(b"ERR unknown subcommand '%b'. Try %b HELP." % (printable(subcommand[:128]), command))


CALLS = (
    CommandSpec("memory", -2, Access.READ, _memory, (2, 2, 1)),
    CommandSpec("object", -2, Access.READ, _object, (2, 2, 1)),
)
