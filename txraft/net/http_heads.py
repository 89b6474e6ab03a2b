"""Parses the request target and the Connection header (RFC 9112), for both the HTTP API and the admin port."""

from __future__ import annotations

import re
from collections.abc import Iterable

_BEFORE_PATH = re.compile(rb"(?:https?://([^/?#]*)|(?=/\.))(?:/\.\.?(?=/))*/?", re.IGNORECASE)


def split_target(target: bytes) -> tuple[bytes | None, bytes]:
    """
    Split an HTTP request target into its host (None if it has none) and its path including the query.

    A client may send a whole URL, as it does to a proxy. The URL's host then replaces the Host header (§3.2.2). A
    leading `/.` or `/..` is removed, since generated clients may copy it from `servers` in the OpenAPI document.
    """
    found = _BEFORE_PATH.match(target)
    return (found[1], b"/" + target[found.end() :]) if found else (None, target)


def asks_to_close(values: Iterable[bytes]) -> bool:
    """Return whether the Connection headers of a request have the option `close`, as in `close, TE` (§9.6)."""
    return b"close" in b" ".join(values).lower().replace(b",", b" ").split()
