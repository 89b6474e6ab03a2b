"""
The immutable types that are sent and stored as their text: those of `ipaddress`, and pydantic's URLs and secrets.

It never imports pydantic. An object is rebuilt without pydantic's validation, so an update can't make it unreadable.

A secret is sent as a map with the only key `txraft.util.masking.SECRET`, so that a tool can hide it without the class.
"""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import sys
from collections.abc import Callable
from operator import methodcaller
from typing import Any, NamedTuple

ADDRESSES = tuple(getattr(ipaddress, f"IPv{n}{it}") for n in (4, 6) for it in ("Address", "Network", "Interface"))


class Text(NamedTuple):
    """
    How the objects of one class are converted.

    :ivar name: the class's name in schemas and snapshots, such as "IPv4Address" or "pydantic.SecretStr".
    :ivar plain: `str` or `bytes`, the type of the results of `to_plain`.
    :ivar is_secret: whether the text must never appear in a log or a message.
    """

    name: str
    plain: type
    to_plain: Callable[[Any], Any]
    from_plain: Callable[[Any], Any]
    is_secret: bool = False


def _text_of(kind: Any) -> Text | None:
    if kind in ADDRESSES:
        return Text(kind.__name__, str, str, kind)
    if not isinstance(kind, type) or kind.__module__ not in _MODULES:
        return None
    name = f"pydantic.{kind.__name__}"
    if kind.__name__ in ("SecretStr", "SecretBytes"):
        return Text(name, str if kind.__name__ == "SecretStr" else bytes, methodcaller("get_secret_value"), kind, True)
    if hasattr(kind, "unicode_string"):
        return Text(name, str, str, functools.partial(_rebuilt_url, kind))
    return None


text_of: Callable[[Any], Text | None] = functools.lru_cache(4096)(_text_of)
"""Returns how the objects of a class are converted, or None if they aren't sent and stored as text."""

_MODULES = "pydantic.networks", "pydantic.types"


def text_named(name: str) -> Text | None:
    """Return the `Text` with this name. None if there is none, or if the user's code hasn't imported its class."""
    spaces = map(sys.modules.get, _MODULES if name.startswith("pydantic.") else ["ipaddress"])
    found = (text_of(vars(each).get(name.removeprefix("pydantic."))) for each in spaces if each)
    return next((each for each in found if each and each.name == name), None)


def _rebuilt_url(kind: Any, text: str) -> object:
    core, url = sys.modules["pydantic_core"], object.__new__(kind)
    parse = core.MultiHostUrl if hasattr(kind, "hosts") else core.Url
    url._url = parse(text)
    if str(url._url) != text:
        # Only pydantic 2.12 and later have this option, and can produce a URL without a path.
        with contextlib.suppress(TypeError):
            url._url = parse(text, preserve_empty_path=True)
    return url
