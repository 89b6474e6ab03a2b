"""
The entries and the clients of earlier releases are understood, and so are the servers of the previous release.

The files `frames.json` and `peer_frames.json` are never made again.
"""

from __future__ import annotations

import dataclasses
import json
import pathlib
from types import SimpleNamespace
from typing import NamedTuple

import msgspec
import pytest

from tests.releases import frames
from tests.releases.frames import HELLOS, MESSAGES, REPLIES, REQUESTS, SNAPSHOT_FRAMES
from tests.support.releases import PREVIOUS
from txraft import Machine, command, query
from txraft.admin.operations import relay
from txraft.api import passing
from txraft.core.levels import OLDEST_PEER, Feature
from txraft.core.log import LogSlice
from txraft.core.membership import Membership
from txraft.deploy.replay import checksums
from txraft.deploy.replicas.snapshot_hash import SnapshotHasher
from txraft.deploy.rules import peer_status
from txraft.deploy.switch.result_codec import decode_result
from txraft.formats import codec
from txraft.formats.framing import Splitter, frame
from txraft.monitoring import reports
from txraft.node.report_kinds import ReportKind
from txraft.node.requests import tunnels
from txraft.sessions import comparisons
from txraft.typed.calls import narrowing, wire
from txraft.typed.model import numbering

DATA = pathlib.Path(__file__).parent / "data"


def frames_in(path):
    return {name: bytes.fromhex(text) for name, text in json.loads(path.read_text()).items()}


FRAMES = {path.parent.name: frames_in(path) for path in sorted(DATA.glob("*/frames.json"))}
PEER_FRAMES = frames_in(DATA / PREVIOUS / "peer_frames.json")
BETWEEN_SERVERS = [
    pytest.param(name, value, decode, encode, id=name)
    for values, decode, encode in [
        (MESSAGES, codec.decode_message, codec.encode_message),
        (HELLOS, codec.decode_hello, codec.encode_hello),
        (SNAPSHOT_FRAMES, codec.decode_snapshot_frame, codec.encode_snapshot_frame),
    ]
    for name, value in values.items()
]


def plain(message):
    """Return what can be compared. A slice of the log is only equal to itself."""
    if not isinstance(getattr(message, "entries", None), LogSlice):
        return message
    runs = [(r.first_index, r.term, r.kind, r.time_ms, r.commands, r.elapsed_ms) for r in message.entries.runs]
    return runs, {name: getattr(message, name) for name in message.__slots__ if name != "entries"}


def without_unread_fields(hello):
    """Remove the fields 12, 17 and 24, which release 0.15 sends as true, but doesn't read."""
    for field in (b"\x60\x01", b"\x88\x01\x01", b"\xc0\x01\x01"):
        before, after = bytes(hello).split(field)
        hello = before + after
    return hello


@pytest.mark.parametrize(("name", "value", "decode", "encode"), BETWEEN_SERVERS)
def test_a_frame_between_servers_is_read_and_written_as_before(name, value, decode, encode):
    [payload] = Splitter(4096).feed(PEER_FRAMES[name])
    assert plain(decode(payload)) == plain(value)
    assert frame(encode(value)) == (frame(without_unread_fields(payload)) if name == "Hello" else PEER_FRAMES[name])


@pytest.mark.parametrize("release", FRAMES)
@pytest.mark.parametrize(("kind", "values"), [(wire.Request, REQUESTS), (wire.Reply, REPLIES)], ids=["to", "from"])
def test_the_frames_of_the_port_for_typed_machines_are_read(release, kind, values):
    stream = b"".join(FRAMES[release][name] for name in values)
    assert wire.Reader(kind, 4096).feed(stream) == [*values.values()]


@pytest.mark.parametrize("release", FRAMES)
def test_joined_requests_and_replies_are_read(release):
    requests, replies = (FRAMES[release][name] for name in ("Requests", "Replies"))
    assert wire.Reader(wire.Request, 4096).feed(requests) == [REQUESTS["Command"], REQUESTS["Query"]]
    assert wire.Reader(wire.Reply, 4096).feed(replies) == [REPLIES["Result"], REPLIES["Refused"]]


