"""What messages and records cost in Python calls and in memory, which doesn't depend on the speed of the computer."""

from __future__ import annotations

import os
import sys
import tracemalloc
from collections.abc import Callable

from twisted.internet.task import Clock

from tests.support.memory_links import Network, Server
from txraft.core.log import EntryKind, EntryRun, LogSlice
from txraft.core.messages import AppendEntries, AppendEntriesResponse
from txraft.formats import codec
from txraft.formats.framing import Splitter, frame
from txraft.storage.files import FileSystem
from txraft.storage.snapshots import SnapshotStore
from txraft.storage.store import LogStore
from txraft.storage.writer import InlineWriter

LARGE = 1 << 20


def calls_of(work: Callable[[], object]) -> int:
    """Return how many Python functions of txraft `work` calls."""
    calls = []

    def note(frame, event, _):
        if event == "call" and frame.f_globals.get("__name__", "").startswith("txraft."):
            calls.append(frame.f_code.co_qualname)

    before = sys.getprofile()
    sys.setprofile(note)
    try:
        work()
    finally:
        sys.setprofile(before)
    return len(calls)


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


def test_the_calls_for_a_message_and_its_answer():
    network = Network()
    one, two = Server(network, "s1", "s2"), Server(network, "s2", "s1")
    network.run()
    for sender, receiver, message, budget in (
        (one, "s2", lambda: append(b"x"), (12, 20)),
        (two, "s1", lambda: AppendEntriesResponse(1, 1, 1), (10, 12)),
    ):
        # The first one starts timers.
        sender.send(receiver, message())
        network.run()
        second = message()
        sending = calls_of(lambda: sender.send(receiver, second))  # noqa: B023
        assert sending <= budget[0]
        assert calls_of(network.run) <= budget[1]


def test_the_calls_for_a_write(tmp_path):
    store = open_store(tmp_path)
    store.write(None, [entry(1, b"x")])
    store.find_room()
    runs = [entry(2, b"x")]
    assert calls_of(lambda: store.write(None, runs)) <= 27
    store.close()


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
