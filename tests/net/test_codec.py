"""Values survive encoding, and invalid bytes raise `ProtocolError`."""

from __future__ import annotations

import contextlib
import random

import pytest

from txraft._proto import raft_pb2
from txraft.core.log import ENTRY_OVERHEAD_BYTES, RUN_OVERHEAD_BYTES, EntryKind, EntryRun, Log, LogSlice
from txraft.core.messages import (
    AppendEntries,
    AppendEntriesResponse,
    HardState,
    PreVote,
    PreVoteResponse,
    Propose,
    Proposed,
    ProposeOutcome,
    ReadIndex,
    ReadIndexResponse,
    Refusal,
    RefusalReason,
    RequestVote,
    RequestVoteResponse,
)
from txraft.errors import ProtocolError
from txraft.formats import codec
from txraft.interfaces import Identity

RUN_A = EntryRun(5, 2, EntryKind.COMMAND, 900, [b"a", b"", b"\x00\xff" * 9], 70)
RUN_B = EntryRun(8, 3, EntryKind.NOOP, 901, [b""], 70)

MESSAGES = [
    PreVote(term=4, round=2, last_log_index=7, last_log_term=3),
    PreVoteResponse(term=4, round=2, granted=True),
    PreVoteResponse(term=0, round=2, granted=False),
    PreVoteResponse(term=4, round=2, granted=False, refusal=Refusal(RefusalReason.LOG, "", 9, 3)),
    RequestVoteResponse(term=4, granted=False, refusal=Refusal(RefusalReason.VOTED, "10.0.0.1:29922")),
    RequestVote(term=4, last_log_index=2**64 - 1, last_log_term=3),
    RequestVoteResponse(term=4, granted=False),
    AppendEntries(3, 4, 2, 4, 17, LogSlice(5, [RUN_A, RUN_B])),
    AppendEntries(3, 4, 2, 4, 17, LogSlice(5)),
    AppendEntries(3, 4, 2, 4, 17, LogSlice(5), ("a:1", "b:1"), elapsed_ms=9),
    AppendEntriesResponse(3, 17, 8),
    AppendEntriesResponse(3, 17, 0, True, 12, 11, 2),
    Propose(3, 2**64 - 1, 1, [(EntryKind.COMMAND, [b"a", b""]), (EntryKind.SESSION, [b"b"])]),
    Propose(3, 7, 2, []),
    Proposed(3, 7, 1, first_index=9),
    Proposed(3, 7, 1, ProposeOutcome.OVERLOADED, bound="max_uncommitted_bytes", limit=600),
    ReadIndex(3, 7, 4),
    ReadIndexResponse(3, 7, 4, 9),
]


@pytest.mark.parametrize("message", MESSAGES, ids=repr)
@pytest.mark.parametrize("buffer", [bytes, memoryview])
def test_every_message_survives_encoding(message, buffer):
    assert codec.decode_message(buffer(codec.encode_message(message))) == message


@pytest.mark.parametrize("message", MESSAGES, ids=repr)
def test_a_message_that_lacks_a_field_decodes_or_is_a_protocol_error(message):
    """N14."""
    whole = raft_pb2.Envelope.FromString(codec.encode_message(message))
    for field, _ in getattr(whole, whole.WhichOneof("message")).ListFields():
        part = raft_pb2.Envelope.FromString(whole.SerializeToString())
        getattr(part, part.WhichOneof("message")).ClearField(field.name)
        try:
            decoded = codec.decode_message(part.SerializeToString())
        except ProtocolError:
            continue
        assert type(decoded) is type(message) and decoded != message


def envelope(**fields):
    return raft_pb2.Envelope(**fields).SerializeToString()


def run_bytes(first_index=5, term=2, kind=0, time_ms=9, data=(b"x",)):
    return raft_pb2.EntryRun(
        first_index=first_index, term=term, kind=kind, time_ms=time_ms, data=data
    ).SerializeToString()


def test_a_refusal_with_a_reason_of_a_later_version_counts():
    """A newer voter may have a reason that this version doesn't know."""
    for parsed in (
        {"pre_vote_response": raft_pb2.PreVoteResponse(term=2, refusal=raft_pb2.Refusal(reason=99))},
        {"request_vote_response": raft_pb2.RequestVoteResponse(term=2, refusal=raft_pb2.Refusal(reason=99))},
    ):
        message = codec.decode_message(envelope(**parsed))
        assert (message.granted, message.refusal) == (False, Refusal(RefusalReason.UNKNOWN))


