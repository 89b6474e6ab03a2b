"""
The request types of the JSON API. They validate requests, and provide the schemas for the OpenAPI document.

A field with the default `UNSET` may be omitted, but can't be null. The response types are in `txraft.admin.answers`.
"""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import UNSET, Meta, Struct, UnsetType

from txraft.admin.answers import Index, about
from txraft.admin.operations.coordination import MAX_ROWS
from txraft.admin.operations.operations import MAX_PAGE
from txraft.admin.operations.sql import TIME_LIMIT_MS

Server = Annotated[
    str,
    Meta(min_length=1, max_length=300),
    about("host:port of the Raft port; the port may be left out if it is the same as this server's"),
]
Servers = Annotated[list[Server], Meta(max_length=100)]
SomeServers = Annotated[list[Server], Meta(min_length=1, max_length=100)]
Replaced = Annotated[
    dict[str, Server],
    about("maps each old server to its replacement; each new server becomes a voter or learner like the old one"),
]
Moved = Annotated[dict[str, Server], about("new address, host:port, by server id")]
Password = Annotated[str, about("the hash of the password, scrypt$N$r$p$salt$key; see txraft.sessions.passwords")]
Name = Annotated[str, Meta(min_length=1, max_length=256)]
Claim = Annotated[Name, about("a random text that identifies the caller")]
Part = Annotated[str, about("the part's attribute path, such as schedule.jobs; only needed if several parts match")]
Rows = Annotated[int, Meta(ge=1, le=MAX_ROWS)]
Number = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Milliseconds = Annotated[int, Meta(ge=100, le=366 * 86_400_000)]
ReturnsData = Meta(extra_json_schema={"x-returns-data": True})


class Fields(Struct, forbid_unknown_fields=True):
    """An object with no other fields than the listed ones."""


class LogPage(Fields):
    first: Annotated[Index, about("index of the first entry; by default, the newest are returned")] | UnsetType = UNSET
    count: Annotated[int, Meta(ge=1, le=MAX_PAGE)] = 50
    payloads: Annotated[bool, about("also return the content of the entries"), ReturnsData] = False


class LogView(LogPage):
    """The parameters of the web page. It begins at `first`, or ends at `last`."""

    last: Index | UnsetType = UNSET
    grep: Annotated[str, ReturnsData] = ""
    full: bool = False


class Append(Fields):
    """The web page's request to append a command."""

    content: str
    id: Claim


class LogSearch(Fields):
    first: Annotated[int, Meta(ge=1, le=2**63 - 1)] = 1
    last: Number | UnsetType = UNSET
    since_ms: Annotated[Number, about("the earliest time, in ms since 1970")] = 0
    until_ms: Number | UnsetType = UNSET
    grep: Annotated[list[str], about("strings or regular expressions; at least one must match")] | UnsetType = UNSET
    full: Annotated[bool, about("don't shorten long calls")] = False
    all: Annotated[bool, about("also return txraft's routine entries")] = False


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
    keep: Annotated[bool, about("keep the state of this server, and rebuild all others")] = False
    force: Annotated[bool, about("with keep: keep this server's state even if it is quarantined")] = False


class Backup(Fields):
    at_least: Index | UnsetType = UNSET
    prepared: Annotated[Name, about("the id of a backup that /v1/backup/prepare has made")] | UnsetType = UNSET


class PrepareBackup(Fields):
    id: Claim
    index: Annotated[Number, about("the first entry to leave out")] | UnsetType = UNSET
    time_ms: Annotated[Number, about("instead of index: leave out the entries from this time onwards")] | UnsetType = (
        UNSET
    )
    unverified: Annotated[bool, about("keep the backup even if the replay's digests differ from the cluster's")] = False


class TakeSnapshot(Fields):
    purge: Annotated[bool, about("then delete the older snapshots and the log before this request")] = False


class ChangeUser(Fields, kw_only=True):
    name: str
    password: Password | UnsetType = UNSET
    may_write: Annotated[bool, about("false: the user may only read")] | UnsetType = UNSET
    prefix: Annotated[str, about("the user may only use keys with this prefix")] | UnsetType = UNSET
    may_run_scripts: Annotated[bool, about("false: the user may not use Lua scripts")] | UnsetType = UNSET


class AddUser(ChangeUser, kw_only=True):
    password: Password


class RemoveUser(Fields):
    name: str
    last: bool = False


