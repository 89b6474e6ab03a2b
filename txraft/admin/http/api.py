"""
The JSON API under `/v1`.

`ROUTES` is the table of everything that the API can do. It decides which requests are valid, how they are carried out,
and what the OpenAPI document says.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import attrs
from twisted.internet.defer import Deferred, maybeDeferred
from twisted.web.http import Request

from txraft.admin.http.endpoints import (
    FILE_TYPE,
    AnyResponse,
    Endpoint,
    FileResponse,
    json_problem,
    json_response,
    read_json,
    read_query,
)
from txraft.admin.http.schema import Schema, closed_object, schema_of
from txraft.admin.operations import MAX_PAGE, Operations
from txraft.admin.problems import KINDS_BY_CODE
from txraft.monitoring.health import ClusterHealth
from txraft.monitoring.monitor import Event, Sample
from txraft.monitoring.verdict import Verdict
from txraft.node.comparison_status import ComparisonStatus
from txraft.node.membership import Constitution
from txraft.node.snapshot_transfer import TransferStatus
from txraft.node.snapshots import HeldSnapshot
from txraft.node.status import CatchingUp, MemberStatus, NodeStatus

_TEXT = {"type": "string"}
_TEXT_OR_NONE = {"type": ["string", "null"]}
_INDEX = {"type": "integer", "minimum": 0}
_SECONDS = {"type": ["number", "null"], "description": "null if the snapshot already existed"}
_TEXTS = {"type": "array", "items": _TEXT}
_SERVER = {
    "type": "string",
    "minLength": 1,
    "maxLength": 300,
    "description": "host:port of the Raft port; the port may be left out if it is the same as this server's",
}
_SERVERS = {"type": "array", "items": _SERVER, "maxItems": 100}
_SOME_SERVERS = {**_SERVERS, "minItems": 1}
_REPLACED = {
    "type": "object",
    "additionalProperties": _SERVER,
    "description": "new server by old server; each new server becomes a voter or learner like the old one",
}

_MOVED = {
    "type": "object",
    "additionalProperties": _SERVER,
    "description": "new address, host:port, by server id",
}

_MEMBER = schema_of(MemberStatus)
_MEMBER = closed_object({**_MEMBER["properties"], "is_leader": {"type": "boolean"}, "is_silent": {"type": "boolean"}})
_MEMBERS = {"type": "array", "items": {"$ref": "#/components/schemas/Member"}}
_STATUS = closed_object(
    {
        **schema_of(NodeStatus)["properties"],
        "members": _MEMBERS,
        "incarnation": {"type": "integer"},
        "uptime_s": {"type": "number"},
        "refused_names": {"type": "array", "items": {"type": "string"}, "description": "The names in refused.txt."},
        "verdict": schema_of(Verdict),
        "hand_over_to": {**_TEXT_OR_NONE, "description": "The name of `transfer_to` in release 0.1."},
    }
)
_ENTRY = closed_object(
    {
        "index": _INDEX,
        "term": _INDEX,
        "kind": {"enum": ["command", "noop", "configuration", "session", "check"]},
        "time_ms": _INDEX,
        "bytes": _INDEX,
    }
)
_ENTRY["properties"]["payload"] = {**_TEXT, "description": "the first 4096 bytes as text; only with payloads=true"}
_USER = closed_object(
    {"name": _TEXT, "has_password": {"type": "boolean"}, "may_write": {"type": "boolean"}, "prefix": _TEXT}
)
_USER["properties"]["may_run_scripts"] = {"type": "boolean", "description": "only present if it is false"}
_LOG = dict.fromkeys(("first_index", "last_index", "commit_index", "applied_index"), _INDEX)
_PLANNED = closed_object({"server_id": _TEXT, "is_reachable": {"type": "boolean"}, "detail": _TEXT})
_ERROR = closed_object(
    {
        "code": {"enum": [*KINDS_BY_CODE]},
        "message": {**_TEXT, "description": "what went wrong"},
        "advice": {**_TEXT, "description": "what to do next"},
        "leader_id": {
            **_TEXT_OR_NONE,
            "description": "not_leader: the id of the leader, or null if this server knows none",
        },
        "leader_admin_address": {
            **_TEXT_OR_NONE,
            "description": "not_leader: host:port of the leader's admin HTTP; send the request there",
        },
    }
)
_ERROR["properties"] |= {
    "index": {**_INDEX, "description": "outcome_unknown: index of the entry that may or may not be committed"},
    "bound": {**_TEXT, "description": "overloaded, command_too_large: the key in raft.conf that sets the limit"},
    "limit": {"type": "integer", "description": "overloaded, command_too_large: the limit"},
    "size": {"type": "integer", "description": "command_too_large: size of the command in bytes"},
    "allowed": {**_TEXTS, "description": "method_not_allowed: the methods that this path supports"},
}

SCHEMAS: dict[str, Schema] = {
    "Member": _MEMBER,
    "Status": _STATUS,
    "Members": closed_object({"leader_id": _TEXT_OR_NONE, "members": _MEMBERS}),
    "Changed": closed_object({"leader_id": _TEXT_OR_NONE, "members": _MEMBERS, "notes": _TEXTS}),
    "Health": schema_of(ClusterHealth),
    "History": closed_object(
        {
            "now_s": {"type": "number"},
            "samples": {"type": "array", "items": schema_of(Sample)},
            "events": {"type": "array", "items": schema_of(Event)},
        }
    ),
    "Why": closed_object({"server_id": _TEXT, "waiting_for": _TEXTS}),
    "Log": closed_object({**_LOG, "entries": {"type": "array", "items": _ENTRY}}),
    "Progress": closed_object(
        {
            "leader_id": _TEXT_OR_NONE,
            "catching_up": {"type": "array", "items": schema_of(CatchingUp)},
            "snapshots": {"type": "array", "items": schema_of(TransferStatus)},
            "hand_over_to": _TEXT_OR_NONE,
        }
    ),
    "Plan": closed_object(
        {
            "before": schema_of(Constitution),
            "after": schema_of(Constitution),
            "servers": {"type": "array", "items": _PLANNED},
            "refusal": _TEXT_OR_NONE,
            "is_quorum_left": {"type": "boolean"},
            "notes": _TEXTS,
        }
    ),
    "Snapshot": closed_object({"last_index": _INDEX, "bytes": _INDEX, "seconds": _SECONDS, "stall_s": _SECONDS}),
    "Compared": closed_object({"comparison": schema_of(ComparisonStatus), "alarms": _TEXTS}),
    "Rebuilding": closed_object({"index": _INDEX}),
    "ReadIndex": closed_object({"index": _INDEX}),
    "Users": closed_object({"users": {"type": "array", "items": _USER}}),
    "Error": closed_object({"error": _ERROR}),
    "Document": {"type": "object"},
}
"""The schemas that the OpenAPI document defines, by name."""

Handle = Callable[[Operations, dict[str, Any]], Any]


@attrs.frozen
class Route:
    """
    One method at one path.

    `handle` gets the checked query parameters and body fields. It returns a value, or a Deferred of one. `respond`
    turns the value into a response. `answer` names the value's schema in `SCHEMAS`. It is None if the response is a
    file. `parameters` are schemas of query parameters. `body` is the schema of the body, or None for GET.
    """

    method: str
    path: str
    name: str
    summary: str
    answer: str | None
    handle: Handle
    parameters: Mapping[str, Schema] = attrs.field(factory=dict)
    body: Schema | None = None
    respond: Callable[[Any], AnyResponse] = json_response


def _members(operations: Operations, _: dict[str, Any]) -> object:
    return {"leader_id": operations.node.status().leader_id, "members": operations.members()}


def _why(operations: Operations, _: dict[str, Any]) -> object:
    return {"server_id": operations.node.settings.server_id, "waiting_for": operations.why()}


def _add(operations: Operations, body: dict[str, Any]) -> object:
    kind = "learners" if body.get("learner") else "add"
    return operations.change(**{kind: body["servers"]})


def _file(held: HeldSnapshot) -> FileResponse:
    meta, size = held.snapshot.meta, held.snapshot.size
    return FileResponse(f"{meta.last_index}-{meta.last_term}.snapshot", size, held.reader)


_RIGHTS: dict[str, Schema] = {
    "name": _TEXT,
    "password": {
        **_TEXT,
        "description": "the hash of the password, scrypt$N$r$p$salt$key; see txraft.sessions.passwords",
    },
    "may_write": {"type": "boolean", "description": "false: the user may only read"},
    "prefix": {**_TEXT, "description": "the user may only use keys that begin like this"},
    "may_run_scripts": {"type": "boolean", "description": "false: the user may not use Lua scripts"},
}


def _user_body(*required: str) -> Schema:
    return {"type": "object", "properties": _RIGHTS, "required": [*required], "additionalProperties": False}


LOG_PAGE: dict[str, Schema] = {
    "first": {**_INDEX, "description": "index of the first entry; by default, the newest entries are returned"},
    "count": {"type": "integer", "minimum": 1, "maximum": MAX_PAGE, "default": 50},
    "payloads": {
        "type": "boolean",
        "default": False,
        "description": "also return the content of the entries",
        "x-returns-data": True,
    },
}
_CHANGE = (
    " The response comes when the change is committed or has failed. If nothing needs to change, it is a success. Only "
    "the leader can do this; another server answers not_leader."
)

ROUTES = (
    Route("GET", "/v1/status", "status", "Show what this server is doing.", "Status", lambda ops, _: ops.status()),
    Route(
        "GET",
        "/v1/health",
        "health",
        "Return the verdict on the cluster, and the state of each member. The HTTP status is 200 for every verdict.",
        "Health",
        lambda ops, _: ops.cluster_health(),
    ),
    Route(
        "GET",
        "/v1/history",
        "history",
        "Return the cluster's load in the last five minutes, and the last events that this server has noticed.",
        "History",
        lambda ops, _: ops.recent(),
    ),
    Route(
        "GET",
        "/v1/members",
        "members",
        "List the members of the cluster, as this server knows them.",
        "Members",
        _members,
    ),
    Route(
        "GET",
        "/v1/why",
        "why",
        "List what this server is waiting for, one sentence for each reason.",
        "Why",
        _why,
    ),
    Route(
        "GET",
        "/v1/log",
        "log",
        "Return a page of this server's log.",
        "Log",
        lambda ops, query: ops.log(**query),
        parameters=LOG_PAGE,
    ),
    Route(
        "GET",
        "/v1/progress",
        "progress",
        "Show the progress of the change that this leader is making.",
        "Progress",
        lambda ops, _: ops.progress(),
    ),
    Route(
        "POST",
        "/v1/members/add",
        "add",
        "Add voters or learners. Learners receive the log, but have no vote. This also turns learners into voters, and "
        "voters into learners." + _CHANGE,
        "Changed",
        _add,
        body={
            "type": "object",
            "properties": {"servers": _SOME_SERVERS, "learner": {"type": "boolean", "default": False}},
            "required": ["servers"],
            "additionalProperties": False,
        },
    ),
    Route(
        "POST",
        "/v1/members/remove",
        "remove",
        "Remove servers from the cluster." + _CHANGE,
        "Changed",
        lambda ops, body: ops.change(remove=body["servers"]),
        body=closed_object({"servers": _SOME_SERVERS}),
    ),
    Route(
        "POST",
        "/v1/members/replace",
        "replace",
        "Replace servers with new ones, in one change." + _CHANGE,
        "Changed",
        lambda ops, body: ops.change(replace=body["servers"]),
        body=closed_object({"servers": _REPLACED}),
    ),
    Route(
        "POST",
        "/v1/members/move",
        "move",
        "Tell the cluster the new addresses of members that have moved with their data. They keep their ids and roles."
        + _CHANGE,
        "Changed",
        lambda ops, body: ops.change(move=body["servers"]),
        body=closed_object({"servers": _MOVED}),
    ),
    Route(
        "POST",
        "/v1/members/plan",
        "plan",
        "Dry run of a change: show its result, and whether the leader can reach the new servers. Changes nothing.",
        "Plan",
        lambda ops, body: ops.change(**body, dry_run=True),
        body={
            "type": "object",
            "properties": {
                "add": _SERVERS,
                "remove": _SERVERS,
                "learners": _SERVERS,
                "replace": _REPLACED,
                "move": _MOVED,
            },
            "additionalProperties": False,
        },
    ),
    Route(
        "POST",
        "/v1/bootstrap",
        "bootstrap",
        "Begin a new, empty cluster without the servers of `servers` that are missing. Refused if one has data.",
        "Changed",
        lambda ops, _: ops.bootstrap(),
        body=closed_object({}),
    ),
    Route(
        "POST",
        "/v1/transfer",
        "transfer",
        "Hand the leadership over to another voter. The response comes when that voter leads.",
        "Changed",
        lambda ops, body: ops.transfer(body["server"]),
        body=closed_object({"server": _SERVER}),
    ),
    Route(
        "POST",
        "/v1/snapshot",
        "snapshot",
        "Take a snapshot on this server. The response comes when the snapshot is on disk.",
        "Snapshot",
        lambda ops, _: ops.snapshot(),
        body=closed_object({}),
    ),
    Route(
        "POST",
        "/v1/check",
        "check",
        "Compare the states of all members now. The response comes when those that are up have reported. Only the "
        "leader can do this.",
        "Compared",
        lambda ops, _: ops.check(),
        body=closed_object({}),
    ),
    Route(
        "POST",
        "/v1/rebuild",
        "rebuild",
        "Begin to replace the state of a server that differs by the majority's. The status shows the progress in "
        "comparison.rebuilding. Only the leader can do this.",
        "Rebuilding",
        lambda ops, body: ops.rebuild(**body),
        body={
            "type": "object",
            "properties": {
                "server": _SERVER,
                "keep": {"type": "boolean", "description": "keep the state of this server, and rebuild all others"},
                "force": {"type": "boolean", "description": "keep it even if the server is quarantined"},
            },
            "required": ["server"],
            "additionalProperties": False,
        },
    ),
    Route(
        "POST",
        "/v1/read_index",
        "read_index",
        "Return an index that covers every write acknowledged before this request. Only the leader can do this; "
        "another server answers not_leader.",
        "ReadIndex",
        lambda ops, _: ops.read_index(),
        body=closed_object({}),
    ),
    Route(
        "POST",
        "/v1/backup",
        "backup",
        "Take a snapshot, and return the file as a backup. On the leader, it contains every write acknowledged before "
        "this request. For a backup from another server, ask the leader for /v1/read_index, and send the index as "
        "at_least.",
        None,
        lambda ops, body: ops.backup(**body),
        body={"type": "object", "properties": {"at_least": _INDEX}, "additionalProperties": False},
        respond=_file,
    ),
    Route(
        "GET",
        "/v1/users",
        "users",
        "List the users of the cluster, as this server knows them.",
        "Users",
        lambda ops, _: ops.users(),
    ),
    Route(
        "POST",
        "/v1/users/add",
        "add_user",
        "Add a user. As soon as there is one, all clients have to log in." + _CHANGE,
        "Users",
        lambda ops, body: ops.add_user(**body),
        body=_user_body("name", "password"),
    ),
    Route(
        "POST",
        "/v1/users/change",
        "change_user",
        "Change a user's password or rights. What the request doesn't name stays as it was." + _CHANGE,
        "Users",
        lambda ops, body: ops.change_user(**body),
        body=_user_body("name"),
    ),
    Route(
        "POST",
        "/v1/users/remove",
        "remove_user",
        "Remove a user. Without users, all clients can do everything, so the last one needs last=true." + _CHANGE,
        "Users",
        lambda ops, body: ops.remove_user(**body),
        body={
            "type": "object",
            "properties": {"name": _TEXT, "last": {"type": "boolean", "default": False}},
            "required": ["name"],
            "additionalProperties": False,
        },
    ),
)


def api_endpoints(operations: Operations) -> list[Endpoint]:
    """Return the endpoints of the API, which carry out requests on `operations`."""
    return [_endpoint(route, operations) for route in ROUTES]


def _endpoint(route: Route, operations: Operations) -> Endpoint:
    def handle(request: Request) -> Deferred[AnyResponse]:
        values = read_query(request, route.parameters)
        if route.body is not None:
            values |= read_json(request, route.body, SCHEMAS)
        return maybeDeferred(route.handle, operations, values).addCallback(route.respond)

    return Endpoint(route.method, route.path, handle, json_problem)


DOCUMENT_PATH = "/v1/openapi.json"

_DESCRIPTION = """\
Operates one server of a txraft cluster.

