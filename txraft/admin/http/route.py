"""How the service and each feature declare an operation of the JSON API. `api` executes and documents them."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import Any

import attrs

from txraft.admin.http import schema
from txraft.admin.http.endpoints import AnyResponse, json_response
from txraft.admin.operations.operations import Operations

Handle = Callable[[Operations, dict[str, Any]], Any]

ANYWHERE = " Any server can do this, and the request may be repeated."
"""The last sentence of many routes' summaries."""


class Relay(Enum):
    """How a server passes a request with `relay=true` to the leader. `http.RELAYED` repeats this for raftctl."""

    NEVER = auto()
    """The request is about the server that receives it."""
    READ = auto()
    """The leader executes it. It changes nothing, so a lost response is an ordinary refusal."""
    WRITE = auto()
    """The leader executes it. After a lost response, the outcome is unknown."""
    BACKUP = auto()
    """The server makes the backup itself, once it has applied all that the leader has acknowledged."""


@attrs.frozen
class Route:
    """
    One operation of the JSON API: its path, its request and response types, and its handler.

    `handle` receives the validated query parameters and body fields, and returns a value or a Deferred of one.
    `respond` turns that value into a response. `answer` is the value's type, or None if the response is a file.
    `body` and `parameters` are subclasses of `schema.Fields`. The method is GET if `body` is None, and otherwise POST.
    If `carries_command` is true, the body may exceed the usual limit by a whole command in Base64.
    """

    path: str
    name: str
    relay: Relay
    summary: str
    answer: type | None
    handle: Handle
    body: type[schema.Fields] | None = None
    parameters: type[schema.Fields] = schema.Fields
    respond: Callable[[Any], AnyResponse] = json_response
    carries_command: bool = False

    @property
    def method(self) -> str:
        return "GET" if self.body is None else "POST"
