"""
Messages of the client and the peer protocol, and entries that txraft itself puts into the log.

For each release, data/RELEASE/frames.json has the entries and the client messages that the release knew, as it encoded
them. Only the previous release may be a peer, so only its directory has `peer_frames.json`, with all peer messages.
"""

from __future__ import annotations

import collections
import dataclasses
import datetime
import decimal
import enum
import http
import pathlib
import re
import types
import zoneinfo
from typing import NamedTuple

import msgspec
from twisted.python.failure import Failure

from txraft import Machine, command, query
from txraft._proto import raft_pb2
from txraft.admin.operations.relay import RelayedRequest
from txraft.api import passing
from txraft.core import messages as m
from txraft.core.chain import Mark, encode_marks
from txraft.core.log import EntryKind, EntryRun, LogSlice
from txraft.core.membership import Membership
from txraft.core.snapshot import SnapshotMeta
from txraft.deploy.replay.checksums import Checkpoints, Mismatch
from txraft.deploy.rules.peer_status import DeploymentStatus
from txraft.deploy.switch import plugin_relay
from txraft.errors import OutcomeUnknown, Overloaded
from txraft.formats import codec
from txraft.formats.sentences import NO_DIGEST, WRONG_REPLAY
from txraft.interfaces import Snapshot
from txraft.monitoring import reports
from txraft.node.members import join_rules
from txraft.node.reason import Reason
from txraft.node.requests import tunnels
from txraft.sessions import comparisons as c
from txraft.sessions.active_code import UNCOUNTED, Activate, CodeId
from txraft.typed.calls import wire
from txraft.typed.relay import Relayed
from txraft.user_code.fingerprint import OVERWRITTEN

_MEMBERS = (
    b'{"addresses":{},"cluster_id":"name.0.0a1b2c3d","incarnations":{"s1":1,"s2":2},"learners":["s2"],'
    b'"next_learners":[],"next_voters":[],"outgoing":[],"voters":["s1"]}'
)
assert Membership.decode(_MEMBERS).learners == ("s2",)
REQUESTS = {
    "client Hello": wire.Hello(1, True, "ann", "a password"),
    "Open": wire.Open(1),
    "Command": wire.Command(2, "4-26de5b64", 7, 5, b"call"),
    "Query": wire.Query(3, b"query"),
    "Watch": wire.Watch(4, b"query", b"seen"),
    "Forget": wire.Forget(4),
}
REPLIES = {
    "Welcome": wire.Welcome(1, ("a:1", "b:2"), "b:2", 4096, True, "read-only", ""),
    "Opened": wire.Opened(1, "4-26de5b64", 1000),
    "Result": wire.Result(2, b"=\x01"),
    "Refused": wire.Refused(3, wire.Reason.OUTCOME_UNKNOWN, "why", "b:2"),
    "Unchanged": wire.Unchanged(4),
}

# -- new in release 0.3

REPLIES_0_3 = {
    "Welcome 0.3": wire.Welcome(1, ("a:1",), "", 4096, True, cluster_id="name.0.0a1b2c3d"),
    "Result 0.3": wire.Result(2, b"?", b"methods"),
}
_CHECK = c.Check("name.0.0a1b2c3d", (("s1", "s2", "s3"),), {"s1": 1, "s2": 2, "s3": 3})
COMPARISONS = {
    "Check": _CHECK,
    "Report of s1": c.DigestReport(1, "s1", 1, 0, "kv/1", {"keys": b"same"}, 7),
    "Report of s2": c.DigestReport(1, "s2", 2, 0, "kv/1", {"keys": b"same"}),
    "Report of s3": c.DigestReport(1, "s3", 3, 0, "kv/1", {"keys": b"other"}),
    "Rebuild": c.Rebuild({"s3": 3}),
    "second Check": _CHECK,
    "Report without a digest": c.DigestReport(6, "s2", 2, 4, problem="no memory", asks_again=True),
}
"""The entries 1 to 7 of a log. The frame "comparisons" is the table after them, as a snapshot has it."""