@pytest.mark.parametrize(
    ("release", "kind", "values"),
    [
        ("0.3", wire.Reply, frames.REPLIES_0_3),
        ("0.4", wire.Reply, frames.REPLIES_0_3 | frames.REPLIES_0_4),
        ("0.4", wire.Request, frames.REQUESTS_0_4),
        ("0.5", wire.Reply, frames.REPLIES_0_3 | frames.REPLIES_0_4 | frames.REPLIES_0_5),
        ("0.5", wire.Request, frames.REQUESTS_0_4),
        ("0.7", wire.Reply, frames.REPLIES_0_7),
        ("0.7", wire.Request, frames.REQUESTS_0_7),
        ("0.8", wire.Reply, frames.REPLIES_0_8),
        ("0.9", wire.Request, frames.REQUESTS_0_9),
        ("0.10", wire.Reply, frames.REPLIES_0_10),
        ("0.14", wire.Reply, frames.REPLIES_0_14),
        ("0.15", wire.Reply, frames.REPLIES_0_15),
    ],
    ids=[
        "0.3-from",
        "0.4-from",
        "0.4-to",
        "0.5-from",
        "0.5-to",
        "0.7-from",
        "0.7-to",
        "0.8-from",
        "0.9-to",
        "0.10-from",
        "0.14-from",
        "0.15-from",
    ],
)
def test_the_frames_that_later_releases_have_added_to_that_port_are_read(release, kind, values):
    stream = b"".join(FRAMES[release][name] for name in values)
    assert wire.Reader(kind, 4096).feed(stream) == [*values.values()]


def test_the_report_of_a_server_is_read_and_keeps_each_field():
    frozen = PEER_FRAMES["ServerReport"]
    assert reports.decode(frozen) == frames.SERVER_REPORT
    today = json.loads(reports.encode(frames.SERVER_REPORT))
    assert today | {"marks_private": True} == json.loads(frozen), "release 0.15 sends that field, but doesn't read it"


@pytest.mark.parametrize("name", frames.STATUSES)
def test_what_a_server_says_about_its_code_is_read_and_written_as_before(name):
    prefix, payload = PEER_FRAMES[name][:1], PEER_FRAMES[name][1:]
    assert (prefix, peer_status.decode_status(payload)) == (ReportKind.DEPLOYMENT.prefix, frames.STATUSES[name])
    today = msgspec.msgpack.decode(peer_status.encode_status(frames.STATUSES[name]))
    assert today == msgspec.msgpack.decode(payload)
    assert {"is_on_probation", "overridden_index"} <= today.keys(), "release 0.15 can't decode a status without these"


def test_result_checksums_are_read_and_written_as_before():
    frozen = FRAMES["0.6"]["checksums"]
    assert (frozen[:1], checksums.decode(frozen[1:])) == (ReportKind.CHECKSUMS.prefix, frames.CHECKPOINTS)
    assert_begins_alike(frozen[1:], msgspec.msgpack.encode(frames.CHECKPOINTS))


@pytest.mark.parametrize("kind", ["HTTP", "TYPED", "PLUGIN", "OPERATOR"])
def test_each_kind_of_tunnel_is_read_and_written_as_before(kind):
    frozen = PEER_FRAMES[f"{kind.lower()} tunnel"]
    assert (frozen[:1], tunnels._frames.decode(frozen[1:])) == (ReportKind[f"{kind}_TUNNEL"].prefix, frames.TUNNEL)
    assert_begins_alike(frozen[1:], msgspec.msgpack.encode(frames.TUNNEL))


@pytest.mark.parametrize("name", frames.RESULTS)
def test_the_results_of_a_plugin_are_read(name):
    assert repr(decode_result(PEER_FRAMES[name])) == repr(frames.RESULTS[name])


def test_an_operators_request_is_signed_as_before_and_its_answers_are_read():
    frozen, sent, answers = PEER_FRAMES, [], []
    tunnel = SimpleNamespace(peer_id="s1", send=sent.append)
    sender = relay._Sender(None, tunnel)
    tunnel.on_message(b"challenge")
    for name in ("operator answer", "operator error"):
        sender.ask(frames.OPERATOR_REQUEST, b"token").addBoth(answers.append)
        tunnel.on_message(frozen[name])
    assert sent[0] == frozen["operator request"]
    assert (answers[0], answers[1].value.problem.code) == ({"leader_id": "s1"}, "forbidden")


