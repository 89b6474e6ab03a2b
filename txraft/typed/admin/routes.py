"""The admin API's routes for a typed class, and their request types. See `txraft.features.ROUTES`."""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import UNSET, Meta, UnsetType

from txraft.admin.answers import about
from txraft.admin.http.endpoints import FileResponse
from txraft.admin.http.route import ANYWHERE, Relay, Route
from txraft.admin.http.schema import Fields, Rows
from txraft.typed.admin import answers
from txraft.typed.admin.application import Application


class _MethodAndArguments(Fields):
    method: Annotated[str, about("a command or query, such as deposit or mails.put")]
    arguments: Annotated[dict[str, Any], about("values by name")] | UnsetType = UNSET
    positional: Annotated[list[str], about("positional arguments, in command-line form")] | UnsetType = UNSET
    texts: Annotated[dict[str, str], about("arguments by name, in command-line form")] | UnsetType = UNSET
    json_texts: Annotated[dict[str, str], about("arguments by name, each as a JSON-encoded string")] | UnsetType = UNSET


class Call(_MethodAndArguments):
    """
    Each argument may be in any one of the four argument fields. docs/json.md gives each type's JSON and text form.
    """

    id: Annotated[str, Meta(max_length=64), about("unique; this server won't run a command with a repeated id")] = ""


class Watch(_MethodAndArguments):
    seen: Annotated[str, about("the digest in the last answer")] = ""
    wait_ms: Annotated[int, Meta(ge=0, le=30_000), about("how long to wait for a changed result")] = 10_000


class StatePath(Fields):
    path: Annotated[list[str], about("attributes, fields, keys and indexes; none for the whole state")] = []


class StateRange(StatePath):
    offset: Annotated[int, Meta(ge=0, le=2**62)] = 0
    count: Rows = 50


ROUTES = (
    Route(
        "/v1/methods",
        "methods",
        Relay.READ,
        "List the commands and queries of a typed class's active version." + ANYWHERE,
        answers.Methods,
        lambda ops, _: ops.feature(Application).methods(),
        Fields,
    ),
    Route(
        "/v1/call",
        "call",
        Relay.WRITE,
        "Run a command or a query of a typed class. Any server can do this. A command runs at most once; after "
        "outcome_unknown or without a response, a repeated request may run it again.",
        answers.Called,
        lambda ops, body: ops.feature(Application).call(**body),
        Call,
    ),
    Route(
        "/v1/watch",
        "watch",
        Relay.READ,
        "Return the result of a query when it differs from the one that the caller has seen." + ANYWHERE,
        answers.Watched,
        lambda ops, body: ops.feature(Application).watch(**body),
        Watch,
    ),
    Route(
        "/v1/state",
        "state",
        Relay.NEVER,
        "Return a typed class's state, or the value at a path, as a JSON file. The state is consistent as of a "
        "single log entry, and includes every write acknowledged before this request." + ANYWHERE,
        None,
        lambda ops, body: ops.feature(Application).state(**body),
        StatePath,
        respond=lambda file: FileResponse("state.json", file.size, file),
    ),
    Route(
        "/v1/state/page",
        "state_page",
        Relay.NEVER,
        "Return some items of the value at a path in a typed class's state, each with a preview." + ANYWHERE,
        answers.StatePage,
        lambda ops, body: ops.feature(Application).page(**body),
        StateRange,
    ),
)
