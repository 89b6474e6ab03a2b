"""
The JSON API under `/v1`.

`ROUTES` is the table of what the API can do for any state machine, and `all_routes` adds the routes of the features.
They determine which requests are valid, how they are executed, and the content of the OpenAPI document.
"""

from __future__ import annotations

import contextlib
import json
import re
import sys
from collections.abc import Iterable
from typing import Any, is_typeddict

import msgspec
from twisted.internet.defer import Deferred, maybeDeferred
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.web.http import Request

from txraft import features
from txraft.admin import answers
from txraft.admin.http import CLUSTER_HEADER, FILE_TYPE, FREQUENT, schema
from txraft.admin.http.endpoints import (
    MAX_BODY_BYTES,
    AnyResponse,
    Endpoint,
    FileResponse,
    Response,
    checked,
    client_of,
    is_monitor,
    json_problem,
    json_response,
    properties_of,
    query_of,
    read_json,
    read_query,
    take_flag,
)
from txraft.admin.http.route import ANYWHERE, Relay, Route
from txraft.admin.operations.operations import Operations, as_answer
from txraft.admin.operations.relay import RelayedRequest
from txraft.admin.problems import KINDS_BY_CODE, CallUnknown, Forbidden, NotFound, WrongServer
from txraft.errors import Refusal, Stopped
from txraft.formats.sentences import OWN_LINK
from txraft.monitoring.health import ClusterHealth
from txraft.node.reason import hide, private_in_failure
from txraft.node.snapshots.keeper import HeldSnapshot

_log = Logger()


def _members(operations: Operations, _: dict[str, Any]) -> object:
    status = operations.node.status()
    members, raft = operations.members_in(status), operations.node.raft
    index = raft.memberships.current_index if raft is not None else 0
    return as_answer(
        answers.Members(leader_id=status.leader_id, members=members, machine=status.machine, membership_index=index)
    )


def _why(operations: Operations, _: dict[str, Any]) -> object:
    server_id = operations.node.settings.server_id
    return answers.Why(server_id=server_id, waiting_for=operations.why(), notes=operations.notes())


def _add(operations: Operations, body: dict[str, Any]) -> object:
    kind = "learners" if body["learner"] else "add"
    return operations.change(**{kind: body["servers"]})


def _file(held: HeldSnapshot) -> FileResponse:
    meta, size = held.snapshot.meta, held.snapshot.size
    return FileResponse(f"{meta.last_index}-{meta.last_term}.snapshot", size, held.reader)


_CHANGE = (
    " The response comes when the change is committed or has failed. If nothing needs to change, it is a success. Only "
    "the leader can do this; another server answers not_leader."
)

