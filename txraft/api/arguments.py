"""
Extract the arguments and the idempotency key from an HTTP request.

A server converts arguments on the reactor thread, where a long pause could cause a leader election. So the number of
values in a request is limited, as well as its size in bytes.
"""

from __future__ import annotations

import decimal
import re
from decimal import Decimal
from typing import Any
from urllib.parse import parse_qsl

import msgspec
from msgspec import inspect as kinds

from txraft.api.exchange import BaseExchange
from txraft.api.problems import Kind, Problem
from txraft.typed.calls.keys import parse_key
from txraft.typed.json.description import MethodInfo
from txraft.typed.json.json_calls import arguments_from_body, arguments_from_texts
from txraft.typed.json.json_forms import DICTS, RECORDS, SETS, alternatives, is_array
from txraft.typed.json.json_schemas import flat_array
from txraft.typed.json.json_texts import from_text
from txraft.typed.json.json_types import fits
from txraft.typed.json.json_values import MAX_DIGITS, dumps, loads

MAX_VALUES = 5000
"""The maximum total of numbers, strings, arrays and objects in the arguments of one request."""

_JSON_KEY = re.compile(r"\s*(?:[\[{]|-?[0-9.]{1,300}[eE]|-?[0-9.]{300})")
_EXACT = decimal.Context(decimal.MAX_PREC, Emin=decimal.MIN_EMIN, Emax=decimal.MAX_EMAX)
_SHORT = 10**18
_SIMPLE = (kinds.StrType, kinds.IntType)
"""The most common parameter types, for which the check for an array is skipped."""
_encode = msgspec.json.Encoder().encode


def arguments_of(exchange: BaseExchange, method: MethodInfo, query: bytes) -> Any:
    """
    Return a request's arguments by name, from its JSON body (POST) or query string (GET), for `call_from_json`.

    :raises Problem: the request is malformed. `WrongArguments` may be raised for the same reason.
    """
    if exchange.method == b"POST":
        if query:
            raise Problem(Kind.BAD_REQUEST, "POST takes its arguments as a JSON object in the body, not in the URL")
        arguments = _from_body(exchange, method) if exchange.body else {}
    elif exchange.body:
        raise Problem(Kind.BAD_REQUEST, "GET takes its arguments in the URL; use POST for a body")
    else:
        try:
            pairs = parse_qsl(query.decode(), keep_blank_values=True, errors="strict") if query else []
        except ValueError:
            raise Problem(Kind.BAD_REQUEST, "the query string isn't percent-encoded UTF-8") from None
        arguments = _from_query(method, pairs)
    if isinstance(arguments, dict):
        _require_few_values(arguments)
    return arguments


def _from_query(method: MethodInfo, pairs: list[tuple[str, str]]) -> dict[str, Any]:
    """
    Convert the name-value pairs of a query string to the method's arguments.

    An array may be given as one JSON value, or as one pair per item. In the second form an empty array has no pairs, so
    a missing required array counts as empty.
    """
    arrays = {}
    for each in method.parameters:
        if not isinstance(each.kind, _SIMPLE) and (array := flat_array(each.kind)) is not None:
            texts = [text for name, text in pairs if name == each.name]
            if len(texts) == 1 and _is_json_array(texts[0], each.kind):
                continue
            if texts or (each.is_required and isinstance(array, kinds.CollectionType)):
                types = [_types_at(place, [array]) or [kinds.StrType()] for place in range(len(texts))]
                arrays[each.name] = [from_text(text, kind) for text, [kind] in zip(texts, types, strict=True)]
    return arguments_from_texts(method, [pair for pair in pairs if pair[0] not in arrays]) | arrays


def _is_json_array(text: str, kind: kinds.Type) -> bool:
    """
    Return whether the single query value given for an array parameter is the whole array as JSON, rather than one item.

    `[a,b]` counts as JSON and is then rejected, because most likely a shell has removed the quotes.
    """
    text = text.strip()
    return (text.startswith("[") and text.endswith("]")) or (text == "null" and fits(None, kind))


def _from_body(exchange: BaseExchange, method: MethodInfo) -> Any:
    media_type, body = exchange.header(b"Content-Type") or b"", exchange.body
    # Requiring this content type prevents cross-site requests, because an HTML form can't send it.
    if media_type != b"application/json" and media_type.partition(b";")[0].strip().lower() != b"application/json":
        raise Problem(Kind.NOT_JSON, "send the header Content-Type: application/json, as `curl --json` does")
    if exchange.header(b"Content-Encoding") not in (None, b"identity"):
        raise Problem(Kind.NOT_JSON, "send the body without a Content-Encoding")
    if len(body) > MAX_VALUES and _count_roughly(body) > 2 * MAX_VALUES:
        raise _too_many("the body")
    try:
        return arguments_from_body(method, body)
    except ValueError as error:
        raise Problem(Kind.BAD_REQUEST, f"the body isn't JSON: {error}") from None


