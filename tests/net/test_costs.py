"""What messages and records cost in memory, which doesn't depend on the speed of the computer."""

from __future__ import annotations

import os
import tracemalloc
from collections.abc import Callable

from twisted.internet.task import Clock

from txraft.core.log import EntryKind, EntryRun, LogSlice
from txraft.core.messages import AppendEntries
from txraft.formats import codec
from txraft.formats.framing import Splitter, frame
from txraft.storage.files import FileSystem
from txraft.storage.snapshots import SnapshotStore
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
