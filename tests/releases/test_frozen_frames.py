"""Servers and clients of release 0.2 are understood. data/0.2/frames.json is never made again."""

from __future__ import annotations

import json
import pathlib

import pytest

from tests.releases.frames import HELLOS, MESSAGES, REPLIES, REQUESTS, SNAPSHOT_FRAMES
from txraft._proto import raft_pb2
from txraft.client import wire
from txraft.core.log import LogSlice
from txraft.formats import codec
from txraft.formats.framing import Splitter, frame

FRAMES = json.loads((pathlib.Path(__file__).parent / "data/0.2/frames.json").read_text())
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


@pytest.mark.parametrize(("name", "value", "decode", "encode"), BETWEEN_SERVERS)
def test_a_frame_between_servers_is_read_and_written_as_before(name, value, decode, encode):
    frozen = bytes.fromhex(FRAMES[name])
    [payload] = Splitter(4096).feed(frozen)
    assert plain(decode(payload)) == plain(value)
    if name == "AppendEntries":
        # Release 0.2 has a checksum of the previous entry. It compares nothing if that is missing.
        envelope = raft_pb2.Envelope.FromString(payload)
        envelope.DiscardUnknownFields()
        frozen = frame(envelope.SerializeToString())
    assert frame(encode(value)) == frozen


@pytest.mark.parametrize(("kind", "values"), [(wire.Request, REQUESTS), (wire.Reply, REPLIES)], ids=["to", "from"])
def test_the_frames_of_the_port_for_typed_machines_are_read(kind, values):
    stream = b"".join(bytes.fromhex(FRAMES[name]) for name in values)
    assert wire.Reader(kind, 4096).feed(stream) == [*values.values()]


def test_joined_requests_and_replies_are_read():
    requests, replies = (bytes.fromhex(FRAMES[name]) for name in ("Requests", "Replies"))
    assert wire.Reader(wire.Request, 4096).feed(requests) == [REQUESTS["Command"], REQUESTS["Query"]]
    assert wire.Reader(wire.Reply, 4096).feed(replies) == [REPLIES["Result"], REPLIES["Refused"]]