ROUTES = (
    Route(
        "/v1/status",
        "status",
        Relay.NEVER,
        "Show what this server is doing.",
        answers.Status,
        lambda ops, _: ops.status(),
    ),
    Route(
        "/v1/health",
        "health",
        Relay.NEVER,
        "Return the verdict on the cluster, and the state of each member. The HTTP status is 200 for every verdict.",
        ClusterHealth,
        lambda ops, _: ops.cluster_health(),
    ),
    Route(
        "/v1/history",
        "history",
        Relay.NEVER,
        "Return the cluster's load in the last five minutes, and the last events that this server has noticed.",
        answers.History,
        lambda ops, _: ops.recent(),
    ),
    Route(
        "/v1/members",
        "members",
        Relay.READ,
        "List the members of the cluster, as this server knows them.",
        answers.Members,
        _members,
    ),
    Route(
        "/v1/why",
        "why",
        Relay.NEVER,
        "List what this server is waiting for, one sentence for each reason.",
        answers.Why,
        _why,
    ),
    Route(
        "/v1/log",
        "log",
        Relay.NEVER,
        "Return a page of this server's log.",
        answers.Log,
        lambda ops, query: ops.read_log(**query),
        parameters=schema.LogPage,
    ),
    Route(
        "/v1/log/search",
        "search_log",
        Relay.NEVER,
        "Return a page of the committed calls in this server's history and log, with their arguments." + ANYWHERE,
        answers.FoundLines,
        lambda ops, body: ops.log_search.page(ops.archive, **body),
        schema.LogSearch,
        respond=lambda page: Response(200, "application/json", page + b"\n"),
    ),
    Route(
        "/v1/progress",
        "progress",
        Relay.READ,
        "Show the progress of the change that this leader is making.",
        answers.Progress,
        lambda ops, _: ops.progress(),
    ),
    Route(
        "/v1/members/add",
        "add",
        Relay.WRITE,
        "Add voters or learners. Learners receive the log, but have no vote. This also turns learners into voters, and "
        "voters into learners." + _CHANGE,
        answers.Changed,
        _add,
        schema.Add,
    ),
    Route(
        "/v1/members/remove",
        "remove",
        Relay.WRITE,
        "Remove servers from the cluster." + _CHANGE,
        answers.Changed,
        lambda ops, body: ops.change(remove=body["servers"]),
        schema.Remove,
    ),
    Route(
        "/v1/members/replace",
        "replace",
        Relay.WRITE,
        "Replace servers with new ones, in one change." + _CHANGE,
        answers.Changed,
        lambda ops, body: ops.change(replace=body["servers"]),
        schema.Replace,
    ),
    Route(
        "/v1/members/move",
        "move",
        Relay.WRITE,
        "Tell the cluster the new addresses of members that have moved with their data. They keep their ids and roles."
        + _CHANGE,
        answers.Changed,
        lambda ops, body: ops.change(move=body["servers"]),
        schema.Move,
    ),
    Route(
        "/v1/members/cancel",
        "cancel",
        Relay.WRITE,
        "Cancel the membership change whose new servers are still catching up. Only the leader can do this.",
        answers.Changed,
        lambda ops, _: ops.cancel(),
        schema.Fields,
    ),
    Route(
        "/v1/members/plan",
        "plan",
        Relay.READ,
        "Dry run of a change: show its result, and whether the leader can reach the new servers. Changes nothing.",
        answers.Plan,
        lambda ops, body: ops.change(**body, dry_run=True),
        schema.DryRun,
    ),
    Route(
        "/v1/bootstrap",
        "bootstrap",
        Relay.NEVER,
        "Start a new, empty cluster without waiting for all the servers listed under `servers` in raft.conf. Refused "
        "if this server or a responding peer has data.",
        answers.Changed,
        lambda ops, _: ops.bootstrap(),
        schema.Fields,
    ),
    Route(
        "/v1/transfer",
        "transfer",
        Relay.WRITE,
        "Transfer the leadership to another voter. The response comes when that voter leads.",
        answers.Changed,
        lambda ops, body: ops.transfer(body["server"]),
        schema.Transfer,
    ),
    Route(
        "/v1/snapshot",
        "snapshot",
        Relay.WRITE,
        "Take a snapshot on this server. The response comes when the snapshot is on disk.",
        answers.Snapshot,
        lambda ops, body: ops.purge() if body["purge"] else ops.snapshot(),
        schema.TakeSnapshot,
    ),
    Route(
        "/v1/check",
        "check",
        Relay.WRITE,
        "Compare the states of all members now. The response comes when all running members have reported. Only the "
        "leader can do this.",
        answers.Compared,
        lambda ops, _: ops.check(),
        schema.Fields,
    ),
    Route(
        "/v1/rebuild",
        "rebuild",
        Relay.WRITE,
        "Start replacing a differing server's state with the majority's. The status shows the progress in "
        "comparison.rebuilding. Only the leader can do this.",
        answers.Rebuilding,
        lambda ops, body: ops.rebuild(**body),
        schema.Rebuild,
    ),
    Route(
        "/v1/migrate",
        "migrate",
        Relay.WRITE,
        "Try a failed migration again with the same code. The verdict shows whether it fails again. Only the leader "
        "can do this.",
        answers.Migrating,
        lambda ops, _: ops.migrate(),
        schema.Fields,
    ),
    Route(
        "/v1/read_index",
        "read_index",
        Relay.READ,
        "Return an index that covers every write acknowledged before this request. Only the leader can do this; "
        "another server answers not_leader.",
        answers.ReadIndex,
        lambda ops, _: ops.read_index(),
        schema.Fields,
    ),
    Route(
        "/v1/backup",
        "backup",
        Relay.BACKUP,
        "Take a snapshot, and return the file as a backup. On the leader, it contains every write acknowledged before "
        "this request. For a backup from another server, ask the leader for /v1/read_index, and send the index as "
        "at_least.",
        None,
        lambda ops, body: ops.backup(**body),
        schema.Backup,
        respond=_file,
    ),
    Route(
        "/v1/backup/prepare",
        "prepare_backup",
        Relay.NEVER,
        "Make a backup of an earlier state from this server's history. Repeat the request each second while the "
        "response's `state` is `running`. When it is `ready`, send the id to /v1/backup in the `prepared` field.",
        answers.Prepared,
        lambda ops, body: ops.prepare_backup(**body),
        schema.PrepareBackup,
    ),
    Route(
        "/v1/users",
        "users",
        Relay.READ,
        "List the users of the cluster, as this server knows them.",
        answers.Users,
        lambda ops, _: ops.users(),
    ),
    Route(
        "/v1/users/add",
        "add_user",
        Relay.WRITE,
        "Add a user. As soon as there is one, all clients have to log in." + _CHANGE,
        answers.Users,
        lambda ops, body: ops.add_user(**body),
        schema.AddUser,
    ),
    Route(
        "/v1/users/change",
        "change_user",
        Relay.WRITE,
        "Change a user's password or rights. What the request doesn't name stays as it was." + _CHANGE,
        answers.Users,
        lambda ops, body: ops.change_user(**body),
        schema.ChangeUser,
    ),
    Route(
        "/v1/users/remove",
        "remove_user",
        Relay.WRITE,
        "Remove a user. Removing the last user requires last=true, because all clients can then do everything."
        + _CHANGE,
        answers.Users,
        lambda ops, body: ops.remove_user(**body),
        schema.RemoveUser,
    ),
)

