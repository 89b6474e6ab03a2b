"""Redis's glob patterns. Unlike in `fnmatch`, `^` negates a class and a backslash escapes a byte."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache
from typing import NamedTuple

MAX_PATTERN_BYTES = 1024
"""The maximum length of a glob pattern."""

_SHORT_BYTES = 64
"""
Patterns up to this length use a regular expression, which is faster for them.

Its worst-case cost per byte of the key is proportional to the pattern's length.
"""


class _Class(NamedTuple):
    """A character class that matches one byte within the inclusive `ranges`, or outside them if `is_negated`."""

    ranges: tuple[tuple[int, int], ...]
    is_negated: bool = False


@lru_cache(maxsize=64)
def glob_matcher(pattern: bytes) -> Callable[[bytes], object]:
    """
    Return a function that tells whether `pattern` matches a whole key.

    `*` matches any bytes, `?` one byte, `[a-z]` a byte of the class, and `[^a]` a byte that isn't in it. The byte after
    a `\\` has no special meaning. As in Redis, a class without `]` ends at the end of the pattern.

    Cost of a match: at most about 0.3 µs for each byte of the key, whatever the pattern is.
    """
    if pattern == b"*":
        return _everything
    return (_expression if len(pattern) <= _SHORT_BYTES else _automaton)(_segments(pattern))


def _everything(key: bytes) -> bool:
    return True


def _expression(segments: list[list[_Class]]) -> Callable[[bytes], object]:
    """Compile a pattern to a regular expression, and return its matcher. Segments between stars never backtrack."""
    first, *others = (b"".join(map(_to_regex, segment)) for segment in segments)
    if not others:
        return re.compile(first, re.DOTALL).fullmatch
    middle = b"".join(b"(?>.*?%b)" % segment for segment in others[:-1] if segment)
    return re.compile(first + middle + b".*" + others[-1], re.DOTALL).fullmatch


def _to_regex(one: _Class) -> bytes:
    if not one.ranges:
        return b"." if one.is_negated else b"(?!)"
    listed = b"".join(b"\\x%02x" % low if low == high else b"\\x%02x-\\x%02x" % (low, high) for low, high in one.ranges)
    return (b"[^%b]" if one.is_negated else b"[%b]") % listed


def _automaton(segments: list[list[_Class]]) -> Callable[[bytes], object]:
    """
    Compile a pattern to a shift-and matcher, which reads each byte of the key once.

    Bit n of its state means that the first n character classes have matched.
    """
    masks, negated, stars, bit = [0] * 256, 0, 0, 1
    for number, segment in enumerate(segments):
        stars |= bit if number else 0
        for one in segment:
            negated |= bit if one.is_negated else 0
            for low, high in one.ranges:
                masks[low : high + 1] = [mask | bit for mask in masks[low : high + 1]]
            bit <<= 1
    masks = [mask ^ negated for mask in masks]

    def matches(key: bytes) -> bool:
        state = 1
        for byte in key:
            state = (state & masks[byte]) << 1 | state & stars
            if not state:
                return False
        return state >= bit

    return matches


def _segments(pattern: bytes) -> list[list[_Class]]:
    """Split a pattern at its stars into lists of character classes. There is at least one, possibly empty, list."""
    segments: list[list[_Class]] = [[]]
    position, stop = 0, len(pattern)
    while position < stop:
        byte = pattern[position : position + 1]
        position += 1
        if byte == b"*":
            segments.append([])
        elif byte == b"?":
            segments[-1].append(_Class((), is_negated=True))
        elif byte == b"[":
            one, position = _byte_class(pattern, position)
            segments[-1].append(one)
        else:
            if byte == b"\\" and position < stop:
                byte = pattern[position : position + 1]
                position += 1
            segments[-1].append(_Class(((byte[0], byte[0]),)))
    return segments


def _byte_class(pattern: bytes, position: int) -> tuple[_Class, int]:
    """Parse the character class at `position`, just after a `[`. Return the class and the position after it."""
    is_negated = pattern[position : position + 1] == b"^"
    position += is_negated
    ranges = []
    stop = len(pattern)
    while position < stop and pattern[position] != 0x5D:
        if pattern[position] == 0x5C and position + 1 < stop:
            ends, position = pattern[position + 1 : position + 2], position + 2
        elif position + 2 < stop and pattern[position + 1] == 0x2D:
            ends, position = pattern[position : position + 3 : 2], position + 3
        else:
            ends, position = pattern[position : position + 1], position + 1
        ranges.append((min(ends), max(ends)))
    return _Class(tuple(ranges), is_negated), position + 1
