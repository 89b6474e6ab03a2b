"""
Helpers for reading requests and writing responses, shared by all endpoints of the admin port.

An endpoint reads query parameters, a JSON body or a form with `read_query`, `read_json` or `read_form`. It returns a
`Response` or a `FileResponse`, or raises an exception that `txraft.admin.problems` knows.
"""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Callable, Container, Iterable, Mapping, Sized
from typing import Any
from urllib.parse import parse_qsl

import attrs
import msgspec
from twisted.internet.defer import Deferred
from twisted.web.http import Request

from txraft.admin.connections import peer_name
from txraft.admin.problems import BadRequest, Forbidden, Problem, TooLarge
from txraft.net.tcp import certificate_of
from txraft.seams import ISnapshotReader
from txraft.util.duplicates import DuplicateName, require_unique_names

MAX_BODY_BYTES = 64 * 1024
"""The default size limit for a request body. An `Endpoint` can set its own limit."""

MAX_DISCARDED_BYTES = 1024 * 1024
"""How much of an oversized body the server reads and discards beyond the limit, so that it can still send an error."""

MAX_FIELDS = 100
"""The maximum number of fields in a query string or a form."""

SECURITY_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        "form-action 'self'; base-uri 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"
    ),
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    # With no-referrer, browsers would also hide the origin of our own forms from us.
    "Referrer-Policy": "same-origin",
    "Cache-Control": "no-store",
    "Server": "txraft",
}
"""Every response has these headers."""


@attrs.frozen
class Response:
    """An HTTP response with an in-memory body. `headers` are sent in addition to `SECURITY_HEADERS`."""

    code: int
    content_type: str
    body: bytes
    headers: tuple[tuple[str, str], ...] = ()


@attrs.frozen
class FileResponse:
    """
    An HTTP response that sends `size` bytes as a download called `name`. Whoever gets this object must close `reader`.
    """

    name: str
    size: int
    reader: ISnapshotReader


AnyResponse = Response | FileResponse


@attrs.frozen
class Endpoint:
    """
    The handler for one HTTP method at one path.

    `handle` returns a response, or a Deferred of one. It may raise any exception; `render_problem` turns the exception
    into a response. If `is_open` is true, the endpoint requires no authentication.
    """

    method: str
    path: str
    handle: Callable[[Request], AnyResponse | Deferred[Any]]
    render_problem: Callable[[Problem], Response]
    is_open: bool = False
    max_body_bytes: int = MAX_BODY_BYTES


# -- reading requests


def client_of(request: Request) -> str:
    """Return a client's address for the log, with the name in its certificate if there is one."""
    address = peer_name(request.getClientAddress())
    certificate = certificate_of(request.channel.transport)
    if certificate is None:
        return address
    # Imported here, because a server without TLS may not have the required packages.
    from txraft.net.certificates import owner_in

    return f"{owner_in(certificate)} at {address}"


def is_monitor(request: Request) -> bool:
    """Return whether the client authenticated with only the monitoring token, and so must not see user data."""
    return getattr(request, "is_monitor", False)


def query_of(request: Request, only: Container[str] | None = None) -> dict[str, str]:
    """
    Return the query parameters of `request` as text. With `only`, ignore all other parameters, and empty ones.

    :raises BadRequest: a parameter is repeated or isn't UTF-8, or there are more than `MAX_FIELDS`.
    """
    # Not `request.args`: Twisted cuts a value at a semicolon, and drops a name without a value.
    pairs = _pairs(request.uri.partition(b"?")[2])
    return _unique((name, text) for name, text in pairs if only is None or (text and name in only))


def read_query(request: Request, query: Mapping[str, str], fields: type[msgspec.Struct]) -> dict[str, Any]:
    """
    Validate `query`, the parameters of `request`, and return their values, with defaults for absent ones.

    :param fields: the struct that declares the parameters. Values are converted for integer and boolean fields.
    :raises BadRequest: a parameter is unknown, or doesn't match its field.
    :raises Forbidden: a parameter is marked with `x-returns-data`, but the client has only the monitoring token.
    """
    parameters, found = properties_of(fields), {}
    for name, text in query.items():
        if name not in parameters:
            known = f"use {', '.join(parameters)}" if parameters else "this path takes no parameters"
            raise BadRequest(f"{name[:40]}: unknown parameter; {known}")
        found[name] = _convert(text, parameters[name]["type"])
    values = checked(found, fields)
    for name in found:
        if values[name] and parameters[name].get("x-returns-data") and is_monitor(request):
            raise Forbidden(f"{name}: the token is for monitoring only; use the one in admin_token_file")
    return values


def take_flag(query: dict[str, str], name: str) -> bool:
    """Remove a boolean parameter from `query`, so that `read_query` doesn't see it, and return its value."""
    flag = _convert(query.pop(name, "false"), "boolean")
    if not isinstance(flag, bool):
        raise BadRequest(_mismatch(name, flag, {"type": "boolean"}))
    return flag