# -- new in release 0.4

REQUESTS_0_4 = {
    "client Hello 0.4": wire.Hello(1, True, packs=True),
    "Pack": wire.Pack(2, "4-26de5b64", 7, 5, b"\xc0\xc5\x92\xc4\x01a\xc4\x01b"),
    "StaleQuery": wire.StaleQuery(3, b"query", 72),
}
REPLIES_0_4 = {
    "Welcome 0.4": wire.Welcome(1, ("a:1",), "", 4096, True, cluster_id="name.0.0a1b2c3d", answers_stale=True),
    "Costs": wire.Costs({"deposit": 73, "mails.put": 74}),
}
DEPLOYMENT = {
    "Activate": Activate("9fa1b47655bc", {"bank": "0123456789ab"}, 1),
    "Check 0.4": _CHECK,
    "partial Report": c.DigestReport(2, "s1", 1, 0, "typed 2, version 1", {"balances": b"same"}, is_partial=True),
    "Report of changed code": c.DigestReport(2, "s2", 2, problem="changed code", changed_parts=("balances",)),
    "second Activate": Activate("5bc9fa1b4765", {"bank": "ba9876543210"}, 3),
}
"""The entries 1 to 5 of a log. The frame "deployment" is the table after them, as a snapshot has it."""

# -- new in release 0.5

REPLIES_0_5 = {"Result 0.5": wire.Result(2, b"?", b"methods", 3, {"pay": 2})}
DEPLOYMENT_0_5 = DEPLOYMENT | {
    "Activate 0.5": Activate("5bc9fa1b4765", {"bank": "ba9876543210"}, 7, {"": 2, "db": 1}, {"attrs": "25.1.0"}),
}

# -- new in release 0.6

_FILES = {"dependencies": {"prices.json": "0a1b2c3d4e5f"}, "builds": {"Python": "3.11", "attrs": "5f4e3d2c1b0a"}}
DEPLOYMENT_0_6 = DEPLOYMENT_0_5 | {
    "exact Report": c.DigestReport(2, "s3", 3, 0, "typed 2, version 1", {"balances": b"same"}, exact=b"exact"),
    "Activate 0.6": msgspec.structs.replace(DEPLOYMENT_0_5["Activate 0.5"], first_index=8, **_FILES, keeps_writes=True),
}
CHECKPOINTS = Checkpoints("name.0.0a1b2c3d", 5, 97, {96: (0, 1), 97: (2, 2**64 - 1)})

# -- new in release 0.7

REQUESTS_0_7 = {"client Hello 0.7": wire.Hello(1, True, scouts=True)}
REPLIES_0_7 = {"Welcome 0.7": wire.Welcome(1, ("a:1",), "", 4096, True, is_cut_off=True)}
_SALTED = {"prices.json": "1b2c3d4e5f6a", "saved.json": OVERWRITTEN + "2c3d4e5f6a7b"}
JOIN_MARK = join_rules.Mark(False, 104, 105, 1_700_000_000_000)
NO_CODE = c.NoActiveCode(10)
"""The frame "no code" is this entry, and "table without code" is the table after it."""
DEPLOYMENT_0_7 = DEPLOYMENT_0_6 | {
    "no code": NO_CODE,
    "Report of a snapshot": c.DigestReport(2, "s1", 1, digests={"snapshot": b"same"}, problem=NO_DIGEST),
    "Activate 0.7": msgspec.structs.replace(
        DEPLOYMENT_0_6["Activate 0.6"], first_index=10, dependencies=_SALTED, stated_level=7, lacks_digests=True
    ),
}


# -- new in release 0.8

