"""
Detects imported values that SQLite accepts, but that no longer mean what they meant in the source file.

A column's type affinity converts the values that it can, and silently stores the rest unchanged. Also, other programs
format UUIDs and times differently from `values.stored`, so a parameter would never compare equal to them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from decimal import Decimal
from typing import Any

from txraft.parts.database.tokens import lower

_NUMBER = re.compile(r"\s*[-+]?(?=\.?\d)(\d*)(\.\d*)?([eE][-+]?\d+)?\s*", re.ASCII)
# Match only the UUID versions that are in use, so that few hashes look like a UUID.
_UUID = re.compile(r"(?:\{|urn:uuid:)?[\da-f]{8}-?[\da-f]{4}-?[1-8][\da-f]{3}-?[89ab][\da-f]{3}-?[\da-f]{12}\}?", re.I)
_HEX = re.compile(r"[\da-f]{32}", re.I)
_TIME = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d(:\d\d(\.\d+)?)?(Z|[-+]\d\d(:?\d\d)?)?")
_OUR_TIME = re.compile(r".{10} \d\d:\d\d:\d\d(\.(?!0{6})\d{6})?(\+00:00)?")

_ROUNDED = "loses digits as a float, so different values can become equal. Declare the column as TEXT"
_ZEROS = "loses its leading zeros or plus sign as a number. If they matter, declare the column as TEXT"
_SHORTENED = "may lose digits as a text. Declare the column as REAL"
_OTHER_UUID = "looks like a UUID, but a UUID parameter is a text with hyphens in lower case, and won't find it"
_OTHER_TIME = "looks like a time, but a datetime parameter is spelled differently, and won't compare correctly with it"
_HASH = "hash"


class Column:
    """Checks the values imported into one declared column, and collects warnings. `name` is used in the warnings."""

    def __init__(self, name: str, declared_type: str, is_strict: bool) -> None:
        kind = lower(declared_type)
        self._name = name
        # SQLite's rules for a column's affinity, in their order.
        is_integer = "int" in kind
        self._is_text = not is_integer and bool(re.search("char|clob|text", kind))
        is_untyped = not is_integer and ("blob" in kind or not kind or (is_strict and kind == "any"))
        self._converts = not self._is_text and not is_untyped
        self._is_real = self._converts and not is_integer and bool(re.search("real|floa|doub", kind))
        self._found: dict[str, list[Any]] = {}
        self._judges: dict[type, Callable[[Any], str]] = {str: self._judge_text, bytes: self._judge_blob}
        if self._is_real:
            self._judges[int] = lambda value: "" if float(value) == value else _ROUNDED
        if self._is_text:
            self._judges[float] = lambda value: "" if float(f"{value:.15g}") == value else _SHORTENED

    def check(self, value: object) -> None:
        """Check one value from the source file, before any conversion, and record any problem for `warnings`."""
        judge = self._judges.get(type(value))
        if judge is not None and (problem := judge(value)):
            self._found.setdefault(problem, [0, f"{value!r:.80}"])[0] += 1

    def warnings(self) -> list[str]:
        """Return a warning for each kind of problem found, quoting the first affected value."""
        found = dict(self._found)
        # One in eight MD5 hashes looks like a UUID, so don't warn about UUIDs if the column seems to hold hashes.
        if found.pop(_HASH, [0])[0] >= found.get(_OTHER_UUID, [0])[0]:
            found.pop(_OTHER_UUID, None)
        return [
            f"{self._name}: {first}{f' (and {count - 1:,} more)' * (count > 1)} {problem}."
            for problem, (count, first) in found.items()
        ]

    def _judge_text(self, text: str) -> str:
        if self._converts and (number := _NUMBER.fullmatch(text)):
            return self._judge_number(text.strip(), number.groups())
        if not 16 <= len(text) <= 45:
            return ""
        if _UUID.fullmatch(text):
            return "" if len(text) == 36 and text == text.lower() else _OTHER_UUID
        if _TIME.fullmatch(text):
            return "" if _OUR_TIME.fullmatch(text) else _OTHER_TIME
        return _HASH if _HEX.fullmatch(text) else ""

    def _judge_number(self, text: str, parts: Sequence[str | None]) -> str:
        whole, fraction, exponent = parts
        is_integer = not fraction and not exponent
        if len(text) > 15 or exponent:
            try:
                exact, rounded = Decimal(text), float(text)
            except ArithmeticError:
                return _ROUNDED
            if is_integer:
                is_kept = -(2**63) <= exact < 2**63 and (exact == rounded or not self._is_real)
            else:
                # A program may have printed a float with more digits than it needs, such as 0.10000000000000001.
                digits = len(exact.as_tuple().digits)
                is_kept = exact in (Decimal(repr(rounded)), Decimal(f"{rounded:.{digits}g}"))
            if not is_kept:
                return _ROUNDED
        # Warn about values such as a postal code or a phone number, but not about the month 07, or +1.
        return _ZEROS if is_integer and text[0] in "0+" and len(whole or "") > (2 if text[0] == "0" else 6) else ""

    def _judge_blob(self, blob: bytes) -> str:
        return "" if len(blob) != 16 else _OTHER_UUID if _UUID.fullmatch(blob.hex()) else _HASH