def _convert(text: str, json_type: str) -> object:
    if json_type == "integer" and re.fullmatch(r"-?[0-9]{1,18}", text):
        return int(text)
    if json_type == "boolean":
        return {"true": True, "1": True, "false": False, "0": False}.get(text, text)
    return text


def read_json(request: Request, fields: type[msgspec.Struct], max_bytes: int = MAX_BODY_BYTES) -> dict[str, Any]:
    """
    Return the JSON object in the body of `request`, with defaults for absent fields.

    :raises BadRequest: the body isn't JSON, isn't declared as JSON, or doesn't match `fields`.
    :raises TooLarge: the body is longer than `max_bytes`.
    """
    body = _read_body(request, max_bytes)
    # Require JSON against CSRF: another site's page can make a browser send a form without a preflight, but not JSON.
    media_type = _media_type(request)
    if media_type != "application/json":
        shown = f"not {media_type[:80]!r}" if media_type else "but it is missing"
        raise BadRequest(f"Content-Type: expected application/json, {shown}")
    try:
        value = json.loads(body)
        require_unique_names(body, json.dumps(value, ensure_ascii=False).encode())
    except DuplicateName as error:
        raise BadRequest(f"in the body, {error}") from None
    except UnicodeEncodeError:
        # JSON allows lone surrogates, which `raftctl` sends for an argument that isn't valid UTF-8.
        raise BadRequest("the body has text that is not UTF-8") from None
    except (ValueError, ArithmeticError, RecursionError):
        raise BadRequest("the body is not valid JSON") from None
    return checked(value, fields)


@functools.cache
def properties_of(fields: type[msgspec.Struct]) -> dict[str, Any]:
    """Return the JSON Schema of each field of a struct, by name."""
    properties: dict[str, Any] = msgspec.json.schema(fields)["$defs"][fields.__name__]["properties"]
    return properties


def checked(value: object, fields: type[msgspec.Struct]) -> dict[str, Any]:
    """
    Validate `value` against the struct `fields`, and return it as a dict with the defaults filled in.

    :raises BadRequest: validation failed. The message is our own, because msgspec's shows neither the invalid value nor
        the valid choices.
    """
    try:
        return dict(msgspec.to_builtins(msgspec.convert(value, fields)))
    except msgspec.ValidationError as error:
        message, _, path = str(error).rpartition(" - at `$.")
        raise BadRequest(_explain(value, fields, path if message else "") or str(error)) from None


def _explain(value: Any, fields: type[msgspec.Struct], path: str) -> str:
    """
    Return a message, in JSON terms, that says why `value` doesn't match `fields`.

    `path` is the location from msgspec's error message, such as "servers[1]`".
    """
    properties = properties_of(fields)
    if not isinstance(value, dict):
        return _mismatch("the body", value, {"type": "object"})
    if unknown := [name for name in value if name not in properties]:
        return f"{unknown[0][:40]}: unknown field; expected {', '.join(properties) or 'an empty object'}"
    if missing := [each.name for each in msgspec.structs.fields(fields) if each.required and each.name not in value]:
        return f"{missing[0]}: this field is required"
    name, is_inside, _ = path.rstrip("`").partition("[")
    part, schema = value[name], properties[name]
    if not is_inside:
        return _mismatch(name, part, schema)
    if isinstance(part, dict):
        found = (_mismatch(f"{name}.{key[:40]}", each, schema["additionalProperties"]) for key, each in part.items())
    else:
        found = (_mismatch(f"{name}[{number}]", each, schema["items"]) for number, each in enumerate(part))
    return next(filter(None, found), "")


_JSON_TYPES: dict[str, tuple[type, str, str, str, str]] = {
    "object": (dict, "an object", "minProperties", "maxProperties", " fields"),
    "array": (list, "an array", "minItems", "maxItems", " items"),
    "string": (str, "a string", "minLength", "maxLength", " characters"),
    "integer": (int, "an integer", "minimum", "maximum", ""),
    "boolean": (bool, "true or false", "", "", ""),
}
"""For each JSON Schema type: its Python class, its name in messages, the keywords for its bounds, and their unit."""


def _mismatch(at: str, value: Any, schema: Mapping[str, Any]) -> str:
    """
    Return an error message if `value` has the wrong type or size for `schema`, or else an empty string.

    `at` names the field. For an object or array, the message shows only the type, not the content.
    """
    cls, wanted, lower, upper, unit = _JSON_TYPES.get(schema.get("type", ""), (None, "", "", "", ""))
    if type(value) is not cls:
        shown = repr(value[:80] + "..." * (len(value) > 80)) if isinstance(value, str) else json.dumps(value)[:80]
        shown = {"{": "an object", "[": "an array"}.get(shown[0], shown)
        return wanted and f"{at}: expected {wanted}, not {shown}"
    size, least, most = len(value) if isinstance(value, Sized) else value, schema.get(lower), schema.get(upper)
    if (least is None or size >= least) and (most is None or size <= most):
        return ""
    bounds = f"at least {least}" if most is None else f"at most {most}" if least is None else f"{least} to {most}"
    return f"{at}: expected {bounds}{unit}, not {size}"