def append(*runs, term=2, prev_log_index=4, prev_log_term=2):
    return envelope(
        append_entries=raft_pb2.AppendEntries(
            term=term, prev_log_index=prev_log_index, prev_log_term=prev_log_term, runs=runs
        )
    )


def test_a_valid_append_is_accepted():
    """Each invalid append below differs from this one in one field."""
    assert len(codec.decode_message(append(run_bytes())).entries) == 1


REFUSED_MESSAGES = {
    "empty body": b"",
    "not parseable": b"\xff\xff\xff",
    "no message": envelope(group=0) + b"\x08\x00",
    "unknown message": b"\x7a\x02\x08\x01",
    "other group": envelope(group=1, pre_vote=raft_pb2.PreVote(term=1)),
    "term that no cluster can reach": envelope(request_vote=raft_pb2.RequestVote(term=2**64 - 1)),
    "term 0": envelope(request_vote=raft_pb2.RequestVote(term=0, last_log_index=1)),
    "term 0 append": append(term=0, prev_log_index=0, prev_log_term=0),
    "term 0 pre-vote granted": envelope(pre_vote_response=raft_pb2.PreVoteResponse(granted=True)),
    "forwarded entry that is no command": envelope(
        propose=raft_pb2.Propose(term=1, id=1, runs=[raft_pb2.CommandRun(kind=raft_pb2.CONFIGURATION, data=[b"x"])])
    ),
    "forwarded run without commands": envelope(propose=raft_pb2.Propose(term=1, id=1, runs=[raft_pb2.CommandRun()])),
    "appended at index 0": envelope(proposed=raft_pb2.Proposed(term=1, id=1)),
    "gap behind the previous entry": append(run_bytes(first_index=6)),
    "overlap with the previous entry": append(run_bytes(first_index=4)),
    "gap between runs": append(run_bytes(), run_bytes(first_index=7)),
    "term goes back": append(run_bytes(), run_bytes(first_index=6, term=1)),
    "time goes back": append(run_bytes(), run_bytes(first_index=6, time_ms=8)),
    "term before the previous entry's": append(run_bytes(term=1)),
    "entry of a later term than the message": append(run_bytes(term=3)),
    "previous entry of a later term than the message": append(prev_log_term=3),
    "run without entries": append(run_bytes(data=())),
    "run of unknown kind": append(run_bytes(kind=99)),
    "run of term 0": append(run_bytes(term=0), prev_log_term=0),
    "run is garbage": append(b"\xff"),
    "run is empty": append(b""),
}


@pytest.mark.parametrize("payload", REFUSED_MESSAGES.values(), ids=list(REFUSED_MESSAGES))
def test_an_invalid_message_is_a_protocol_error(payload):
    """R11, N13."""
    with pytest.raises(ProtocolError):
        codec.decode_message(payload)


def test_more_runs_than_a_leader_sends_are_refused_before_they_are_decoded():
    """N02: a million runs would take seconds."""
    with pytest.raises(ProtocolError, match="with 11 runs"):
        codec.decode_message(append(*[b"\xff"] * 11), max_bytes=10 * RUN_OVERHEAD_BYTES - 1)


def test_more_entries_than_a_leader_sends_are_refused_in_one_run_and_in_several():
    """N02."""
    ten = run_bytes(data=[b""] * 10)
    assert len(codec.decode_message(append(ten), max_bytes=10 * ENTRY_OVERHEAD_BYTES).entries) == 10
    with pytest.raises(ProtocolError, match="10 entries in one run"):
        codec.decode_message(append(ten), max_bytes=10 * ENTRY_OVERHEAD_BYTES - 1)
    more = run_bytes(first_index=15, data=[b""] * 10)
    with pytest.raises(ProtocolError, match="10 entries in one run"):
        codec.decode_message(append(ten, more), max_bytes=RUN_OVERHEAD_BYTES + 19 * ENTRY_OVERHEAD_BYTES)