MEMBERSHIP_0_8 = dataclasses.replace(Membership.decode(_MEMBERS), read_lease_ms=111)
REPLIES_0_8 = {"Welcome 0.8": wire.Welcome(1, ("a:1",), "", 4096, True, term=112, address="a:1", was_busy=True)}
_KEYS = {"till_limit": "3d4e5f6a7b8c", "till_label": UNCOUNTED}
DEPLOYMENT_0_8 = DEPLOYMENT_0_7 | {
    "Activate 0.8": msgspec.structs.replace(
        DEPLOYMENT_0_7["Activate 0.7"], first_index=12, stated_level=8, keys=_KEYS, has_keys_of_one_host=True
    ),
}


def _timed_check(attempt):
    index = 4 * attempt - 3
    yield f"timed Check {attempt}", msgspec.structs.replace(_CHECK, attempt=attempt)
    for server_id, value in {"s1": b"same", "s2": b"same", "s3": b"other"}.items():
        found = {"method": "unordered", "digests": {"snapshot": value}, "problem": NO_DIGEST}
        yield (
            f"timed Report {attempt} of {server_id}",
            c.DigestReport(index, server_id, _CHECK.members[server_id], **found),
        )


TIMED_CHECKS = dict(entry for attempt in (1, 2, 3) for entry in _timed_check(attempt))
"""The entries 1 to 12 of a log. The frame "timed checks" is the table after them."""
HASHED_CHUNKS = [bytes(range(256)) * 300, b"", b'{"total": 113}']
"""The frame "snapshot hash" is what a child reports for a snapshot with these chunks."""

# -- new in release 0.9

REQUESTS_0_9 = {
    "client Hello 0.9": wire.Hello(1, True, packs=True, withdraws=True),
    "Forget, given up": wire.Forget(121, wire.Cause.GIVEN_UP),
    "Forget, must run": wire.Forget(122, wire.Cause.MUST_RUN),
    "Forget, moves": wire.Forget(123, wire.Cause.MOVES),
}

# -- new in release 0.10

REPLIES_0_10 = {"Welcome 0.10": wire.Welcome(1, ("a:1",), "", 4096, True, term=131, was_stalled=True)}


# -- new in release 0.14


class Access(enum.Flag):
    READ = 1
    WRITE = 2
    ALL = 3


class Drink(enum.Enum):
    TEA = "tea"
    COFFEE = "café"


class Seat(NamedTuple):
    row: int
    column: int


class Cafe(Machine):
    """The frame "meanings" describes the types of these methods. The frame "reader" describes `PAYLOAD`."""

    @command
    def order(self, drink: Drink, seat: Seat) -> None: ...

    @query
    def seat_of(self, access: Access) -> Seat: ...


PAYLOAD = tuple[Drink, Seat]
REPLIES_0_14 = {
    "Welcome 0.14": wire.Welcome(1, ("a:1",), "", 4096, True, meanings=b"meant", marks={"pay": 2}, is_provisional=True),
    "Result 0.14": wire.Result(2, b"?", b"methods", 3, {"pay": 2}, meanings=b"meant"),
}
WITHHELD_REPORT = c.DigestReport(153, "s1", 1, problem=WRONG_REPLAY)


@dataclasses.dataclass
class Bill:
    total: int
    tip: int


class Bar(Machine):
    """The frame "result fields" describes this result."""

    @query
    def bill(self) -> Bill: ...


REPLIES_0_15 = {"Result 0.15": wire.Result(2, b"?", b"methods", 3, {"pay": 2}, b"meant", parts={"mails": 2})}

# -- between the servers of the previous release

