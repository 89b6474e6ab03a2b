"""
Rewrites a script so that it reports the work and the table keys that Lua's instruction count hook can't see.

Some Lua instructions take time proportional to a string's length. The rewritten script behaves like the original, and
has the same line numbers. But it passes some values through the functions of `lua/limits.lua`, which return them
unchanged:

| original | rewritten | reason |
|---|---|---|
| `a .. b` | `JOINED.. a .. b` | The cost of concatenation depends on the result's length. |
| `a < b` | `a < COMPARED.. b` | The cost of comparing strings depends on their length. |
| `t[k] = v` | `t[KEY(k)] = v` | A key that is a table or function is hashed by its address. |
| `function(a, b, c, d, ...)` | gets nil for each missing argument | Lua 5.1 would write beyond its stack. |
| `return f()`, outside functions | `return PAD(0, f())` | After a tail call, an error would have no line number. |

`JOINED` and `COMPARED` have the metamethod `__concat`. That operator is right-associative, and binds just tighter than
comparisons. So tokens and nesting are enough to find the operands, and no parser is needed.
"""

from __future__ import annotations

import re
from functools import lru_cache
from itertools import islice
from typing import NamedTuple

import attrs

from txraft.kv.store.budget import MAX_WORK
from txraft.kv.store.lua_states import sha1_hex

_TOKEN = re.compile(
    rb"""
    --\[(=*+)\[.*?(?:\]\1\]|\Z) | --[^\r\n]*+
    | \[(=*+)\[.*?(?:\]\2\]|\Z) | "(?:[^"\\]|\\.)*+"? | '(?:[^'\\]|\\.)*+'?
    | \.?\d[\d.]*+(?:[eE][+-]?)?\w*+ | \w++ | \.\.\.? | [<>=~]= | \S
    """,
    re.DOTALL | re.VERBOSE,
)
_SCRIPT_WORK = 5000
_TOKEN_WORK = 100
_BYTE_WORK = 4

_COMPARISONS = frozenset(b"< > <= >=".split())
_BRACKETS = frozenset(b"( [ {".split())
_OPENING = _BRACKETS | frozenset(b"do function if repeat".split())
_CLOSING = frozenset(b") ] } end until".split())
_BEFORE_OPERAND = _COMPARISONS | _BRACKETS | frozenset(b"= , ; == ~= and or elseif if in return until while".split())
_AFTER_RETURN = frozenset((b"", b";", b"else", b"elseif", b"end", b"until"))
_JUMPS = frozenset(b"and break elseif or".split())

_LIBRARIES = frozenset(b"math redis string table".split())
"""The Lua libraries that scripts in a reused state share. `cjson` isn't one, because each script gets a new copy."""
_BACK_DOORS = frozenset(b"_G getmetatable loadstring".split())

_SAFE_PARAMETERS = 3
"""Lua's stack always has space for this many missing arguments."""

CACHED_BYTES = 64 * 1024
"""`metered` caches its results for recent scripts of up to this length."""


class Metered(NamedTuple):
    """
    A rewritten script. `work` is the cost of rewriting and compiling it, in steps.

    `source` is a Lua chunk that takes JOINED, COMPARED, KEY and PAD, and returns the script as a function. It is valid
    only if the original is valid and `work` is within the budget.

    `spares_libraries` is true only if the script can neither modify a library nor inspect its table of globals. A
    script can reach those tables only through a library's name or one of `_BACK_DOORS`. So it is enough to check that a
    library's name occurs only in expressions such as `redis.call`, and that these aren't assigned to.
    """

    source: bytes
    work: int
    spares_libraries: bool = False


def metered(source: bytes, max_work: int = MAX_WORK) -> Metered:
    """
    Rewrite a script so that its work is metered. This accepts any bytes, and takes linear time.

    Rewriting stops once its cost reaches about `max_work`. The result then has an empty `source`, and its `work`
    exceeds `max_work`.
    """
    return _cached(source) if len(source) <= CACHED_BYTES else _metered(source, max_work)