_ROUTES_BY_PATH = {route.path: route for route in ROUTES}


def all_routes() -> list[Route]:
    """Return the routes of the service, and those of the features, which this imports."""
    return [*ROUTES, *features.routes()]


def _route_at(path: str) -> Route | None:
    return _ROUTES_BY_PATH.get(path) or next((route for route in features.routes() if route.path == path), None)


def api_endpoints(operations: Operations, routes: Iterable[Route] = ROUTES) -> list[Endpoint]:
    """Return the endpoints of these routes, which execute requests on `operations`."""
    return [_endpoint(route, operations) for route in routes]


def _endpoint(route: Route, operations: Operations) -> Endpoint:
    # Base64 makes a command a third larger.
    max_bytes = MAX_BODY_BYTES + (operations.node.settings.max_command_bytes * 4 // 3 if route.carries_command else 0)

    def handle(request: Request) -> Deferred[AnyResponse]:
        cluster_id = operations.node.identity.cluster_id
        request.setHeader(CLUSTER_HEADER, cluster_id)
        query = query_of(request)
        for name, own in (("cluster_id", cluster_id), ("server_id", operations.node.settings.server_id)):
            if (wanted := query.pop(name, own)) != own:
                raise WrongServer(f"the request is for the {name} {wanted[:80]!r}, but this server has {own!r}")
        is_relayed = route.relay is not Relay.NEVER and take_flag(query, "relay")
        values = read_query(request, query, route.parameters)
        if route.body is not None:
            values |= read_json(request, route.body, max_bytes)
        if not is_relayed:
            return _run(operations, route, values, is_monitor(request)).addCallback(route.respond)
        relayed = RelayedRequest(route.path, values, client_of(request), is_monitor(request))
        return Deferred.fromCoroutine(at_leader(operations, relayed)).addCallback(route.respond)

    return Endpoint(route.method, route.path, handle, json_problem, max_body_bytes=max_bytes)


def _run(operations: Operations, route: Route, values: dict[str, Any], for_monitor: bool) -> Deferred[Any]:
    def hide_failure(failure: Failure) -> Failure:
        # A server that has failed includes the failure's text in its refusals. Hide the private part from monitors.
        private = private_in_failure(operations.node.failure)
        if private and private in failure.getErrorMessage():
            raise Stopped(hide(failure.getErrorMessage(), private))
        return failure

    if not for_monitor:
        return maybeDeferred(route.handle, operations, values)
    return maybeDeferred(route.handle, operations.for_monitoring(), values).addErrback(hide_failure)


async def at_leader(operations: Operations, request: RelayedRequest) -> Any:
    """
    Run a request on the leader, at most once, relaying it if necessary. If no other server is known to lead, run it
    here.
    """
    route, values, relay = _route_at(request.path), request.values, operations.relay
    assert route is not None
    leader_id = relay.tunnels.other_leader_id
    if leader_id is None:
        return await _run(operations, route, values, request.is_monitor)
    if route.relay is Relay.BACKUP:
        # Take only the read index from the leader and make the file here, to keep it off the peer connections.
        found = await at_leader(operations, RelayedRequest("/v1/read_index", {}, request.caller))
        return await operations.backup(**{"at_least": found["index"]} | values)
    try:
        answer = await relay.ask(leader_id, request)
    except CallUnknown:
        if route.relay is Relay.READ:
            raise relay.refusal(leader_id) from None
        if route.name in ("add", "remove", "replace", "move"):
            # The change itself may have closed the link, e.g. by removing the leader, so check whether it took effect.
            with contextlib.suppress(Refusal):
                return await operations.confirm(
                    **{"learners" if values.get("learner") else route.name: values["servers"]}
                )
        raise
    links = {leader_id: "connected", operations.node.settings.server_id: OWN_LINK}
    for member in answer.get("members", ()):
        member["link"] = links.get(member["server_id"], member["link"])
    return answer


def run_relayed(operations: Operations, request: RelayedRequest) -> Deferred[Any]:
    """Run a request that another member has relayed to this server, with the permissions of the original caller."""
    route = _route_at(request.path)
    if route is None or route.relay not in (Relay.READ, Relay.WRITE):
        raise NotFound(f"the leader doesn't run {request.path[:80]!r} for another server; ask it directly")
    values = checked(request.values, route.body or route.parameters)
    if request.is_monitor and (route.method == "POST" or values.get("payloads")):
        raise Forbidden("the token is for monitoring only; use the one in admin_token_file")
    if route.method == "POST" and route.path not in FREQUENT:
        _log.info("{caller} asks for {path}", caller=request.caller, path=route.path)
    return _run(operations, route, values, request.is_monitor)


DOCUMENT_PATH = "/v1/openapi.json"

_DESCRIPTION = """\
Operates one server of a txraft cluster.

An error has a `code` for programs, a `message` that says what went wrong, and an `advice` that says what to do next.

Only the leader can change the cluster. Another server does nothing and answers 421 `not_leader`. Send the request again
to `leader_admin_address`, unless that is null. Or add `?relay=true`, and the server passes the request to the leader.

Behind a balancer, each connection may reach another server. Add `?server_id=ID` or `?cluster_id=ID` to any request, and
any other server or cluster does nothing and answers 421 `wrong_server`.

If the server has an `admin_token_file`, every request needs the header `Authorization: Bearer TOKEN`, or an operator's
certificate. In a browser, type any user name, and the token as the password. The token in `monitor_token_file` is
enough for GET requests, except those with `payloads`. The server refuses requests with an unknown name in the `Host`
header, and POST requests from pages of other origins."""


def document() -> dict[str, Any]:
    """Return the OpenAPI document as a JSON-serializable dict."""
    routes = [*all_routes(), _DOCUMENT_ROUTE]
    types = [answers.Error, *(each for route in routes for each in (route.answer, route.body) if each is not None)]
    found, drafts = msgspec.json.schema_components(types, ref_template="#/components/schemas/{name}")
    schemas = dict(zip(types, found, strict=True))
    components: dict[str, Any] = {}
    modules = [sys.modules[each.__module__] for each in types]
    named = {name: each for module in modules for name, each in vars(module).items() if is_typeddict(each)}
    _add_components(found, drafts, named, components)
    return {
        "openapi": "3.1.0",
        "info": {"title": "txraft admin", "version": "1.0", "description": _DESCRIPTION},
        # Relative to the document, so that a proxy may add a prefix to the paths.
        "servers": [{"url": ".."}],
        "security": [{}, {"bearer": []}, {"basic": []}],
        "paths": {route.path: {route.method.lower(): _operation(route, schemas)} for route in routes},
        "components": {
            "schemas": components,
            "securitySchemes": {
                "bearer": {"type": "http", "scheme": "bearer"},
                "basic": {"type": "http", "scheme": "basic"},
            },
        },
    }


def _add_components(user: object, drafts: dict[str, Any], named: dict[str, Any], components: dict[str, Any]) -> None:
    """
    Recursively add to `components` the schemas that the JSON value `user` references, in order of first use.

    `drafts` holds the schemas as msgspec generated them, and `named` the `TypedDict`s, both by name.
    """
    for name in re.findall(r"#/components/schemas/(\w+)", json.dumps(user)):
        if name not in components:
            components[name] = _completed(drafts[name], named.get(name))
            _add_components(components[name], drafts, named, components)


def _completed(draft: dict[str, Any], answer: Any) -> dict[str, Any]:
    if "additionalProperties" in draft:
        return draft  # A request type, which is already complete.
    # A response built from an attrs class always has every field, including those with a default.
    properties = required = draft["properties"]
    if answer is not None:
        # msgspec sorts these fields by name, but the declaration order is easier to read.
        properties = {name: properties[name] for name in answer.__annotations__}
        required = [name for name in properties if name in draft["required"]]
    return draft | {"properties": properties, "required": [*required], "additionalProperties": False}


_DOCUMENT_ROUTE = Route(
    DOCUMENT_PATH, "openapi", Relay.NEVER, "Return this document.", dict, lambda ops, query: document()
)


def document_endpoint() -> Endpoint:
    """Return the endpoint that serves the OpenAPI document."""
    return Endpoint("GET", DOCUMENT_PATH, lambda request: json_response(document()), json_problem)


def _operation(route: Route, schemas: dict[type, Any]) -> dict[str, Any]:
    def content(of: type | None) -> dict[str, Any]:
        return {"content": {FILE_TYPE: {}} if of is None else {"application/json": {"schema": schemas[of]}}}

    responses = {"200": {"description": "The file." if route.answer is None else "Success.", **content(route.answer)}}
    for status in sorted({kind.http_status for kind in KINDS_BY_CODE.values()}):
        codes = [kind.code for kind in KINDS_BY_CODE.values() if kind.http_status == status]
        responses[str(status)] = {"description": ", ".join(codes), **content(answers.Error)}
    operation: dict[str, Any] = {"operationId": route.name, "summary": route.summary, "responses": responses}
    if parameters := properties_of(route.parameters):
        operation["parameters"] = [
            {"name": name, "in": "query", "required": False, "schema": each} for name, each in parameters.items()
        ]
    if route.body is not None:
        operation["requestBody"] = {"required": True, **content(route.body)}
    return operation