_RUNS = [
    EntryRun(8, 3, EntryKind.COMMAND, 1_700_000_000_000, [b"one", b"\x00\xff"], elapsed_ms=500),
    EntryRun(10, 4, EntryKind.SESSION, 1_700_000_000_001, [b"three"], elapsed_ms=501),
    EntryRun(11, 4, EntryKind.CHECK, 1_700_000_000_002, [b"check"], elapsed_ms=502),
]
_TIME_RUN = EntryRun(8, 4, EntryKind.CHECK, 1_700_000_000_003, [b""], elapsed_ms=151)
_PROPOSALS = [(EntryKind.COMMAND, [b"a", b"b"]), (EntryKind.SESSION, [b"c"]), (EntryKind.CHECK, [b"report"])]
MESSAGES = {
    "PreVote": m.PreVote(5, 2, 10, 4, voter_incarnation=2**64 - 2),
    "PreVoteResponse": m.PreVoteResponse(5, 2, False, m.Refusal(m.RefusalReason.LOG, "s2", 11, 4)),
    "RequestVote": m.RequestVote(5, 10, 4, told_by_leader=True, voter_incarnation=2**64 - 3),
    "RequestVoteResponse": m.RequestVoteResponse(5, False, m.Refusal(m.RefusalReason.VOTED, "s3")),
    "AppendEntries": m.AppendEntries(
        5, 7, 3, 6, 9, LogSlice(8, _RUNS), ("s3",), elapsed_ms=503, checksum=51, term_checksum=52, unapplied=91
    ),
    "time entry": m.AppendEntries(5, 7, 3, 6, 9, LogSlice(8, [_TIME_RUN])),
    "AppendEntriesResponse": m.AppendEntriesResponse(
        5, 9, 4, apply_ns=53, readiness=3, priority=71, unapplied=92, is_receiving=True, is_patient=True
    ),
    "refusing AppendEntriesResponse": m.AppendEntriesResponse(5, 9, 4, True, 7, 6, 2, lacks_room=True),
    "TimeoutNow": m.TimeoutNow(5, is_ordered=True),
    "Propose": m.Propose(5, 2**63 + 1, 12, _PROPOSALS),
    "Proposed": m.Proposed(5, 2**63 + 1, 12, m.ProposeOutcome.OVERLOADED, 13, "max_uncommitted_bytes", 1024),
    "ReadIndex": m.ReadIndex(5, 21, 22, needs_round=True),
    "ReadIndexResponse": m.ReadIndexResponse(5, 21, 22, 23),
    "Report": m.Report(b"{}"),
}
HELLOS = {
    "Hello": codec.Hello(
        *(1, "name.0.0a1b2c3d", "s1", "s2", 2**64 - 1, "h:8877", "h:29998"),
        machine="shop/2,db=1,txraft-parts=13",
        start=31,
        start_term=32,
        start_index=33,
        heartbeat_ms=80,
        election_ms=150,
        level=11,
        version="0.15.0",
        wish="ab",
        receiver_incarnation=8,
        address="h:29922",
    ),
    "refusing Hello": codec.Hello(1, "", "s1", "s2", 0, refusal="no", role=1, is_outdated=True, level=11),
    "joining Hello": codec.Hello(1, "", "s1", "s2", 0, role=codec.ConnectionRole.JOIN, level=11, join=b"{}"),
}
_CHAIN = encode_marks([Mark(30, 4, 54), Mark(40, 4, 55)])
_META = SnapshotMeta("name.0.0a1b2c3d", 40, 4, 41, _MEMBERS, 3, "kv/2", 42, chain=_CHAIN)
SNAPSHOT_FRAMES = {
    "offer": Snapshot(_META, 4096, bytes(range(32))),
    "position": codec.SnapshotPosition(1024),
    "data": codec.SnapshotData(1024, b"bytes"),
    "end": codec.SnapshotEnd("the disk is full"),
}
SERVER_REPORT = reports.ServerReport(
    term=5,
    leader_id="s1",
    applied_index=61,
    snapshot_index=62,
    regular_index=141,
    uptime_s=1.5,
    clients=63,
    findings=(Reason("disk_full", "It says: ann.", "s2", True, private="ann"),),
    down={"s3": reports.Absence("connection refused", 2.5, "bob", private="bob", needs_upgrade=True)},
    lags={"s2": 64},
    writes_per_s=3.5,
    latency_s=0.25,
    failure="why",
    is_failure_public=True,
    is_stopping=True,
    distribution="shop 1.2",
)
_PLAIN_STATUS = CodeId("9fa1b47655bc", {}), False, True, False, 75, "snapshot", True
STATUSES = {
    "plain status": DeploymentStatus(*_PLAIN_STATUS, has_snapshot_delay=False, overridden_index=0),
    "full status": DeploymentStatus(
        CodeId("9fa1b47655bc", {"attrs": "25.1.0"}, **_FILES, next_dependencies=_SALTED, keys=_KEYS),
        *_PLAIN_STATUS[1:],
        wanted_index=82,
        has_copy=True,
        may_replay=True,
        lacks_room=True,
        unverified=(93, 94),
        agrees={"s2": 95},
        has_host_files=True,
        is_verifying=True,
        wrong_replay=Mismatch(True, 106, 107, ("balances",)),
        has_failed=True,
        has_snapshot_delay=True,
        is_hashing=True,
        is_restoring=True,
        overridden_index=152,
        is_suspect=True,
    ),
}
JOINING = {
    "join request": join_rules.Request(2**64 - 1, "name", "kv/4", join_rules.cluster_digest("name.0.0a"), 101, 102),
    "join answer": join_rules.Answer("0a1b", ("s1", "h:29922"), "why", 103, True),
    "join probe": join_rules.Probe(),
}
TUNNEL = tunnels._Frame(2**63, 83, 84, 85, [b"whole", b"be"], True, True)
PASSED = {
    "passed request": passing._Request(
        1, b"POST", b"/call/pay", {b"idempotency-key": [b"k"]}, b"{}", "127.0.0.1", frozenset(["mails"]), True
    ),
    "passed next": passing._Next(2, True),
    "passed cancel": passing._Cancel(3),
    "passed response": passing._Response(1, b"7", 200, "application/json", {"Retry-After": "1"}),
    "passed result": passing._Result(2, b"8"),
    "passed declined": passing._Declined(3, "why", True),
    "relayed": Relayed("ann", REQUESTS["Command"]),
    "plugin commands": plugin_relay._Request(1, EntryKind.COMMAND, [b"a", b"b"]),
    "plugin query": plugin_relay._Request(2, None, [b"c"]),
    "plugin results": plugin_relay._Reply(1, 108, [b"\x01", ("why",)]),
    "plugin error": plugin_relay._Reply(2, error=b"error"),
}
OPERATOR_REQUEST = RelayedRequest("/v1/members/add", {"servers": ["s4"]}, "ann", True)
"""The frame "operator request" is the first one to s1, with the token `token` and the challenge `challenge`."""


