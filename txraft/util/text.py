"""Text helpers: decoding a user's file, and formatting counts with a plural noun."""

from __future__ import annotations


def decode(content: bytes) -> str:
    """
    Return the text of a UTF-8 file, without its byte order mark.

    :raises ValueError: the content isn't UTF-8. The message names the line, and the caller adds the file's name.
    """
    try:
        # Make NUL invalid, because UTF-16 without a byte order mark would otherwise pass for UTF-8.
        return content.replace(b"\0", b"\xff").decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} isn't UTF-8; save the file as UTF-8") from None


def counted(count: int, noun: str) -> str:
    """Return a text such as "1 row" or "2,000 rows"."""
    return f"{count:,} {noun}{'s' * (count != 1)}"
