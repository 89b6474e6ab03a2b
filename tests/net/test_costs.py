"""What messages and records cost in memory and in calls. Neither depends on the speed of the computer."""

from __future__ import annotations

import os
import tracemalloc
from collections.abc import Callable

from twisted.internet.task import Clock

from tests.support import memory_links
from tests.support.counting_calls import assert_within, counted, is_in
from txraft.core.log import EntryKind, EntryRun, LogSlice
from txraft.core.messages import AppendEntries, AppendEntriesResponse, Message
from txraft.formats import codec
from txraft.formats.framing import Splitter, frame
from txraft.net import dialling
from txraft.storage.files import FileSystem
from txraft.storage.snapshot_store import SnapshotStore
from txraft.storage.store import LogStore
from txraft.storage.writer import InlineWriter

LARGE = 1 << 20


def copies_of(work: Callable[[], object]) -> tuple[int, int]:
    """Return how many copies of a large value `work` has at a time, and keeps. Those inside protobuf don't show."""
    tracemalloc.start()
    try:
        work()
        kept, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    return round(peak / LARGE), round(kept / LARGE)


def entry(index: int, command: bytes) -> EntryRun:
    return EntryRun(index, 1, EntryKind.COMMAND, 0, [command])


def append(command: bytes) -> AppendEntries:
    return AppendEntries(1, 0, 0, 0, 1, LogSlice(1, [entry(1, command)]))


def open_store(directory) -> LogStore:
    files, path = FileSystem(), lambda name: str(directory / name)
    snapshots = SnapshotStore(files, path("snapshots"), 2, True, InlineWriter())
    places = (str(directory), path("log"), path("state"))
    store = LogStore(*places, "s1", "", 4 * LARGE, True, files, InlineWriter(), lambda: 1, Clock().seconds, snapshots)
    store.open()
    return store


def test_the_copies_of_a_large_value_on_the_network():
    message = append(os.urandom(LARGE))
    sent = []
    # The run's encoding, the message and the frame.
    assert copies_of(lambda: sent.append(frame(codec.encode_message(message)))) == (3, 2)
    # The payload, the run's encoding and the command.
    received = []
    assert copies_of(lambda: received.extend(map(codec.decode_message, Splitter(2 * LARGE).feed(sent[0])))) == (3, 2)


def test_the_log_keeps_no_copy_of_a_large_value(tmp_path):
    store = open_store(tmp_path)
    store.write(None, [entry(1, b"x")])
    runs = [entry(2, os.urandom(LARGE))]
    # The run's encoding, the record's payload and the record.
    assert copies_of(lambda: store.write(None, runs)) == (3, 0)
    store.close()


def calls_of_a_message(message: Message) -> tuple[int, int]:
    """Return txraft's calls at the sender and at the receiver."""
    network = memory_links.Network()
    sender, _ = memory_links.Server(network, "s1", "s2"), memory_links.Server(network, "s2", "s1")
    network.run()
    # The first one starts timers.
    sender.send("s2", AppendEntriesResponse(1, 0, 0))
    network.run()
    with counted(lambda frame: is_in(frame, "txraft.")) as sending:
        sender.send("s2", message)
    with counted(lambda frame: is_in(frame, "txraft.")) as receiving:
        network.run()
    return sending[True], receiving[True]


def calls_of_a_write(directory) -> int:
    store = open_store(directory)
    store.write(None, [entry(1, b"x")])
    store.find_room()
    runs = [entry(2, b"x")]
    with counted(lambda frame: is_in(frame, "txraft.")) as calls:
        store.write(None, runs)
    store.close()
    return calls[True]


def test_a_message_and_a_write_stay_within_their_calls(tmp_path):
    found = [*calls_of_a_message(append(b"x")), *calls_of_a_message(AppendEntriesResponse(1, 1, 1))]
    found.append(calls_of_a_write(tmp_path))
    assert_within(found, [13, 20, 11, 12, 28])


def test_a_message_for_several_peers_is_encoded_once(monkeypatch):
    network = memory_links.Network()
    sender = memory_links.Server(network, "s1", "s2 s3")
    receivers = [memory_links.Server(network, name, "s1") for name in ("s2", "s3")]
    network.run()
    encoded, messages = [], [append(b"x"), append(b"y")]
    monkeypatch.setattr(dialling, "encode_message", lambda each: encoded.append(each) or codec.encode_message(each))
    for message in messages:
        sender.transport.send("s2", message)
        sender.transport.send("s3", message)
    sender.transport.flush()
    network.run()
    assert encoded == messages
    assert [receiver.received for receiver in receivers] == [[("s1", messages)]] * 2
