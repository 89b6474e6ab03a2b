"""
The commands for key expiry, and the options of SET. Results and errors match Redis.

Commands give times in seconds or milliseconds, either from now or since 1970. Deadlines are stored in the cluster's own
time; see `Clock`. So an absolute time is converted once, when the command is executed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import attrs

from txraft.kv.store.calls import Access, CallRefused, CommandSpec, integer
from txraft.kv.store.values import MAX_INTEGER, MIN_INTEGER, SYNTAX_ERROR, Keyspace, Refused, printable

_UNITS: dict[bytes, tuple[int, bool]] = {
    b"EX": (1000, False),
    b"PX": (1, False),
    b"EXAT": (1000, True),
    b"PXAT": (1, True),
}
"""For each expiry option: the milliseconds per unit, and whether the time is an absolute Unix time."""


def _invalid_time(name: str) -> CallRefused:
    return CallRefused(Refused(b"ERR invalid expire time in '%b' command" % name.encode()))


def _to_deadline(keys: Keyspace, amount: int, unit: bytes, name: str) -> int:
    """
    Convert an expiry argument to a deadline for `Keyspace.set_deadline`. `name` is the command, for the error reply.

    :raises CallRefused: the number is too large.
    """
    scale, is_time_of_day = _UNITS[unit]
    base_ms = 0 if is_time_of_day else keys.time_ms
    if not MIN_INTEGER <= amount * scale <= MAX_INTEGER - base_ms:
        raise _invalid_time(name)
    return amount * scale + base_ms - keys.time_ms + keys.now_ms


def _parse_deadline(keys: Keyspace, text: bytes, unit: bytes, name: str) -> int:
    """
    Parse the expiry argument of a command such as SET or SETEX, and convert it to a deadline.

    :raises CallRefused: the time isn't a positive integer, or is too large.
    """
    amount = integer(text)
    if amount <= 0:
        raise _invalid_time(name)
    return _to_deadline(keys, amount, unit, name)


# -- SET, and GETEX, which has some of its options


@attrs.frozen
class SetOptions:
    """
    The parsed options of SET or GETEX.

    :ivar condition: `NX`, `XX`, `IFEQ`, `IFNE`, or empty. `other` is the value after IFEQ or IFNE.
    :ivar unit: `EX`, `PX`, `EXAT`, `PXAT`, `KEEPTTL`, `PERSIST`, or empty. `amount` is the number after it.
    :ivar returns_old: whether the GET option was given.
    """

    condition: bytes = b""
    other: bytes = b""
    unit: bytes = b""
    amount: bytes = b""
    returns_old: bool = False


_SET_WORDS = frozenset((b"GET", b"KEEPTTL", b"NX", b"XX", b"IFEQ", b"IFNE", *_UNITS))
_GETEX_WORDS = frozenset((b"PERSIST", *_UNITS))


def parse_options(options: Sequence[bytes], known: frozenset[bytes] = _SET_WORDS) -> SetOptions:
    """
    Parse the options of SET or GETEX. `known` is the set of options that the command accepts.

    :raises CallRefused: an option is unknown, is missing its argument, or conflicts with another option.
    """
    condition = other = unit = amount = b""
    returns_old = False
    rest = iter(options)
    for option in rest:
        name = option.upper()
        if name not in known:
            raise CallRefused(SYNTAX_ERROR)
        argument = next(rest, None) if name in _UNITS or name in (b"IFEQ", b"IFNE") else b""
        if argument is None:
            raise CallRefused(SYNTAX_ERROR)
        if name == b"GET":
            returns_old = True
        elif name in (b"NX", b"XX", b"IFEQ", b"IFNE"):
            if condition not in (b"", name):
                raise CallRefused(SYNTAX_ERROR)
            condition, other = name, argument
        else:
            if unit not in (b"", name):
                raise CallRefused(SYNTAX_ERROR)
            unit, amount = name, argument
    return SetOptions(condition, other, unit, amount, returns_old)


def _is_met(options: SetOptions, old: object) -> bool:
    if options.condition in (b"NX", b"XX"):
        return (old is None) is (options.condition == b"NX")
    return (old == options.other) is (options.condition == b"IFEQ")


def _set_with_options(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    """SET key value [NX | XX | IFEQ other | IFNE other] [GET] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]"""
    key, value, *texts = arguments
    options = parse_options(texts)
    end_ms = _parse_deadline(keys, options.amount, options.unit, "set") if options.unit in _UNITS else None
    needs_string = options.returns_old or options.condition in (b"IFEQ", b"IFNE")
    old = keys.find(key, bytes) if needs_string else keys.get(key)
    is_met = not options.condition or _is_met(options, old)
    if is_met:
        if options.unit == b"KEEPTTL":
            keys.update(key, value, b"set")
        else:
            keys.put(key, value, b"set")
        if end_ms is not None:
            keys.set_deadline(key, end_ms, b"expire")
    if options.returns_old:
        return old
    return True if is_met else None


def _setex(name: str, unit: bytes) -> Callable[[Keyspace, Sequence[bytes]], object]:
    def set_with_end(keys: Keyspace, arguments: Sequence[bytes]) -> object:
        key, amount, value = arguments
        end_ms = _parse_deadline(keys, amount, unit, name)
        keys.put(key, value, b"set")
        keys.set_deadline(key, end_ms, b"expire")
        return True

    return set_with_end


def _getex(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    """GETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST]"""
    key, *texts = arguments
    options = parse_options(texts, _GETEX_WORDS)
    value = keys.find(key, bytes)
    if value is None:
        return None
    if options.unit == b"PERSIST":
        _persist(keys, [key])
    elif options.unit:
        keys.set_deadline(key, _parse_deadline(keys, options.amount, options.unit, "getex"), b"expire")
    return value


# -- EXPIRE and related commands


def _check_conditions(options: Sequence[bytes]) -> set[bytes]:
    """
    Validate the NX, XX, GT and LT options of EXPIRE, and return them in upper case.

    :raises CallRefused: an option is unknown, or conflicts with another option.
    """
    names = set()
    for option in options:
        if option.upper() not in (b"NX", b"XX", b"GT", b"LT"):
            raise CallRefused(Refused(b"ERR Unsupported option %b" % printable(option[:128])))
        names.add(option.upper())
    if b"NX" in names and len(names) > 1:
        text = b"ERR NX and XX, GT or LT options at the same time are not compatible"
        raise CallRefused(Refused(text))
    if {b"GT", b"LT"} <= names:
        raise CallRefused(Refused(b"ERR GT and LT options at the same time are not compatible"))
    return names


def _expire(name: str, unit: bytes) -> Callable[[Keyspace, Sequence[bytes]], object]:
    """
    Build the handler for EXPIRE key time [NX | XX | GT | LT], or for a variant such as PEXPIREAT.

    For GT and LT, a key without a deadline is treated as having an infinite TTL.
    """

    def expire(keys: Keyspace, arguments: Sequence[bytes]) -> object:
        key, amount, *options = arguments
        conditions = _check_conditions(options)
        end_ms = _to_deadline(keys, integer(amount), unit, name)
        if not keys.holds(key):
            return 0
        present_ms = keys.deadline_of(key)
        if present_ms is None:
            is_refused = bool(conditions & {b"XX", b"GT"})
        else:
            is_refused = (
                b"NX" in conditions
                or (b"GT" in conditions and end_ms <= present_ms)
                or (b"LT" in conditions and end_ms >= present_ms)
            )
        if is_refused:
            return 0
        keys.set_deadline(key, end_ms, b"expire")
        return 1

    return expire


def _persist(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    (key,) = arguments
    if not keys.holds(key) or keys.deadline_of(key) is None:
        return 0
    keys.set_deadline(key, None, b"persist")
    return 1


def _remaining(unit: bytes) -> Callable[[Keyspace, Sequence[bytes]], object]:
    """
    Build the handler for TTL, PTTL, EXPIRETIME or PEXPIRETIME.

    It returns -2 if the key doesn't exist, and -1 if the key never expires. Seconds are rounded.
    """
    scale, is_time_of_day = _UNITS[unit]

    def remaining(keys: Keyspace, arguments: Sequence[bytes]) -> object:
        (key,) = arguments
        if not keys.holds(key):
            return -2
        end_ms = keys.deadline_of(key)
        if end_ms is None:
            return -1
        left_ms = end_ms - keys.now_ms + keys.time_ms if is_time_of_day else keys.left_ms(end_ms)
        return (left_ms + scale // 2) // scale

    return remaining


CALLS = (
    CommandSpec("expire", -3, Access.WRITE, _expire("expire", b"EX")),
    CommandSpec("expireat", -3, Access.WRITE, _expire("expireat", b"EXAT")),
    CommandSpec("expiretime", 2, Access.READ, _remaining(b"EXAT")),
    CommandSpec("getex", -2, Access.WRITE, _getex),
    CommandSpec("persist", 2, Access.WRITE, _persist),
    CommandSpec("pexpire", -3, Access.WRITE, _expire("pexpire", b"PX")),
    CommandSpec("pexpireat", -3, Access.WRITE, _expire("pexpireat", b"PXAT")),
    CommandSpec("pexpiretime", 2, Access.READ, _remaining(b"PXAT")),
    CommandSpec("pttl", 2, Access.READ, _remaining(b"PX")),
    CommandSpec("ttl", 2, Access.READ, _remaining(b"EX")),
)

SETEX = CommandSpec("setex", 4, Access.WRITE, _setex("setex", b"EX"), grows=True)
PSETEX = CommandSpec("psetex", 4, Access.WRITE, _setex("psetex", b"PX"), grows=True)
"""SETEX and PSETEX use these calls only for invalid or very long TTLs, and otherwise the faster `Op.SET_EXPIRING`."""

SET_WITH_OPTIONS = CommandSpec("set if", -4, Access.WRITE, _set_with_options, grows=True)
"""SET with options that `Op.SET_WITH` doesn't have. Clients can't send this name."""
