"""
The requests and answers of the JSON API, as types. They check requests, and make the schemas of the OpenAPI document.

A field with the default `UNSET` may be left out, but can't be null. Answers are built as dicts, in `Operations`. The
tests check each answer against the document.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Literal

import attrs
from msgspec import UNSET, Meta, Struct, UnsetType

from txraft.admin.operations import MAX_PAGE
from txraft.admin.problems import KINDS_BY_CODE
from txraft.monitoring.monitor import Event, Sample
from txraft.monitoring.verdict import Verdict
from txraft.node.comparison_status import ComparisonStatus
from txraft.node.dry_run import Constitution
from txraft.node.snapshot_transfer import TransferStatus
from txraft.node.status import CatchingUp, MemberStatus, NodeStatus


def _about(description: str) -> Meta:
    return Meta(description=description)


Index = Annotated[int, Meta(ge=0)]
Server = Annotated[
    str,
    Meta(min_length=1, max_length=300),
    _about("host:port of the Raft port; the port may be left out if it is the same as this server's"),
]
Servers = Annotated[list[Server], Meta(max_length=100)]
SomeServers = Annotated[list[Server], Meta(min_length=1, max_length=100)]
Replaced = Annotated[
    dict[str, Server], _about("new server by old server; each new server becomes a voter or learner like the old one")
]
Moved = Annotated[dict[str, Server], _about("new address, host:port, by server id")]
Password = Annotated[str, _about("the hash of the password, scrypt$N$r$p$salt$key; see txraft.sessions.passwords")]
Seconds = Annotated[float | None, _about("null if the snapshot already existed")]
if TYPE_CHECKING:
    Code = str
else:
    Code = Literal[tuple(KINDS_BY_CODE)]


class Fields(Struct, forbid_unknown_fields=True):
    """An object with no other fields than the listed ones."""


# -- requests


class LogPage(Fields):
    first: Annotated[Index, _about("index of the first entry; by default, the newest are returned")] | UnsetType = UNSET
    count: Annotated[int, Meta(ge=1, le=MAX_PAGE)] = 50
    payloads: Annotated[
        bool, _about("also return the content of the entries"), Meta(extra_json_schema={"x-returns-data": True})
    ] = False


class Add(Fields):
    servers: SomeServers
    learner: bool = False


class Remove(Fields):
    servers: SomeServers


class Replace(Fields):
    servers: Replaced


class Move(Fields):
    servers: Moved


class DryRun(Fields):
    add: Servers | UnsetType = UNSET
    remove: Servers | UnsetType = UNSET
    learners: Servers | UnsetType = UNSET
    replace: Replaced | UnsetType = UNSET
    move: Moved | UnsetType = UNSET


class Transfer(Fields):
    server: Server


class Rebuild(Fields):
    server: Server
    keep: Annotated[bool, _about("keep the state of this server, and rebuild all others")] = False
    force: Annotated[bool, _about("keep it even if the server is quarantined")] = False


class Backup(Fields):
    at_least: Index | UnsetType = UNSET


class ChangeUser(Fields, kw_only=True):
    name: str
    password: Password | UnsetType = UNSET
    may_write: Annotated[bool, _about("false: the user may only read")] | UnsetType = UNSET
    prefix: Annotated[str, _about("the user may only use keys that begin like this")] | UnsetType = UNSET
    may_run_scripts: Annotated[bool, _about("false: the user may not use Lua scripts")] | UnsetType = UNSET


class AddUser(ChangeUser, kw_only=True):
    password: Password


class RemoveUser(Fields):
    name: str
    last: bool = False


# -- answers


@attrs.frozen(kw_only=True)
class Member(MemberStatus):
    is_leader: bool
    is_silent: bool


@attrs.frozen(kw_only=True)
class Status(NodeStatus):
    members: tuple[Member, ...]
    incarnation: int
    uptime_s: float
    refused_names: Annotated[list[str], _about("The names in refused.txt.")]
    verdict: Verdict
    hand_over_to: Annotated[str | None, _about("The name of `transfer_to` in release 0.1.")]


class Members(Fields):
    leader_id: str | None
    members: list[Member]


class Changed(Members):
    notes: list[str]


class History(Fields):
    now_s: float
    samples: list[Sample]
    events: list[Event]


class Why(Fields):
    server_id: str
    waiting_for: list[str]


class Entry(Fields):
    index: Index
    term: Index
    kind: Literal["command", "noop", "configuration", "session", "check"]
    time_ms: Index
    bytes: Index
    payload: Annotated[str, _about("the first 4096 bytes as text; only with payloads=true")] | UnsetType = UNSET


class Log(Fields):
    first_index: Index
    last_index: Index
    commit_index: Index
    applied_index: Index
    entries: list[Entry]


class Progress(Fields):
    leader_id: str | None
    catching_up: list[CatchingUp]
    snapshots: list[TransferStatus]
    hand_over_to: str | None


class PlannedServer(Fields):
    server_id: str
    is_reachable: bool
    detail: str


class Plan(Fields):
    before: Constitution
    after: Constitution
    servers: list[PlannedServer]
    refusal: str | None
    is_quorum_left: bool
    notes: list[str]


class Snapshot(Fields):
    last_index: Index
    bytes: Index
    seconds: Seconds
    stall_s: Seconds


class Compared(Fields):
    comparison: ComparisonStatus
    alarms: list[str]


class Rebuilding(Fields):
    index: Index


class ReadIndex(Fields):
    index: Index


class User(Fields):
    name: str
    has_password: bool
    may_write: bool
    prefix: str
    may_run_scripts: Annotated[bool, _about("only present if it is false")] | UnsetType = UNSET


class Users(Fields):
    users: list[User]


class Failure(Fields):
    code: Code
    message: Annotated[str, _about("what went wrong")]
    advice: Annotated[str, _about("what to do next")]
    leader_id: Annotated[str | None, _about("not_leader: the id of the leader, or null if this server knows none")]
    leader_admin_address: Annotated[
        str | None, _about("not_leader: host:port of the leader's admin HTTP; send the request there")
    ]
    index: Annotated[Index, _about("outcome_unknown: the entry that may or may not be committed")] | UnsetType = UNSET
    bound: Annotated[str, _about("overloaded, command_too_large: the limit's key in raft.conf")] | UnsetType = UNSET
    limit: Annotated[int, _about("overloaded, command_too_large: the limit")] | UnsetType = UNSET
    size: Annotated[int, _about("command_too_large: size of the command in bytes")] | UnsetType = UNSET
    allowed: Annotated[list[str], _about("method_not_allowed: the methods that this path supports")] | UnsetType = UNSET


class Error(Fields):
    error: Failure