class _Call(Fields):
    method: Annotated[str, about("a command or query, such as deposit or mails.put")]
    arguments: Annotated[dict[str, Any], about("values by name")] | UnsetType = UNSET
    positional: Annotated[list[str], about("positional arguments, in command-line form")] | UnsetType = UNSET
    texts: Annotated[dict[str, str], about("arguments by name, in command-line form")] | UnsetType = UNSET
    json_texts: Annotated[dict[str, str], about("arguments by name, each as a JSON-encoded string")] | UnsetType = UNSET


class Call(_Call):
    """
    Each argument may be in any one of the four argument fields. docs/json.md gives each type's JSON and text form.
    """

    id: Annotated[str, Meta(max_length=64), about("unique; this server won't run a command with a repeated id")] = ""


class Watch(_Call):
    seen: Annotated[str, about("the digest in the last answer")] = ""
    wait_ms: Annotated[int, Meta(ge=0, le=30_000), about("how long to wait for a changed result")] = 10_000


class StatePath(Fields):
    path: Annotated[list[str], about("attributes, fields, keys and indexes; none for the whole state")] = []


class StateRange(StatePath):
    offset: Annotated[int, Meta(ge=0, le=2**62)] = 0
    count: Rows = 50


class SqlScript(Fields):
    sql: Annotated[str, Meta(min_length=1, max_length=64 << 10), about("statements, with semicolons between them")]
    dry_run: Annotated[bool, about("only try them")] = False
    time_limit_ms: Annotated[int, Meta(ge=1, le=86_400_000), about("CPU time limit for the trial run")] = TIME_LIMIT_MS
    rows: Annotated[
        str,
        about(
            "parameter arrays, as Base64-encoded msgpack; `sql` must be a single statement, which runs once per array"
        ),
    ] = ""
    first_row: Annotated[int, Meta(ge=1, le=2**62), about("the first row's number in error messages")] = 1


class SqlSelect(Fields):
    sql: Annotated[str, Meta(min_length=1), about("one statement")]
    parameters: Annotated[list[int | float | str | None], about("a value for each ? in the statement")] = []
    count: Annotated[Rows, about("the maximum number of rows")] = MAX_ROWS


class JobsPage(Fields):
    count: Annotated[Rows, about("the maximum number of rows in each list")] = 50


class FailedPage(JobsPage):
    part: Part | UnsetType = UNSET
    queue: str | UnsetType = UNSET
    after: Annotated[Number, about("only jobs with a higher id")] = 0
    payloads: Annotated[bool, about("also return payloads, keys and errors"), ReturnsData] = False


class Settle(Fields):
    ids: Annotated[list[Number], Meta(max_length=MAX_ROWS)] = []
    all: Annotated[bool, about("all failed jobs, instead of ids")] = False
    part: Part | UnsetType = UNSET
    queue: Annotated[str, about("with all: only this queue")] | UnsetType = UNSET


class Drop(Settle):
    force: Annotated[bool, about("with ids: also delete waiting and running jobs")] = False


class Cancel(Fields):
    ids: Annotated[list[Number], Meta(max_length=MAX_ROWS)] = []
    key: Annotated[Name, about("instead of ids")] | UnsetType = UNSET
    queue: Annotated[str, about("with key: its queue")] | UnsetType = UNSET
    part: Part | UnsetType = UNSET


class Put(Fields):
    payload: Annotated[str, about("a JSON-encoded string or plain text, depending on the part's payload type")]
    part: Part | UnsetType = UNSET
    queue: str | UnsetType = UNSET
    key: Annotated[Name, about("do nothing if a job with this key is waiting or running")] | UnsetType = UNSET
    delay_ms: Number | UnsetType = UNSET
    attempts: Number | UnsetType = UNSET
    backoff_ms: Number | UnsetType = UNSET


class LockRequest(Fields, kw_only=True):
    name: Name
    part: Part | UnsetType = UNSET
    cluster_id: Annotated[str, about("from an earlier answer; other clusters answer not_found")] | UnsetType = UNSET


class Release(LockRequest, kw_only=True):
    claim: Claim


class Acquire(Release, kw_only=True):
    lease_ms: Milliseconds
    owner: Annotated[str, about("a name for people")] = ""
    wait_ms: Annotated[int, Meta(ge=0, le=5000), about("0: don't wait for the lock")] = 0


class Renew(LockRequest, kw_only=True):
    token: Number
    lease_ms: Milliseconds


class Once(Release, kw_only=True):
    period_ms: Milliseconds
    owner: Annotated[str, about("a name for people")] = ""
    after_failure: Annotated[bool, about("claim the run only if the last run has failed")] = False


class Finish(Release, kw_only=True):
    status: Annotated[int, Meta(ge=-(2**31), le=2**31 - 1), about("the exit status; 0 means success")]
    give_back: Annotated[bool, about("let the next caller run the task again in this period")] = False
