"""
The paths of raftcore's admin port, for scripts that already use them.

They respond with one line of text, `STATUS leader`, once the outcome is known. `STATUS` is OK, NOT_LEADER,
EMPTY_SERVER, IN_CFG, NOT_IN_CFG, INVALID_SERVER, LIMIT (another change is in progress), TIMEOUT or ERROR. `leader` is
the address of the leader's admin port, or its id if the address is unknown. It is omitted if there is no leader. The
HTTP status is always 200. If `/append_log_entry` refuses its content, a second line says why.

raftcore also changes the cluster on GET. Here, a change requires POST.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred, maybeDeferred
from twisted.web.http import Request

from txraft.admin.http.endpoints import Endpoint, Response, read_form, text_problem, text_response
from txraft.admin.operations.operations import Operations
from txraft.admin.problems import BadRequest, problem_of
from txraft.errors import NotLeader

Ask = Callable[[Operations, dict[str, str]], Any]
"""
The handler for a raftcore path. It returns a STATUS word, any non-string for OK, or a Deferred of either. It may raise.
"""


def original_endpoints(operations: Operations) -> list[Endpoint]:
    """Return the endpoints for raftcore's paths, except for its status page."""
    changes: dict[str, Ask] = {
        "/append_log_entry": _append,
        "/add_server": _add,
        "/remove_server": _remove,
        "/leader_transfer": _transfer,
    }
    listed = Endpoint("GET", "/list_server", lambda request: _list(operations), text_problem)
    return [listed, *(_endpoint(path, ask, operations) for path, ask in changes.items())]


def _list(operations: Operations) -> Response:
    """Respond with `OK leader` or `NOT_LEADER leader`, followed by one line for each member that this server knows."""
    word = "OK" if operations.node.status().role == "leader" else "NOT_LEADER"
    lines = [_line(operations, word), *(member["server_id"] for member in operations.members())]
    return text_response("\n".join(lines))


def _endpoint(path: str, ask: Ask, operations: Operations) -> Endpoint:
    async def decide(request: Request) -> Response:
        try:
            word = await maybeDeferred(ask, operations, read_form(request))
        except Exception as error:
            return _refused(operations, error, has_content=ask is _append)
        return text_response(_line(operations, word if isinstance(word, str) else "OK"))

    def handle(request: Request) -> Deferred[Response]:
        return Deferred.fromCoroutine(decide(request))

    return Endpoint("POST", path, handle, text_problem)


def _refused(operations: Operations, error: Exception, has_content: bool) -> Response:
    problem = problem_of(error)
    if problem.code == "internal_error":
        raise error
    leader = error if isinstance(error, NotLeader) else None
    line = _line(operations, problem.kind.original, leader)
    is_explained = has_content and problem.kind.http_status in (400, 413)
    return text_response(f"{line}\n{problem.sentence}" if is_explained else line)


def _line(operations: Operations, word: str, leader: NotLeader | None = None) -> str:
    status = operations.node.status()
    addresses = {member.server_id: member.admin_address for member in status.members}
    found = addresses.get(status.leader_id or "") or status.leader_id or ""
    if leader is not None:
        found = leader.admin_address or leader.leader_id or ""
    return f"{word} {found}".rstrip()


def _servers(form: dict[str, str]) -> list[str]:
    return [server for server in (text.strip() for text in form.get("server", "").split(",")) if server]


def _roles(operations: Operations) -> dict[str, str] | None:
    """
    Return the members' roles by server id, or None if this server isn't the leader, since its view may then be stale.
    """
    status = operations.node.status()
    return {member.server_id: member.role for member in status.members} if status.role == "leader" else None


def _append(operations: Operations, form: dict[str, str]) -> Any:
    if "content" not in form:
        raise BadRequest("content: this field is required")
    return operations.append(form["content"])


def _add(operations: Operations, form: dict[str, str]) -> Any:
    servers, roles = _servers(form), _roles(operations)
    if not servers:
        return "EMPTY_SERVER"
    if roles is not None and all(roles.get(operations.server_id(server)) == "voter" for server in servers):
        return "IN_CFG"
    return operations.change(add=servers)


def _remove(operations: Operations, form: dict[str, str]) -> Any:
    servers, roles = _servers(form), _roles(operations)
    if not servers:
        return "EMPTY_SERVER"
    if roles is not None and not any(operations.server_id(server) in roles for server in servers):
        return "NOT_IN_CFG"
    return operations.change(remove=servers)


def _transfer(operations: Operations, form: dict[str, str]) -> Any:
    servers, roles = _servers(form), _roles(operations)
    if len(servers) != 1:
        return "INVALID_SERVER" if servers else "EMPTY_SERVER"
    if roles is not None and operations.server_id(servers[0]) not in roles:
        return "NOT_IN_CFG"
    return operations.transfer(servers[0])