@pytest.mark.parametrize("name", frames.JOINING)
def test_what_servers_say_about_joining_is_read_and_written_as_before(name):
    assert msgspec.json.decode(PEER_FRAMES[name], type=type(frames.JOINING[name])) == frames.JOINING[name]
    # Release 0.15 sends this field, but doesn't read it.
    assert msgspec.json.encode(frames.JOINING[name]) == PEER_FRAMES[name].replace(b',"knows_moves":true', b"")


def test_the_stored_progress_of_a_join_is_read():
    assert msgspec.json.decode(FRAMES["0.7"]["join mark"], type=type(frames.JOIN_MARK)) == frames.JOIN_MARK


@pytest.mark.parametrize("name", frames.PASSED)
def test_the_requests_in_a_tunnel_are_read_and_written_as_before(name):
    message = frames.PASSED[name]
    assert msgspec.msgpack.decode(PEER_FRAMES[name], type=type(message)) == message
    assert_begins_alike(PEER_FRAMES[name], passing._encode(message))


def assert_begins_alike(frozen, today):
    """The previous release ignores further fields at the end of an array."""
    fields = msgspec.msgpack.decode(frozen)
    assert msgspec.msgpack.decode(today)[: len(fields)] == fields


@pytest.mark.parametrize(
    ("release", "entries"),
    [
        ("0.4", frames.DEPLOYMENT),
        ("0.5", frames.DEPLOYMENT_0_5),
        ("0.6", frames.DEPLOYMENT_0_6),
        ("0.7", frames.DEPLOYMENT_0_7),
        ("0.8", frames.DEPLOYMENT_0_8),
    ],
)
def test_the_entries_of_a_deployment_and_their_table_give_the_same_active_code(release, entries):
    replayed, restored = comparisons.ComparisonTable(), comparisons.ComparisonTable()
    for index, (name, entry) in enumerate(entries.items(), 1):
        assert comparisons.decode(FRAMES[release][name]) == entry
        replayed.apply(comparisons.Point(index, 1000 + index), FRAMES[release][name])
    records = FRAMES[release]["deployment"]
    assert restored.read(records, restored.read(records, 0)) == len(records)
    assert replayed.code == restored.code == [*entries.values()][-1]
    assert restored.of("name.0.0a1b2c3d").changed == {"s2": ("balances",)}
    assert b"".join(replayed.records()) == records


def test_the_entry_that_ends_the_active_code_and_its_table_are_read():
    replayed, restored = comparisons.ComparisonTable(), comparisons.ComparisonTable()
    for index, name in enumerate(["Activate 0.7", "no code"], 1):
        replayed.apply(comparisons.Point(index, 1000 + index), FRAMES["0.7"][name])
    record = FRAMES["0.7"]["table without code"]
    assert restored.read(record, 0) == len(record)
    assert (restored.code, restored.no_code, replayed.records()) == (None, frames.NO_CODE, [record])


def test_the_entries_of_comparisons_and_their_table_give_the_same_alarm():
    replayed, restored = comparisons.ComparisonTable(), comparisons.ComparisonTable()
    for index, (name, entry) in enumerate(frames.COMPARISONS.items(), 1):
        assert comparisons.decode(FRAMES["0.3"][name]) == entry
        replayed.apply(comparisons.Point(index, 1000 + index), FRAMES["0.3"][name])
    record = FRAMES["0.3"]["comparisons"]
    assert restored.read(record, 0) == len(record)
    findings = restored.of("name.0.0a1b2c3d")
    assert findings.alarms == {"s3": comparisons.Alarm(3, ("keys",), is_quarantined=True, rebuild_index=5)}
    assert (replayed.of("name.0.0a1b2c3d"), replayed.is_stale) == (findings, restored.is_stale)
    assert replayed.records() == [record]


def test_a_membership_with_a_lease_is_read_and_written_as_before():
    frozen = FRAMES["0.8"]["membership"]
    assert (Membership.decode(frozen), frames.MEMBERSHIP_0_8.encode()) == (frames.MEMBERSHIP_0_8, frozen)