class Lease:
    """A plugin's result. The frames have its module and its name."""

    __slots__ = ("owner", "until")

    def __init__(self, owner):
        self.owner = owner

    def __repr__(self):
        return f"Lease({self.owner}, {hasattr(self, 'until')}, {self is NO_LEASE})"


NO_LEASE = Lease("nobody")
RESULTS = {
    "plain results": [None, True, 1, 1.5, "text", b"bytes", -(1 << 70), "\udc80", bytearray(b"a"), 1j, range(1, 9, 2)],
    "collections": [(1, [2]), {3}, frozenset([4]), {"a": 5, (6,): 7}, collections.deque([8], 9)],
    "mappings": [collections.defaultdict(list, a=[1]), collections.OrderedDict(b=2), types.SimpleNamespace(c=3)],
    "times": [
        datetime.datetime(2026, 10, 25, 2, 30, 4, 5, zoneinfo.ZoneInfo("Europe/Berlin"), fold=1),
        datetime.time(1, 2, tzinfo=datetime.timezone(datetime.timedelta(hours=3), "name")),
        datetime.date(2026, 1, 2),
    ],
    "objects": [Lease("ann"), NO_LEASE, http.HTTPMethod.GET, re.I | re.M, raft_pb2.State(server_id="s1")],
    "library values": [decimal.Decimal("1.50"), pathlib.PurePosixPath("a/b")],
    "errors": [Failure(KeyError("ann")), Overloaded("max_pending_reads", 109), OutcomeUnknown(110, "why")],
}
"""What a leader sends to a standby as a plugin's results."""
