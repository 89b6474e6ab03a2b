"""Hides pydantic's secrets in encoded data. They are marked there, so this works without the user's class."""

from __future__ import annotations

import re

SECRET = "txraft_secret"
"""The key under which an encoded value holds a `SecretStr` or a `SecretBytes`."""

MASK = "**********"
"""What is shown instead of a secret, as in pydantic."""

_ENCODED_SECRET = re.compile(
    SECRET.encode() + rb'(?:([\xa0-\xbf])|[\xc4\xd9](.)|[\xc5\xda](..)|[\xc6\xdb](....)|":"(?=((?:[^"\\]++|\\.)*+)))',
    re.DOTALL,
)
"""Matches up to the first byte of a secret. Its groups are the lengths of msgpack's headers, and a JSON string."""


def masked(data: bytes) -> bytes:
    """Overwrite the secrets in encoded calls or results with as many stars, so that the data can still be decoded."""
    result, position = bytearray(), 0
    while found := _ENCODED_SECRET.search(data, position):
        group = found[found.lastindex or 0]
        length = len(group) if found[5] is not None else group[0] - 0xA0 if found[1] else int.from_bytes(group)
        result += data[position : found.end()] + b"*" * min(length, len(data) - found.end())
        position = len(result)
    return bytes(result) + data[position:] if position else data