def test_the_entries_of_timed_checks_and_their_table_give_the_same_suspicion():
    replayed, restored = comparisons.ComparisonTable(), comparisons.ComparisonTable()
    for index, (name, entry) in enumerate(frames.TIMED_CHECKS.items(), 1):
        assert comparisons.decode(FRAMES["0.8"][name]) == entry
        replayed.apply(comparisons.Point(index, 1000 + index), FRAMES["0.8"][name])
    record = FRAMES["0.8"]["timed checks"]
    assert restored.read(record, 0) == len(record)
    assert restored.of("name.0.0a1b2c3d").diverged_in_snapshots({"s1": 1, "s2": 2, "s3": 3}) == ["s3"]
    assert replayed.records() == [record]


def test_a_snapshot_has_the_hash_that_it_had():
    hasher = SnapshotHasher(0, None, lambda: 0.0)
    assert [*hasher.read(lambda: frames.HASHED_CHUNKS, lambda: None)] == frames.HASHED_CHUNKS
    found = msgspec.msgpack.decode(hasher.summary())
    del found["exact"]
    assert found == msgspec.msgpack.decode(FRAMES["0.8"]["snapshot hash"]), "logs of 0.8 record such hashes"
    assert hasher.summary() == FRAMES["0.9"]["snapshot hash"], "later logs also record the ordinary hash"


def test_the_oldest_peer_has_the_level_that_the_previous_release_states():
    [payload] = Splitter(4096).feed(PEER_FRAMES["Hello"])
    assert (OLDEST_PEER, OLDEST_PEER.release) == (codec.decode_hello(payload).level, PREVIOUS)


def test_the_formats_of_0_14_keep_the_level_that_its_logs_record():
    assert {Feature.RANDOM_SECRET, Feature.PARTS_REVISION_12} == {10}


def test_the_formats_of_0_15_keep_the_level_that_its_logs_record():
    replayed = ["PARTS_REVISION_13", "SHARED_RANDOM", "DELAYED_SUCCESSORS", "PAIRED_NAMESAKES"]
    assert {getattr(Feature, name) for name in [*replayed, "CHOSEN_RETRIES", "STRUCTURAL_DEPTH"]} == {11}


def test_the_report_that_withholds_a_wrong_replay_is_read():
    assert comparisons.decode(FRAMES["0.14"]["withheld Report"]) == frames.WITHHELD_REPORT


def test_the_meanings_of_a_class_are_written_as_before():
    assert numbering.encode_meanings(frames.Cafe) == FRAMES["0.14"]["meanings"], "clients of 0.14 compare these"


class Seat(NamedTuple):
    column: int
    row: int


class ReorderedCafe(Machine):
    @command
    def order(self, drink: frames.Drink, seat: Seat) -> None: ...


def test_a_client_with_a_reordered_tuple_finds_the_move_in_the_meanings():
    move = "in the servers' class, the position of `Seat.column` now belongs to `Seat.row`"
    assert numbering.moved_methods(frames.Cafe, FRAMES["0.14"]["meanings"]) == {}
    assert numbering.moved_methods(ReorderedCafe, FRAMES["0.14"]["meanings"]) == {"order": move}


@dataclasses.dataclass
class Bill:
    amount: int
    tip: int


class RenamedBar(Machine):
    @query
    def bill(self) -> Bill: ...


def test_a_client_with_a_renamed_field_finds_it_in_the_meanings():
    frozen = FRAMES["0.15"]["result fields"]
    assert (numbering.encode_meanings(frames.Bar), numbering.moved_methods(frames.Bar, frozen)) == (frozen, {})
    assert "`Bill.total`" in numbering.moved_methods(RenamedBar, frozen)["bill"]


def test_the_mark_of_a_suspect_call_is_written_as_before():
    assert numbering.marked(b"order/2/187247f0", numbering.SUSPECT) == FRAMES["0.14"]["suspect tag"]


def test_the_payload_type_of_a_worker_is_read_and_written_as_before():
    frozen, seat = FRAMES["0.14"]["reader"], frames.Seat(1, 2)
    is_readable = narrowing.readability_test(frames.PAYLOAD | int, frozen)
    assert (is_readable((frames.Drink.COFFEE, seat)), is_readable(154)) == (True, False)
    assert narrowing.described(frames.PAYLOAD) == frozen
