"""A minimal SQL tokenizer, with helpers for quoting and normalizing SQL. SQLite does the actual parsing."""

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
    """Return a name in lower case. Like SQLite, this folds only ASCII letters."""
    return name.translate(_LOWER)


def words(sql: str) -> list[str]:
    """Return the tokens in lower case, without comments. String literals keep their case, and no quotes are removed."""
    return [each[0] if each[0][0] == "'" else lower(each[0]) for each in _TOKEN.finditer(sql) if not each["comment"]]


def spans(sql: str) -> list[tuple[int, int]]:
    """Return the (start, stop) offsets of each token that `words` returns."""
    return [each.span() for each in _TOKEN.finditer(sql) if not each["comment"]]


def semicolons(sql: str) -> Iterator[int]:
    """Yield the position after each semicolon that is neither in quotes nor in a comment."""
    return (each.end() for each in _TOKEN.finditer(sql) if each[0] == ";")


def listed(sql: str) -> tuple[str, list[str], str]:
    """Split SQL at its first parenthesized list into (text before, comma-separated items, text after)."""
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
    Normalize SQL, so that the result doesn't depend on whitespace, comments, case or the quoting of names.

    String literals are left unchanged. Schemas store the result, so its format must never change.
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
    """Quote a name as an SQL identifier."""
    return '"{}"'.format(name.replace('"', '""'))


def shown(sql: str) -> str:
    """Abbreviate a statement to one short line, for use in a message."""
    line = " ".join(sql[: 10 * _SHOWN].split())
    return line if len(line) <= _SHOWN else f"{line[:_SHOWN]}..."