def _count_roughly(body: bytes) -> int:
    """
    Estimate the number of values in a JSON document, without parsing it. The estimate is at most twice the real number.

    This is much faster than parsing a document with a million values.
    """
    # Each value has at most two strings (a name and a text). So either the split reaches the end of the body, or there
    # are too many values anyway.
    pieces = body.replace(b"\\\\", b"").replace(b'\\"', b"").split(b'"', 8 * MAX_VALUES)
    outside = b"".join(pieces[::2])
    return outside.count(b",") + outside.count(b"[") + outside.count(b"{")


def _require_few_values(arguments: dict[str, Any]) -> None:
    left = MAX_VALUES
    for name, argument in arguments.items():
        waiting = [argument]
        while waiting:
            value = waiting.pop()
            left -= 1
            if type(value) is list:
                waiting += value
            elif type(value) is dict:
                waiting += value.values()
                waiting += [_parse_json_key(key) for key in value if _JSON_KEY.match(key)]
            elif type(value) is Decimal or (type(value) is int and not -_SHORT < value < _SHORT):
                # Converting a 4,000-digit integer costs as much as hundreds of values, even if it is written as
                # `1e4000`.
                digits = value.adjusted() if isinstance(value, Decimal) else value.bit_length() * 3 // 10
                left -= max(0, min(digits, MAX_DIGITS) - 310) // 5
            if left < 0:
                raise _too_many(name[:80], argument=name[:80])


def _parse_json_key(key: str) -> object:
    """
    Parse an object key that is itself JSON, such as a tuple used as a dict key. Return None if it isn't valid JSON.
    """
    if len(key) > MAX_VALUES and _count_roughly(key.encode(errors="replace")) > 2 * MAX_VALUES:
        raise _too_many("a key")
    try:
        return loads(key)
    except ValueError:
        return None


def _too_many(what: str, **members: Any) -> Problem:
    return Problem(Kind.TOO_LARGE, f"{what}: more than {MAX_VALUES} values; send them in several calls", **members)


# -- idempotency keys


def key_of(exchange: BaseExchange) -> bytes | None:
    """
    Return the request's idempotency key, or None. Enclosing quotes, as in an HTTP structured field, are removed.

    :raises Problem: the key is malformed.
    """
    header = exchange.header(b"Idempotency-Key")
    if header is None:
        return None
    if (key := parse_key(header)) is None:
        raise Problem(Kind.BAD_REQUEST, "an Idempotency-Key has 1 to 255 printable ASCII characters")
    return key


def identity_of(method: MethodInfo, arguments: dict[str, Any]) -> bytes:
    """
    Return a canonical encoding of a call, which is the same for all retries. The arguments must be valid for the
    method.

    It doesn't depend on the order of names or of a set's items, on how a number is written, or on whether a default is
    passed explicitly. Unlike the call's wire encoding, it stays the same when a later version adds parameters or
    fields. Its hash is stored in the log, so never change this encoding.
    """
    given = {}
    for each in method.parameters:
        if each.name in arguments:
            value = _canonical(arguments[each.name], [each.kind])
            if each.is_required or _encode(value) != _encode(_canonical(loads(dumps(each.default)), [each.kind])):
                given[each.name] = value
    return _encode([method.name, sorted(given.items())])


def _canonical(value: Any, possible: list[Any]) -> Any:
    """
    Normalize a JSON value for `identity_of`: sort object keys and set items, and give each number a single spelling.

    :param possible: the types that the value may have.
    """
    kind = type(value)
    if kind is Decimal or (kind is int and not -_SHORT < value < _SHORT):
        is_short = -_SHORT < value < _SHORT and value == int(value)
        return int(value) if is_short else msgspec.Raw(_EXACT.to_sci_string(_EXACT.normalize(value)).upper())
    if kind is not list and kind is not dict:
        return value
    members = [one for each in possible for one in alternatives(each)]
    if kind is dict:
        return {name: _canonical(value[name], _types_at(name, members)) for name in sorted(value)}
    items = [_canonical(item, _types_at(place, members)) for place, item in enumerate(value)]
    arrays = [each for each in members if isinstance(each, _ARRAYS) or is_array(each)]
    return sorted(items, key=_encode) if arrays and all(isinstance(each, SETS) for each in arrays) else items


_ARRAYS = kinds.CollectionType | kinds.TupleType | kinds.AnyType


def _types_at(step: int | str, members: list[Any]) -> list[Any]:
    """Return the possible types of the array item or object member `step`, given the container's possible types."""
    found: list[Any] = []
    for each in members:
        if isinstance(each, kinds.AnyType):
            found.append(each)
        elif isinstance(step, str):
            found += [each.value_type] if isinstance(each, DICTS) else []
            found += [one.type for one in each.fields if one.encode_name == step] if isinstance(each, RECORDS) else []
        elif isinstance(each, kinds.CollectionType):
            found.append(each.item_type)
        elif isinstance(each, kinds.TupleType):
            found += each.item_types[step : step + 1]
        elif isinstance(each, RECORDS) and is_array(each):
            tag = [] if getattr(each, "tag", None) is None else [kinds.AnyType()]
            found += [*tag, *(one.type for one in each.fields)][step : step + 1]
    return found
