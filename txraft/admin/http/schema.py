"""
The requests and answers of the JSON API, as types. They check requests, and make the schemas of the OpenAPI document.

A field with the default `UNSET` may be left out, but can't be null. Answers are built as dicts, in `Operations`. The
tests check each answer against the document.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any, Literal

import attrs
from msgspec import UNSET, Meta, Struct, UnsetType

from txraft.admin.coordination import MAX_ROWS, MAX_SHOWN
from txraft.admin.operations import MAX_PAGE
from txraft.admin.problems import KINDS_BY_CODE
from txraft.monitoring.monitor import Event, Sample
from txraft.monitoring.verdict import Verdict
from txraft.node.diagnosis.status import CatchingUp, MachineStatus, MemberStatus, NodeStatus
from txraft.node.dry_run import Constitution
from txraft.node.replicas.status import ComparisonStatus
from txraft.node.snapshots.transfer import TransferStatus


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
Name = Annotated[str, Meta(min_length=1, max_length=256)]
Claim = Annotated[Name, _about("a random text that identifies the caller")]
Part = Annotated[str, _about("the machine's attribute, such as schedule.jobs; only needed if several could be meant")]
Rows = Annotated[int, Meta(ge=1, le=MAX_ROWS)]
Number = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Milliseconds = Annotated[int, Meta(ge=100, le=366 * 86_400_000)]
ReturnsData = Meta(extra_json_schema={"x-returns-data": True})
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
    payloads: Annotated[bool, _about("also return the content of the entries"), ReturnsData] = False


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


class _Call(Fields):
    method: Annotated[str, _about("a command or query, such as deposit or mails.put")]
    arguments: Annotated[dict[str, Any], _about("values by name")] | UnsetType = UNSET
    positional: Annotated[list[str], _about("the first arguments, as a person types them")] | UnsetType = UNSET
    texts: Annotated[dict[str, str], _about("by name, as a person types them")] | UnsetType = UNSET
    json_texts: Annotated[dict[str, str], _about("by name, each as a text of JSON")] | UnsetType = UNSET


class Call(_Call):
    """An argument may be in any one of the four fields. docs/json.md says how JSON and texts have each type."""

    id: Annotated[str, Meta(max_length=64), _about("unique; if this server gets it again, no command runs again")] = ""


class Watch(_Call):
    seen: Annotated[str, _about("the digest in the last answer")] = ""
    wait_ms: Annotated[int, Meta(ge=0, le=30_000), _about("how long to wait for another result")] = 10_000


class StatePath(Fields):
    path: Annotated[list[str], _about("attributes, fields, keys and indexes; none for the whole state")] = []


class StateRange(StatePath):
    offset: Annotated[int, Meta(ge=0, le=2**62)] = 0
    count: Rows = 50


class SqlStatement(Fields):
    sql: Annotated[str, Meta(min_length=1), _about("one statement")]


class SqlSelect(SqlStatement):
    parameters: Annotated[list[int | float | str | None], _about("a value for each ? in the statement")] = []
    count: Annotated[Rows, _about("the most rows")] = MAX_ROWS


class JobsPage(Fields):
    count: Annotated[Rows, _about("the most rows of each list")] = 50


class FailedPage(JobsPage):
    part: Part | UnsetType = UNSET
    queue: str | UnsetType = UNSET
    after: Annotated[Number, _about("only jobs with a higher id")] = 0
    payloads: Annotated[bool, _about("also return payloads, keys and errors"), ReturnsData] = False


class Settle(Fields):
    ids: Annotated[list[Number], Meta(max_length=MAX_ROWS)] = []
    all: Annotated[bool, _about("all failed jobs, instead of ids")] = False
    part: Part | UnsetType = UNSET
    queue: Annotated[str, _about("with all: only this queue")] | UnsetType = UNSET


class Drop(Settle):
    force: Annotated[bool, _about("with ids: also jobs that wait or run")] = False


class Cancel(Fields):
    ids: Annotated[list[Number], Meta(max_length=MAX_ROWS)] = []
    key: Annotated[Name, _about("instead of ids")] | UnsetType = UNSET
    queue: Annotated[str, _about("with key: its queue")] | UnsetType = UNSET
    part: Part | UnsetType = UNSET


class Put(Fields):
    payload: Annotated[str, _about("JSON in a text, or a plain text; the part's type of payloads decides")]
    part: Part | UnsetType = UNSET
    queue: str | UnsetType = UNSET
    key: Annotated[Name, _about("add nothing if a job with this key waits or runs")] | UnsetType = UNSET
    delay_ms: Number | UnsetType = UNSET
    attempts: Number | UnsetType = UNSET
    backoff_ms: Number | UnsetType = UNSET


class LockRequest(Fields, kw_only=True):
    name: Name
    part: Part | UnsetType = UNSET
    cluster_id: Annotated[str, _about("that of an earlier answer; other clusters answer not_found")] | UnsetType = UNSET


class Release(LockRequest, kw_only=True):
    claim: Claim


class Acquire(Release, kw_only=True):
    lease_ms: Milliseconds
    owner: Annotated[str, _about("a name for people")] = ""
    wait_ms: Annotated[int, Meta(ge=0, le=5000), _about("0: don't join the line")] = 0


class Renew(LockRequest, kw_only=True):
    token: Number
    lease_ms: Milliseconds


class Once(Release, kw_only=True):
    period_ms: Milliseconds
    owner: Annotated[str, _about("a name for people")] = ""
    after_failure: Annotated[bool, _about("ask for the turn only if the last run has failed")] = False


class Finish(Release, kw_only=True):
    status: Annotated[int, Meta(ge=-(2**31), le=2**31 - 1), _about("the exit status; 0 means success")]
    give_back: Annotated[bool, _about("the next caller of this period gets the turn")] = False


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
    machine: MachineStatus


class Changed(Fields):
    leader_id: str | None
    members: list[Member]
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
    call: Annotated[str, _about('a typed command, such as deposit("ann", 20); like payload')] | UnsetType = UNSET


class Log(Fields):
    first_index: Index
    last_index: Index
    commit_index: Index
    applied_index: Index
    entries: list[Entry]


class Showing(Fields):
    done: Index
    total: Index


class Progress(Fields):
    leader_id: str | None
    catching_up: list[CatchingUp]
    snapshots: list[TransferStatus]
    hand_over_to: str | None
    showing: Annotated[Showing, _about("items of the state, while they are written for /v1/state")] | UnsetType = UNSET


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


class Migrating(Fields):
    migration: str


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


class Row(Fields):
    part: Annotated[str, _about("the machine's attribute; empty for the machine itself")]
    name: str


class Queue(Row):
    waiting: Annotated[int, _about("jobs that wait for a worker, or for their time")]
    ready: Annotated[int, _about("those of them that are due")]
    is_ready_capped: Annotated[bool, _about("more jobs may be due than were counted")]
    running: int
    failed: int
    due_s: Annotated[float | None, _about("in how many seconds the first waiting job is due; negative if overdue")]


class Holder(Fields):
    owner: str
    token: int
    since_s: Annotated[float | None, _about("in seconds since 1970; null if taken before all servers had 0.4")]


class Run(Row):
    owner: str
    period_s: float
    started_s: Annotated[float, _about("in seconds since 1970, like the other times")]
    ended_s: float | None
    status: Annotated[int | None, _about("the exit status; null until the end is recorded")]
    succeeded_s: Annotated[float | None, _about("the end of the last run with status 0")]
    is_running: Annotated[bool, _about("it has no end, and its owner holds the lock of this name")]


class Lock(Row):
    count: Annotated[int, _about("how many may hold it at once")]
    held: int
    waiting: int
    holders: Annotated[list[Holder], _about("the ten oldest")]


class Schedule(Row):
    every_s: float | None
    cron: str | None
    zone: str
    missed: str
    queue: str
    problem: Annotated[str, _about("why the next slot can't be computed; else empty")]
    dropped: Annotated[int, _about("slots that found the queue full")]
    skipped: Annotated[int, _about("slots that found the last job unfinished")]
    next_s: Annotated[float | None, _about("the next slot, in seconds since 1970")]


class Jobs(Fields):
    parts: dict[str, Literal["jobs", "locks", "schedule"]]
    queues: list[Queue]
    locks: list[Lock]
    runs: Annotated[list[Run], _about("the last run of each name of /v1/locks/once, the newest first")]
    schedules: list[Schedule]
    cut: Annotated[list[str], _about("the lists that may have more rows")]


class FailedJob(Fields):
    part: str
    queue: str
    id: int
    attempts: int
    time_s: Annotated[float, _about("when it failed, in seconds since 1970")]
    payload: Annotated[str, _about(f"up to {MAX_SHOWN} characters; only with payloads=true")] | UnsetType = UNSET
    error: Annotated[str, _about("only with payloads=true")] | UnsetType = UNSET


class FailedJobs(Fields):
    jobs: list[FailedJob]
    is_cut: bool


class ListedJob(Fields):
    part: str
    queue: str
    id: int
    attempt: Annotated[int, _about("how many of its attempts have begun")]
    attempts: int
    due_s: Annotated[float | None, _about("in how many seconds a waiting job is due; negative if overdue")]
    worker: Annotated[str | None, _about("of a running job")]
    payload: Annotated[str, _about(f"up to {MAX_SHOWN} characters; only with payloads=true")] | UnsetType = UNSET
    key: Annotated[str | None, _about("only with payloads=true")] | UnsetType = UNSET


class ListedJobs(Fields):
    jobs: list[ListedJob]
    is_cut: bool


class Queued(Fields):
    part: str
    id: int


class Settled(Fields):
    count: int
    skipped: Annotated[list[int], _about("ids of no job in that state, or whose key another job has now")]


class LockAnswer(Fields):
    cluster_id: str
    admin_addresses: Annotated[list[str], _about("those of all members; each can answer the next request")]


class Acquired(LockAnswer):
    token: Annotated[int | None, _about("the fencing token; null: ask again")]
    owner: str | None
    pause_ms: Annotated[int, _about("wait so long before you ask again; 0 unless very many callers wait")]


class Renewed(LockAnswer):
    is_held: bool


class Turn(LockAnswer):
    is_turn: bool
    is_recorded: Annotated[bool, _about("the cluster keeps the last run, and takes /v1/locks/finish")]
    is_pending: Annotated[bool, _about("with after_failure: the last run may still fail")] | UnsetType = UNSET
    is_held: Annotated[bool, _about("with after_failure: the lock of this name is held")] | UnsetType = UNSET


class MethodCount(Fields):
    name: Annotated[str, _about("with the path of its part, such as mails.put")]
    kind: Literal["command", "query"]
    calls: Annotated[Index, _about("runs on this server; every server runs every command, also in a replay")]
    errors: Annotated[Index, _about("runs that raised an exception")]
    seconds: Annotated[float, _about("the time of all runs; sampled above 1,000 runs a second")]


class Counts(Fields):
    methods: Annotated[list[MethodCount], _about("those of the active version; empty without a typed machine")]


class Parameter(Fields):
    name: str
    type: Annotated[str, _about("as in Python")]
    is_keyword: Annotated[bool, _about("it can't be positional")]
    default_json: Annotated[str | None, _about("the default as a text of JSON; null if the argument is required")]
    schema: Annotated[dict[str, Any], _about("JSON Schema; it may refer to the $defs of this answer")]


class Method(Fields):
    name: Annotated[str, _about("with the path of its part, such as mails.put")]
    part: Annotated[str, _about("that path; empty for the class's own methods")]
    kind: Literal["command", "query"]
    doc: str
    signature: str
    parameters: list[Parameter]
    result_type: Annotated[str, _about("as in Python")]


class Methods(Fields, rename={"definitions": "$defs"}):
    name: Annotated[str, _about("that of the class")]
    doc: str
    version: Index
    parts: Annotated[dict[str, str], _about("the class of each part, by path")]
    methods: list[Method]
    definitions: dict[str, Any]


class Called(Fields):
    result_json: Annotated[str, _about("the result as a text of JSON, so that no parser rounds its numbers")]


class Watched(Fields):
    result_json: Annotated[str | None, _about("as for a call; null if the result is still the same")]
    digest: Annotated[str, _about("send it as seen in the next request")]
    pause_ms: Annotated[int, _about("wait so long before you ask again; 0 unless very many callers wait")]


class StateValue(Fields):
    type: Annotated[str, _about("the name of its class")]
    size: Annotated[int | None, _about("the number of its items; null for a value that has none, such as a text")]
    preview: Annotated[str, _about("its JSON; three dots at the end mean that it is cut off")]


class StateItem(StateValue):
    key: Annotated[str, _about("add it to the path")]


class StatePage(StateValue):
    items: list[StateItem]
    offset: Index
    index: Annotated[Index, _about("the last entry that this state has")]


class SqlTable(Fields):
    name: str
    type: Literal["table", "view"]
    columns: list[str]
    rows: Annotated[int | None, _about("null for a view, and if counting takes too long")]
    sql: Annotated[str, _about("its CREATE statement")]


class SqlTables(Fields):
    part: Annotated[str | None, _about("the attribute that is the Database; null if the machine has none")]
    tables: list[SqlTable]


class SqlRows(Fields):
    columns: list[str]
    rows_json: Annotated[str, _about("an array for each row, as a text of JSON, so that no parser rounds its numbers")]
    is_cut: Annotated[bool, _about("there are more rows than count, or they are too large for one answer")]


class SqlWritten(Fields):
    changed: Annotated[Index, _about("the number of rows")]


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
    argument: Annotated[str, _about("bad_argument: its name; empty if no single one is wrong")] | UnsetType = UNSET
    exception: Annotated[str, _about("raised: the name of the exception's class")] | UnsetType = UNSET
    text: Annotated[str, _about("raised: the exception's text")] | UnsetType = UNSET
    notes: Annotated[list[str], _about("raised: its notes, and the lines that raised it")] | UnsetType = UNSET
    allowed: Annotated[list[str], _about("method_not_allowed: the methods that this path supports")] | UnsetType = UNSET


class Error(Fields):
    error: Failure
