"""Formats tracebacks for the log. Each exception message is cut to one short line, since a client may control it."""

from __future__ import annotations

import textwrap
import traceback
from collections.abc import Callable, Iterator

MAX_TEXT = 200
MAX_FRAMES = 50
MAX_EXCEPTIONS = 10

_CAUSE = "The above exception was the direct cause of the following exception:"
_CONTEXT = "During handling of the above exception, another exception occurred:"


def one_line(text: str, limit: int = MAX_TEXT) -> str:
    """Truncate untrusted text to `limit` characters and escape unprintable ones, so that it can't forge log lines."""
    start = "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text[:limit])
    return (start + "..." if len(text) > limit else start).removesuffix(": ")


def traceback_of(error: BaseException, text_of: Callable[[BaseException], str] = str, limit: int = MAX_TEXT) -> str:
    """
    Return the traceback of a caught exception, with source lines and causes, and without the values of variables.

    :param limit: the maximum length of each exception's message.
    """
    seen: set[int] = set()

    def is_new(each: BaseException) -> bool:
        return id(each) not in seen and len(seen) < MAX_EXCEPTIONS

    def describe(each: BaseException) -> str:
        seen.add(id(each))
        frames = "".join(traceback.format_tb(each.__traceback__, -MAX_FRAMES))
        text = (frames and f"Traceback (most recent call last):\n{frames}") + _ending(each, text_of, limit)
        for member in filter(is_new, each.exceptions if isinstance(each, BaseExceptionGroup) else ()):
            text += "\n" + textwrap.indent(describe(member), "  | ")
        earlier, link = (each.__cause__, _CAUSE) if each.__suppress_context__ else (each.__context__, _CONTEXT)
        return f"{describe(earlier)}\n\n{link}\n\n{text}" if earlier is not None and is_new(earlier) else text

    try:
        return describe(error)
    except Exception:
        # Servers call this in `apply`, where an error stops them. A module's loader may fail to give the source.
        return _ending(error, text_of, limit)


def _ending(error: BaseException, text_of: Callable[[BaseException], str], limit: int) -> str:
    name = f"{type(error).__module__}.{type(error).__qualname__}".removeprefix("builtins.")
    try:
        notes = [each for each in vars(error).get("__notes__", ())[:MAX_EXCEPTIONS] if type(each) is str]
        return "\n".join(one_line(each, limit) for each in (f"{name}: {text_of(error)}", *notes))
    except Exception:
        return f"{name}: its text can't be shown"


def chain_of(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an exception, and those that have led to it."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__
