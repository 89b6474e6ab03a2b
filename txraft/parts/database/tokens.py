"""The words of SQL text, as far as txraft needs them. SQLite does the parsing."""

from __future__ import annotations

import re
import string
from collections.abc import Iterator

_LETTER = r"[A-Za-z0-9_$\x80-\U0010ffff]"
_TOKEN = re.compile(
    rf"""
    (?P<comment> --[^\n]* | /\*.*?(?:\*/|\Z) | \ufeff )
    | (?:'[^']*')+ | (?:"[^"]*")+ | (?:`[^`]*`)+ | \[[^\]]*\]
    | [$@:\#] (?:{_LETTER}|::)+ (?:\([^\s)]*\))?
    | {_LETTER}+ | <= | >= | <> | != | == | \|\| | ->> | -> | << | >> | [^ \t\n\f\r]
    """,
    re.VERBOSE | re.DOTALL,
)
_LOWER = str.maketrans(string.ascii_uppercase, string.ascii_lowercase)
_PLAIN_NAME = re.compile(f"{_LETTER}+")
_SHOWN = 200


def lower(name: str) -> str:
    """Return a name in lower case. SQLite knows only the case of ASCII."""
    return name.translate(_LOWER)


def words(sql: str) -> list[str]:
    """Return the tokens without comments, in lower case. Texts keep their case, and all keep their quotes."""
    return [each[0] if each[0][0] == "'" else lower(each[0]) for each in _TOKEN.finditer(sql) if not each["comment"]]


def spans(sql: str) -> list[tuple[int, int]]:
    """Return where each of the `words` begins and ends."""
    return [each.span() for each in _TOKEN.finditer(sql) if not each["comment"]]


def semicolons(sql: str) -> Iterator[int]:
    """Yield the position after each semicolon that is neither in quotes nor in a comment."""
    return (each.end() for each in _TOKEN.finditer(sql) if each[0] == ";")


def listed(sql: str) -> tuple[str, list[str], str]:
    """Divide a text at its first parentheses: what comes before them, the items in them, and what comes after them."""
    head, items, depth = "", list[list[re.Match[str]]]([[]]), 0
    for each in _TOKEN.finditer(sql):
        depth -= each[0] == ")"
        if not depth and each[0] == ")":
            return head, [sql[item[0].start() : item[-1].end()] for item in items], sql[each.end() :]
        if depth == 1 and each[0] == ",":
            items.append([])
        elif depth and not each["comment"]:
            items[-1].append(each)
        elif not depth:
            head = sql[: each.start()]
        depth += each[0] == "("
    return sql, [], ""


def canonical(sql: str) -> str:
    """
    Return a text that stays the same if only spaces, comments, case or the quotes of names change.

    Schemas store this text, so never change its form.
    """
    text = ""
    for word in map(_unquoted, words(sql)):
        text += word if not text or word in ",)." or text[-1] in "(." else f" {word}"
    return text


def _unquoted(word: str) -> str:
    if word[0] not in '"`[' or len(word) < 2:
        return word
    name = word[1:-1] if word[0] == "[" else word[1:-1].replace(word[0] * 2, word[0])
    return name if _PLAIN_NAME.fullmatch(name) else quoted(name)


def quoted(name: str) -> str:
    """Return a name as SQL."""
    return '"{}"'.format(name.replace('"', '""'))


def shown(sql: str) -> str:
    """Return a statement for a message: one short line."""
    line = " ".join(sql[: 10 * _SHOWN].split())
    return line if len(line) <= _SHOWN else f"{line[:_SHOWN]}..."