An error has a `code` for programs, a `message` that says what went wrong, and an `advice` that says what to do next.

Only the leader can change the cluster. Another server does nothing and answers 421 `not_leader`. Send the request again
to `leader_admin_address`, unless that is null.

If the server has an `admin_token_file`, every request needs the header `Authorization: Bearer TOKEN`, or an operator's
certificate. In a browser, type any user name, and the token as the password. The token in `monitor_token_file` is
enough for GET requests, except those with `payloads`. The server refuses requests with an unknown name in the `Host`
header, and POST requests from pages of other origins."""


def document() -> dict[str, Any]:
    """Return the OpenAPI document, ready for JSON."""
    routes = [*ROUTES, _DOCUMENT_ROUTE]
    return {
        "openapi": "3.1.0",
        "info": {"title": "txraft admin", "version": "1.0", "description": _DESCRIPTION},
        "servers": [{"url": "/"}],
        "security": [{}, {"bearer": []}, {"basic": []}],
        "paths": {route.path: {route.method.lower(): _operation(route)} for route in routes},
        "components": {
            "schemas": dict(SCHEMAS),
            "securitySchemes": {
                "bearer": {"type": "http", "scheme": "bearer"},
                "basic": {"type": "http", "scheme": "basic"},
            },
        },
    }


_DOCUMENT_ROUTE = Route(
    "GET", DOCUMENT_PATH, "openapi", "Return this document.", "Document", lambda ops, query: document()
)


def document_endpoint() -> Endpoint:
    """Return the endpoint that serves the OpenAPI document."""
    return Endpoint("GET", DOCUMENT_PATH, lambda request: json_response(document()), json_problem)


def _operation(route: Route) -> dict[str, Any]:
    operation: dict[str, Any] = {
        "operationId": route.name,
        "summary": route.summary,
        "responses": {"200": _answer(route)} | _errors(),
    }
    if route.parameters:
        operation["parameters"] = [
            {"name": name, "in": "query", "required": False, "schema": dict(schema)}
            for name, schema in route.parameters.items()
        ]
    if route.body is not None:
        operation["requestBody"] = {"required": True, "content": {"application/json": {"schema": route.body}}}
    return operation


def _answer(route: Route) -> dict[str, Any]:
    if route.answer is None:
        return {"description": "The file.", "content": {FILE_TYPE: {}}}
    return _body("Success.", route.answer)


def _body(description: str, schema: str) -> dict[str, Any]:
    content = {"application/json": {"schema": {"$ref": f"#/components/schemas/{schema}"}}}
    return {"description": description, "content": content}


def _errors() -> dict[str, Any]:
    by_status: dict[int, list[str]] = {}
    for kind in KINDS_BY_CODE.values():
        by_status.setdefault(kind.http_status, []).append(kind.code)
    return {str(status): _body(", ".join(codes), "Error") for status, codes in sorted(by_status.items())}
