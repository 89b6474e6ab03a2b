"""`refused.txt`: the names of servers, clients and operators whose certificates aren't accepted any more."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress

from txraft.net.addresses import format_address, parse_address

FILE = "refused.txt"

_ITEM = re.compile(r"""[\s,]*(?:"([^"]+)"|'([^']+)'|([^\s,#;]+))""")
_NAME = re.compile(r"(?:txraft://|txraft-operator://|cn=)?([\w\[](?:[\w.@:%+\[\]-]*\w)?)")
_END = re.compile(r"[\s,]*(#.*|;\s*)?")


def read_refused(text: str) -> frozenset[str]:
    """
    Parse the text of `refused.txt`, and return its names in lower case.

    Names are separated by commas or white space, and may be quoted. `#` starts a comment.

    :raises ValueError: a line is ambiguous. Guessing could leave a stolen certificate valid.
    """
    names = set()
    for number, line in enumerate(text.casefold().splitlines(), start=1):
        rest = "" if line.lstrip().startswith((";", "//")) else line.strip().removeprefix("- ")
        while not _END.fullmatch(rest):
            item = _ITEM.match(rest)
            word = item[item.lastindex or 1].strip() if item else rest
            plain = _NAME.fullmatch(word)
            if item is None or not (plain or (item[3] is None and word.isprintable())):
                raise ValueError(
                    f"{FILE}, line {number}: {word[:80]!r} is not a name; write one on each line, such as alice or "
                    "10.0.0.3:29922, with # before a comment, and quotes around an unusual name"
                )
            names.add(_canonical(plain[1] if plain else word))
            rest = rest[item.end() :]
    return frozenset(names)


def refused_name(names: Iterable[str], refused: frozenset[str]) -> str:
    """Return the first of a certificate's names that is refused, or an empty string."""
    for name in names:
        spellings = {name.casefold()}
        with suppress(ValueError):
            # A host without a port also matches the servers on that host.
            host, port = parse_address(name, None)
            spellings |= {host.casefold(), format_address(host, port).casefold()}
        # Without quotes, `Ann Lee` is read as two names.
        if spellings & refused or (name.strip() and refused.issuperset(name.casefold().split())):
            return name
    return ""


def _canonical(name: str) -> str:
    with suppress(ValueError):
        return format_address(*parse_address(name, None))
    return name
