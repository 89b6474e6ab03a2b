"""
The request types of the JSON API. They validate requests, and provide the schemas for the OpenAPI document.

A field with the default `UNSET` may be omitted, but can't be null. The response types are in `txraft.admin.answers`.
A feature's types lie beside its routes; see `txraft.features`.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import UNSET, Meta, Struct, UnsetType

from txraft.admin.answers import Index, about
from txraft.admin.operations.operations import MAX_PAGE

MAX_ROWS = 1000
"""The maximum number of rows in a list of an answer, such as jobs or the rows of a table."""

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
Rows = Annotated[int, Meta(ge=1, le=MAX_ROWS)]
Number = Annotated[int, Meta(ge=0, le=2**63 - 1)]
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
