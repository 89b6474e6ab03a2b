"""
The idempotency key of a typed call, and the hashes that tell a retry from a different call with the same key.

A Python client computes the hashes itself, so that large arguments can't stall a server. They are the hashes that the
HTTP port computes for the same values, so a key counts once on both ports. See `txraft.sessions.idempotency`.
"""

from __future__ import annotations

import re
from typing import Any

from txraft.typed.calls.methods import Method, decode_call, encode_valid_call, signature_of, unwrap
from txraft.typed.calls.wire import Key, digest
from txraft.typed.json.identities import identity_of_call
from txraft.util.signals import result_or

KEY_PATTERN = "^[!-~](?:[ -~]{0,253}[!-~])?$"

_KEY = re.compile(KEY_PATTERN.encode())


def parse_key(header: bytes) -> bytes | None:
    """Return the key in an `Idempotency-Key` header, without enclosing quotes. Return None if it is malformed."""
    if not _KEY.fullmatch(header):
        return None
    return header[1:-1] if len(header) > 2 and header[:1] == header[-1:] == b'"' else header


def key_for(name: bytes, method: Method, args: Any, kwargs: Any, call: bytes) -> Key:
    """Return the `Key` for `call`, which `encode_call` has built from these arguments."""
    about = signature_of(method)
    parameters = about.signature.parameters
    defaults = {each.name: each.default for each in parameters.values() if each.default is not each.empty}
    passed = dict(zip(about.names, args, strict=False)) | kwargs
    kind, _ = about.calls[max(map(about.names.index, passed), default=-1) + 1]
    # Decoding converts each value to its annotated type, such as a list to a set.
    arrived = decode_call(about, kind, unwrap(call) or call)
    values = {each: getattr(arrived, each) for each, value in passed.items() if value is not parameters[each].default}
    meant = written = identity_of_call(method.__name__, defaults, values)
    # A validator may return a different value each time, such as a salted hash, so also hash its input. But it may
    # accept any object, such as an iterator, and only those that could be sent have a reliable identity.
    if about.validators and _is_sendable(method, args, kwargs):
        written = identity_of_call(method.__name__, defaults, passed)
    return Key(name, digest(written), digest(meant))


def _is_sendable(method: Method, args: Any, kwargs: Any) -> bool:
    return result_or(b"", lambda: encode_valid_call(method, args, kwargs, is_sender=False)) != b""
