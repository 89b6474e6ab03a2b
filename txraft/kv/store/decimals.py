"""Adds decimal numbers that are stored as text, for INCRBYFLOAT and HINCRBYFLOAT."""

from __future__ import annotations

import re
from decimal import ROUND_HALF_EVEN, Context, Decimal, localcontext

from txraft.kv.store.calls import CallRefused
from txraft.kv.store.values import DIGITS, NOT_A_FLOAT, Refused

_DECIMAL = re.compile(rb"[+-]?%b(?:[eE][+-]?\d{1,4})?" % DIGITS)
_INFINITE = re.compile(rb"[+-]?inf(?:inity)?", re.IGNORECASE)
_MAX_BYTES = 5 * 1024
# This precision keeps large numbers exact too. Redis calculates in binary, where 0.1 isn't exact.
_CONTEXT = Context(prec=2 * _MAX_BYTES, rounding=ROUND_HALF_EVEN, traps=[])
# The range of Redis's `long double` on x86-64. Version 2 has no such limits.
_SMALLEST, _LARGEST = Decimal("1.8225997659412373e-4951"), Decimal("1.189731495357231765e4932")
_NOT_FINITE = Refused(b"ERR increment would produce NaN or Infinity")


def add_decimals(old: bytes, amount: bytes, error: Refused, version: int) -> bytes:
    """
    Return the sum of two decimal numbers, with at most 17 digits after the point.

    :raises CallRefused: an operand isn't a number, or the sum is infinite. `error` is the reply if `old` is invalid.
    """
    present, added = parse_decimal(old, error, version), parse_decimal(amount, NOT_A_FLOAT, version)
    if added is None or present is None:
        raise CallRefused(_NOT_FINITE)
    # `format` also rounds. Use our own context, because the program may have changed the default one, and all servers
    # must round alike.
    with localcontext(_CONTEXT):
        total = present + added
        if version >= 3 and total.copy_abs() > _LARGEST:
            raise CallRefused(_NOT_FINITE)
        text = format(total, ".17f").rstrip("0").rstrip(".")
    return b"0" if text == "-0" else text.encode()


def parse_decimal(text: bytes, error: Refused, version: int) -> Decimal | None:
    """
    Return the number in `text`, or None if it is infinite.

    :raises CallRefused: with `error`, if it isn't a number.
    """
    if _INFINITE.fullmatch(text):
        return None
    if len(text) >= _MAX_BYTES or not _DECIMAL.fullmatch(text):
        raise CallRefused(error)
    number = Decimal(text.decode())
    if version >= 3 and number and not _SMALLEST <= number.copy_abs() <= _LARGEST:
        raise CallRefused(error)
    return number