def test_whatever_a_leader_puts_into_a_message_is_accepted():
    """Any log, with the limit that the leader has used."""
    rng = random.Random(2)
    for _ in range(300):
        log = Log()
        for term in range(1, rng.randrange(2, 9)):
            log.append(term, EntryKind.COMMAND, 0, [bytes(rng.randrange(40)) for _ in range(rng.randrange(1, 200))])
        max_bytes = rng.randrange(1, 6000)
        entries = log.slice(rng.randrange(1, log.last_index + 1), max_bytes)
        prev_log_index = entries.first_index - 1
        message = AppendEntries(9, prev_log_index, log.term(prev_log_index), 0, 0, entries)
        # An entry that is too long for `max_append_bytes` travels alone.
        limit = max(max_bytes, ENTRY_OVERHEAD_BYTES)
        assert codec.decode_message(codec.encode_message(message), limit) == message


@pytest.mark.parametrize(
    "payload", [b"", run_bytes(first_index=0), run_bytes(term=0), run_bytes(data=()), run_bytes(kind=7), b"\x01"]
)
def test_an_invalid_run_is_a_protocol_error(payload):
    with pytest.raises(ProtocolError):
        codec.decode_run(payload)


def test_a_damaged_message_decodes_or_is_a_protocol_error():
    rng = random.Random(1)
    for _ in range(3000):
        data = bytearray(codec.encode_message(rng.choice(MESSAGES)))
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        del data[rng.randrange(len(data) + 1) :]
        for decode in (codec.decode_message, codec.decode_hello, codec.decode_run, codec.decode_record):
            with contextlib.suppress(ProtocolError):
                decode(memoryview(data))


def test_a_run_is_encoded_once_for_all_messages_and_the_disk(monkeypatch):
    serialised = []
    serialize = codec._serialize_run
    monkeypatch.setattr(codec, "_serialize_run", lambda run: serialised.append(run) or serialize(run))
    run = EntryRun(1, 1, EntryKind.COMMAND, 0, [b"x"])
    for round_number in range(3):
        codec.encode_message(AppendEntries(1, 0, 0, 0, round_number, LogSlice(1, [run])))
    codec.encode_record([run])
    assert serialised == [run]


def test_a_received_run_keeps_its_bytes():
    """So the fields of a later version reach this server's disk."""
    data = run_bytes() + b"\x7a\x01z"
    run = codec.decode_message(append(data)).entries.runs[0]
    assert run.encoded == data
    assert codec.decode_record(codec.encode_record([run]))[0][0].encoded == data


def test_a_split_run_is_encoded_again():
    codec.encode_run(RUN_A)
    assert codec.decode_run(codec.encode_run(RUN_A.starting_at(6))) == RUN_A.starting_at(6)


def test_a_hello_survives_encoding():
    hello = codec.Hello(codec.PROTOCOL_VERSION, "c", "s1", "s2", 2**64 - 1, "h:1", "h:2", "no")
    assert codec.decode_hello(codec.encode_hello(hello)) == hello
    with pytest.raises(ProtocolError):
        codec.decode_hello(b"")


def test_a_log_record_survives_encoding():
    assert codec.decode_record(codec.encode_record([RUN_A, RUN_B], 7)) == ([RUN_A, RUN_B], 7)


@pytest.mark.parametrize("payload", [b"", b"\xff", b"\x0a\x01\x00"])
def test_an_invalid_log_record_is_a_protocol_error(payload):
    with pytest.raises(ProtocolError):
        codec.decode_record(payload)


@pytest.mark.parametrize("voted_for", [None, "s2"])
@pytest.mark.parametrize("cluster_id", ["", "c"])
def test_the_state_file_survives_encoding(voted_for, cluster_id):
    state = (Identity(cluster_id, "s1", 77), HardState(3, voted_for))
    assert codec.decode_state(codec.encode_state(*state)) == state


@pytest.mark.parametrize("length", [1, 127, 128, 16_383, 16_384, (1 << 21) - 1, 1 << 21])
@pytest.mark.parametrize("number", [0, 1 << 40])
def test_long_values_get_the_same_bytes_as_from_protobuf(monkeypatch, length, number):
    def encodings(long_bytes):
        monkeypatch.setattr(codec, "_LONG_BYTES", long_bytes)
        runs = [
            EntryRun(1, 1, EntryKind.COMMAND, number, [b"x" * length, b"", b"y"], number),
            EntryRun(4, 2, EntryKind.SESSION, number, [b"z"], number),
        ]
        voters = ("a", "b") if number else ()
        message = AppendEntries(2, 0, 0, number, number, LogSlice(1, runs), voters, number, number, number)
        return codec.encode_message(message), codec.encode_record(runs, number)

    assert encodings(0) == encodings(1 << 30)