def read_form(request: Request) -> dict[str, str]:
    """
    Return the query parameters of `request`, together with the fields of the form in its body, if there is one.

    :raises BadRequest: a field is repeated or isn't UTF-8, or there are more than `MAX_FIELDS`.
    :raises TooLarge: the body is longer than `MAX_BODY_BYTES`.
    """
    body = _read_body(request)
    posted = _pairs(body) if _media_type(request) == "application/x-www-form-urlencoded" else []
    return _unique([*query_of(request).items(), *posted])


def _media_type(request: Request) -> str:
    """Return the type that the Content-Type header declares, without its parameters, or an empty string."""
    header = request.getHeader(b"content-type") or b""
    return header.partition(b";")[0].strip().lower().decode("latin-1")


def _read_body(request: Request, max_bytes: int = MAX_BODY_BYTES) -> bytes:
    body: bytes = request.content.read(max_bytes + 1)  # type: ignore[union-attr]
    if len(body) > max_bytes:
        raise TooLarge(f"the request body is longer than {max_bytes} bytes")
    return body


def _pairs(encoded: bytes) -> list[tuple[str, str]]:
    """Split a query string or a form into names and values. Bytes that aren't UTF-8 become lone surrogates."""
    text = encoded.decode(errors="surrogateescape")
    try:
        return parse_qsl(text, keep_blank_values=True, errors="surrogateescape", max_num_fields=MAX_FIELDS)
    except ValueError:
        raise BadRequest(f"the request has more than {MAX_FIELDS} fields") from None


def _unique(pairs: Iterable[tuple[str, str]]) -> dict[str, str]:
    values: dict[str, list[str]] = {}
    for name, text in pairs:
        values.setdefault(name, []).append(text)
    for name, texts in values.items():
        shown = name[:40].encode(errors="surrogateescape").decode(errors="backslashreplace")
        if len(texts) > 1:
            raise BadRequest(f"{shown}: expected one value, not {len(texts)}")
        if re.search("[\udc80-\udcff]", name + texts[0]):
            raise BadRequest(f"{shown}: expected UTF-8")
    return {name: text for name, [text] in values.items()}


# -- writing responses


def json_response(value: object, code: int = 200, headers: tuple[tuple[str, str], ...] = ()) -> Response:
    """Return a response with `value` encoded as JSON."""
    return Response(code, "application/json", json.dumps(value, indent=1).encode() + b"\n", headers)


def text_response(text: str, code: int = 200, headers: tuple[tuple[str, str], ...] = ()) -> Response:
    """Return a plain-text response."""
    return Response(code, "text/plain; charset=utf-8", text.encode() + b"\n", headers)


def json_problem(problem: Problem) -> Response:
    """Return the JSON error response for a problem. Used for paths under `/v1`."""
    return json_response(problem.as_json(), problem.kind.http_status, _problem_headers(problem))


def text_problem(problem: Problem) -> Response:
    """Return the plain-text error response for a problem. Used for paths outside `/v1`."""
    return text_response(problem.sentence, problem.kind.http_status, _problem_headers(problem))


def _problem_headers(problem: Problem) -> tuple[tuple[str, str], ...]:
    """Return the headers that HTTP requires for the problem's status."""
    if problem.code == "method_not_allowed":
        return (("Allow", ", ".join(problem.facts["allowed"])),)  # type: ignore[arg-type]
    if problem.code == "unauthorized":
        return (("WWW-Authenticate", 'Bearer realm="txraft"'), ("WWW-Authenticate", 'Basic realm="txraft"'))
    if problem.kind.http_status == 503:
        return (("Retry-After", "1"),)
    return ()


def write(request: Request, response: Response) -> None:
    """Send `response` and finish `request`. Twisted leaves out the body if the method is HEAD."""
    write_head(request, response.code, response.content_type, len(response.body), response.headers)
    request.write(response.body)
    request.finish()


def write_head(
    request: Request, code: int, content_type: str, size: int, headers: tuple[tuple[str, str], ...] = ()
) -> None:
    """Set status and headers for a body of `size` bytes."""
    # Twisted doesn't know the name of this status.
    reason = {421: b"Misdirected Request"}.get(code)
    request.setResponseCode(code, reason)
    for name, value in SECURITY_HEADERS.items():
        request.setHeader(name, value)
    for name, value in headers:
        request.responseHeaders.addRawHeader(name, value)
    request.setHeader("Content-Type", content_type)
    request.setHeader("Content-Length", str(size))