def _metered(source: bytes, max_work: int = MAX_WORK) -> Metered:
    work = _SCRIPT_WORK + _BYTE_WORK * len(source)
    matches = list(islice(_TOKEN.finditer(source), max(max_work - work, 0) // _TOKEN_WORK + 1))
    work += _TOKEN_WORK * len(matches)
    if work > max_work:
        return Metered(b"", work)
    rewriter = _Rewriter(source, [match for match in matches if not match[0].startswith(b"--")])
    # Lua's compiler walks through its list of jumps for each one that it adds.
    jumps = sum(map(_JUMPS.__contains__, rewriter.tokens))
    rewritten = rewriter.rewritten()
    return Metered(rewritten, work + jumps * jumps // 4, rewriter.spares_libraries)


_cached = lru_cache(maxsize=256)(_metered)


@attrs.define
class _Level:
    """
    An open bracket or block, while a script is being rewritten. Positions are indexes into the list of tokens.

    :ivar operand: the position of the token before the current comparison operand. None if that operand is already
        metered.
    :ivar awaits_parameters: this is a function whose parameter list hasn't been closed yet.
    :ivar padding: for a function, the number of arguments that it must receive; 0 if any number is safe.
    """

    opened: int
    is_in_function: bool = False
    operand: int | None = None
    is_returning: bool = False
    awaits_parameters: bool = False
    padding: int = 0


class _Rewriter:
    """Rewrites one script by inserting metering code after some of its tokens."""

    def __init__(self, source: bytes, matches: list[re.Match[bytes]]) -> None:
        self._source = source
        self._ends = [match.end() for match in matches]
        self.tokens = [*(match[0] for match in matches), b""]
        self._after: dict[int, bytes] = {}
        self._levels = [_Level(-1)]
        self.spares_libraries = True
        # A script can't contain its own hash, so it can't shadow or assign these variables.
        name = sha1_hex(source)[:20]
        self._names = [b"%c_%b" % (letter, name) for letter in b"jckp"]
        self._joined, self._compared, self._key, self._pad = self._names

    def rewritten(self) -> bytes:
        for at, token in enumerate(self.tokens):
            self._take(at, token)
        parts, start = [b"local %b = ... return function(...) " % b", ".join(self._names)], 0
        for at, text in sorted(self._after.items()):
            parts += (self._source[start : self._ends[at]], text)
            start = self._ends[at]
        return b"".join([*parts, self._source[start:], b"\nend"])

    def _insert(self, at: int, text: bytes) -> None:
        self._after[at] = self._after.get(at, b"") + text

    def _take(self, at: int, token: bytes) -> None:
        level = self._levels[-1]
        if level.is_returning and token in _AFTER_RETURN:
            self._insert(at - 1, b")")
            level.is_returning = False
        if token in _OPENING:
            is_function = token == b"function"
            self._levels.append(_Level(at, level.is_in_function or is_function, awaits_parameters=is_function))
        elif token in _CLOSING and len(self._levels) > 1:
            self._close(at, self._levels.pop())
        elif token == b".." and level.operand is not None:
            self._insert(level.operand, b" %b.. " % self._joined)
            level.operand = None
        elif token in _COMPARISONS and not (_is_number(self.tokens[at - 1]) or _begins_number(self.tokens[at + 1])):
            self._insert(at, b" %b.. " % self._compared)
        elif token == b"return" and not level.is_in_function:
            self._insert(at, b" %b(0%b" % (self._pad, b"" if self.tokens[at + 1] in _AFTER_RETURN else b","))
            level.is_returning = True
        elif token in _BACK_DOORS or (token in _LIBRARIES and not self._reads_field(at)):
            self.spares_libraries = False
        if token in _BEFORE_OPERAND:
            self._levels[-1].operand = at

    def _close(self, at: int, closed: _Level) -> None:
        tokens, level = self.tokens, self._levels[-1]
        if closed.padding:
            self._insert(at, b")(%b(%d, ...)) end" % (self._pad, closed.padding))
        elif tokens[at] == b"]" and self._may_store(closed.opened, at):
            self._after[closed.opened] = b"%b(%b" % (self._key, self._after.get(closed.opened, b""))
            self._insert(at - 1, b")")
        elif level.awaits_parameters:
            level.awaits_parameters = False
            parameters = (at - closed.opened) // 2 - 1
            # A method also has `self`.
            if tokens[at - 1] == b"..." and parameters + (tokens[closed.opened - 2] == b":") > _SAFE_PARAMETERS:
                self._insert(closed.opened, b"...) return (function(")
                level.padding = parameters

    def _may_store(self, opened: int, closed: int) -> bool:
        """
        Return whether the `t[k]` with these brackets may be an assignment target whose key is a table or function.
        """
        first, length = self.tokens[opened + 1], closed - opened - 1
        if not self._may_be_assigned(closed):
            return False
        is_literal = length == 1 and (_is_number(first) or first[:1] in b"'\"")
        is_append = length == 4 and first == b"#" and self.tokens[closed - 2 : closed] == [b"+", b"1"]
        return not (is_literal or is_append)

    def _reads_field(self, at: int) -> bool:
        """Return whether the name at token `at` is used only to read one of its fields, as in `redis.call`."""
        has_field = at + 3 < len(self.tokens) and self.tokens[at + 1] == b"."
        return has_field and self.tokens[at - 1] != b"function" and not self._may_be_assigned(at + 2)

    def _may_be_assigned(self, last: int) -> bool:
        """Return whether the expression that ends with this token may be the target of an assignment."""
        following = self.tokens[last + 1]
        return following == b"=" or (following == b"," and self.tokens[self._levels[-1].opened] not in _BRACKETS)


def _is_number(token: bytes) -> bool:
    return token[:1].isdigit()


def _begins_number(token: bytes) -> bool:
    return token == b"#" or _is_number(token)
