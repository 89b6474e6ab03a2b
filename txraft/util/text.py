"""Text helpers: decoding files saved by editors, and formatting counts with a plural noun."""

from __future__ import annotations

import codecs


def decode(content: bytes, errors: str = "strict") -> str:
    """
    Return the text of a file in UTF-8, or in UTF-16 with a byte order mark, as PowerShell writes it.

    Byte order marks are dropped, also in the middle, where `cat` leaves them.

    :raises UnicodeDecodeError: it is neither.
    """
    is_wide = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return content.decode("utf-16" if is_wide else "utf-8", errors).replace("\ufeff", "")


def counted(count: int, noun: str) -> str:
    """Return a text such as "1 row" or "2,000 rows"."""
    return f"{count:,} {noun}{'s' * (count != 1)}"
