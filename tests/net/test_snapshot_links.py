"""Sending snapshots between servers, on connections in memory."""

from __future__ import annotations

from typing import Any

import pytest
from twisted.internet.defer import Deferred, succeed

from tests.support.memory_links import Caller, Network, Server, hello_frame, log_lines, pair, vote
from tests.support.snapshot_cases import DIRECTORY, encoded, meta
from tests.support.snapshot_cases import Server as Disk
from txraft.core.membership import Contact
from txraft.errors import ProtocolError, StorageError, TransferFailed
from txraft.formats.codec import (
    ConnectionRole,
    SnapshotData,
    SnapshotPosition,
    decode_snapshot_frame,
    encode_snapshot_frame,
)
from txraft.formats.framing import Splitter, frame
from txraft.net.snapshot_links import CHUNK_BYTES, MAX_PENDING_BYTES, STALL_S, WINDOW_BYTES
from txraft.storage.snapshot_store import SnapshotStore
from txraft.testing.world.writer import FakeWriter

CHUNKS = [bytes([number % 251]) * 100_000 for number in range(30)]


class Reader:
    """A file in memory. `reads` has the offsets that were read."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.reads: list[int] = []

    def read(self, offset: int, length: int) -> Deferred[bytes]:
        self.reads.append(offset)
        return succeed(self.data[offset : offset + length])


class SlowDisk(Disk):
    """A disk that takes 10 ms for each job."""

    def start(self) -> Any:
        self.writer = FakeWriter(self.clock, lambda: 0.01)
        self.store = SnapshotStore(self.disk, DIRECTORY, self.keep, True, self.writer)
        return self.store.recover()


class Receiver:
    """Receives snapshots on a simulated disk."""

    def __init__(self, network: Network, server: Server) -> None:
        self.disk = SlowDisk()
        self.network = network
        self.offers: list[str] = []
        server.accept = self.accept

    def accept(self, sender: str, offer: Any) -> Deferred[Any]:
        self.offers.append(sender)
        return self.disk.store.receive(offer)

    def work(self, jobs: int = 1000) -> None:
        """Let the disk finish `jobs` jobs, and carry all messages."""
        while jobs and self.disk.clock.getDelayedCalls():
            self.disk.clock.advance(0.01)
            self.network.run()
            jobs -= 1


class Setting:
    """s1 sends a snapshot to s2."""

    def __init__(self, bandwidth: int = 0) -> None:
        self.network = Network()
        self.one, self.two = pair(self.network)
        self.one.transport.snapshot_bandwidth = bandwidth
        self.receiver = Receiver(self.network, self.two)
        data, self.snapshot = encoded(chunks=CHUNKS)
        self.reader = Reader(data)
        self.outcome: list[Any] = []

    def send(self) -> Any:
        transfer = self.one.transport.send_snapshot("s2", self.snapshot, self.reader)
        transfer.done.addBoth(self.outcome.append)
        self.network.run()
        return transfer

    def finish(self) -> None:
        for _ in range(1000):
            if self.outcome:
                break
            self.receiver.work()
            self.network.advance(0.05)


def test_a_snapshot_arrives_and_is_verified() -> None:
    setting = Setting()
    transfer = setting.send()
    setting.finish()
    assert setting.outcome == [None]
    assert transfer.offset == setting.snapshot.size
    assert setting.receiver.offers == ["s1"]
    assert setting.receiver.disk.chunks(setting.snapshot) == CHUNKS
    assert setting.receiver.disk.store.kept() == (setting.snapshot,)


def test_a_closed_connection_is_logged_unless_the_snapshot_is_complete() -> None:
    setting = Setting()
    with log_lines() as lines:
        setting.send().cancel()
        setting.network.advance(2)
    assert [line for line in lines if "link snapshot from" in line] != []
    setting = Setting()
    with log_lines() as lines:
        setting.send()
        setting.finish()
        setting.network.advance(2)
    assert setting.outcome == [None]
    assert [line for line in lines if "link snapshot from" in line] == []


def test_messages_do_not_wait_for_a_snapshot() -> None:
    """S12."""
    setting = Setting()
    setting.send()
    setting.one.send("s2", vote(7))
    setting.network.run()
    assert setting.two.terms() == [7]
    assert not setting.outcome


def test_the_sender_is_at_most_a_window_ahead_of_the_receivers_disk() -> None:
    setting = Setting()
    transfer = setting.send()
    setting.receiver.work(jobs=2)
    assert len(setting.reader.reads) == WINDOW_BYTES // CHUNK_BYTES
    assert transfer.offset == 0
    setting.network.advance(10)
    assert len(setting.reader.reads) == WINDOW_BYTES // CHUNK_BYTES


def test_a_transfer_continues_after_a_lost_connection() -> None:
    """S06."""
    setting = Setting()
    transfer = setting.send()
    setting.receiver.work(jobs=12)
    assert 0 < transfer.offset < setting.snapshot.size
    reached = transfer.offset
    setting.network.link("s1", "s2").cut()
    setting.reader.reads.clear()
    setting.finish()
    assert setting.outcome == [None]
    assert min(setting.reader.reads) >= reached
    assert setting.receiver.offers == ["s1", "s1"]


def test_a_transfer_continues_after_the_receiver_restarts() -> None:
    """S06, S14."""
    setting = Setting()
    setting.send()
    setting.receiver.work(jobs=12)
    setting.receiver.disk.crash("all")
    setting.receiver.disk.start()
    setting.network.link("s1", "s2").cut()
    setting.reader.reads.clear()
    setting.finish()
    assert setting.outcome == [None]
    assert min(setting.reader.reads) > 0


def test_a_transfer_respects_the_bandwidth() -> None:
    setting = Setting(bandwidth=1_000_000)
    began = setting.network.clock.seconds()
    setting.send()
    setting.finish()
    seconds = setting.network.clock.seconds() - began
    assert setting.outcome == [None]
    assert 2.5 < seconds < 4.0


def test_a_snapshot_that_was_damaged_on_the_way_is_deleted() -> None:
    """S11: it can be sent again afterwards."""
    setting = Setting()
    damaged = bytearray(setting.reader.data)
    damaged[1_000_000] ^= 1
    setting.reader.data, intact = bytes(damaged), setting.reader.data
    setting.send()
    setting.finish()
    assert isinstance(setting.outcome[0].value, TransferFailed)
    assert setting.receiver.disk.store.kept() == ()
    setting.reader.data, setting.outcome = intact, []
    setting.send()
    setting.finish()
    assert setting.outcome == [None]


def test_a_refusal_of_the_receiver_reaches_the_sender() -> None:
    setting = Setting()

    def refuse(sender: str, offer: Any) -> Deferred[Any]:
        raise ProtocolError(f"{sender} does not lead this server")

    setting.two.accept = refuse
    setting.send()
    assert "s1 does not lead this server" in str(setting.outcome[0].value)


def test_a_failed_disk_at_the_receiver_ends_the_transfer() -> None:
    setting = Setting()
    setting.send()
    setting.receiver.disk.disk.fail("pwrite")
    setting.finish()
    assert isinstance(setting.outcome[0].value, TransferFailed)
    told = str(setting.outcome[0].value)
    assert "can't be stored there" in told and DIRECTORY not in told


def test_a_failed_disk_at_the_sender_ends_the_transfer() -> None:
    setting = Setting()

    def cannot(offset: int, length: int) -> Deferred[bytes]:
        raised: Deferred[bytes] = Deferred()
        raised.errback(StorageError("no such sector"))
        return raised

    setting.reader.read = cannot  # type: ignore[method-assign]
    setting.send()
    setting.finish()
    assert "no such sector" in str(setting.outcome[0].value)


def test_a_transfer_without_progress_fails() -> None:
    """S10."""
    setting = Setting()
    setting.network.silent.add("s2")
    setting.send()
    setting.network.advance(STALL_S + 1, step=0.5)
    assert "no progress" in str(setting.outcome[0].value)


def test_a_snapshot_is_sent_to_the_address_in_the_log() -> None:
    setting = Setting()
    setting.network.listening["elsewhere:1"] = setting.network.listening["s2"]
    setting.one.transport.set_peers([Contact("s1", "", 1), Contact("s2", "elsewhere:1")])
    setting.network.advance(2)
    setting.network.attempts.clear()
    setting.send()
    setting.finish()
    assert (setting.outcome, setting.network.attempts) == ([None], ["elsewhere:1"])


def test_a_cancelled_transfer_never_fires() -> None:
    setting = Setting()
    transfer = setting.send()
    transfer.cancel()
    setting.finish()
    assert setting.outcome == []
    assert setting.one.transport._transfers == {}
    assert not setting.network.clock.getDelayedCalls()


def test_stopping_the_transport_ends_its_transfers() -> None:
    setting = Setting()
    setting.send()
    stopped: list[Any] = []
    setting.one.transport.stop().addCallback(stopped.append)
    setting.network.advance(2)
    assert stopped == [None] and setting.outcome == []


def test_a_connection_of_unknown_role_is_refused() -> None:
    setting = Setting()
    caller = Caller(setting.network, "s2")
    caller.say(hello_frame("s1", "s2", role=7))
    setting.network.run()
    assert b"unknown connection role 7" in caller.heard


@pytest.mark.parametrize("said", [SnapshotPosition(1), SnapshotData(0, b"x")])
def test_an_unexpected_frame_closes_the_connection(said: Any) -> None:
    """The sender sends a position, or data without an offer."""
    setting = Setting()
    caller = Caller(setting.network, "s2")
    caller.say(hello_frame("s1", "s2", role=int(ConnectionRole.SNAPSHOT)))
    caller.say(frame(encode_snapshot_frame(said)))
    setting.network.advance(2)
    assert caller.lost


def test_data_at_a_wrong_offset_is_refused() -> None:
    """S06: so the data of two transfers never mixes."""
    setting = Setting()
    caller = Caller(setting.network, "s2")
    caller.say(hello_frame("s1", "s2", role=int(ConnectionRole.SNAPSHOT)))
    caller.say(frame(encode_snapshot_frame(setting.snapshot)))
    setting.receiver.work()
    caller.say(frame(encode_snapshot_frame(SnapshotData(5, b"x"))))
    setting.network.advance(2)
    frames = [decode_snapshot_frame(payload) for payload in Splitter(1 << 20).feed(caller.heard)[1:]]
    assert frames[0] == SnapshotPosition(0)
    assert "got bytes 5 to 6" in frames[1].refusal  # type: ignore[union-attr]
    assert caller.lost


@pytest.mark.parametrize("piece_bytes", [1, CHUNK_BYTES])
def test_a_sender_too_far_ahead_of_the_disk_is_disconnected(piece_bytes: int) -> None:
    """N02: pieces that wait for the disk take memory, tiny ones, too."""
    setting = Setting()
    caller = Caller(setting.network, "s2")
    caller.say(hello_frame("s1", "s2", role=int(ConnectionRole.SNAPSHOT)))
    caller.say(frame(encode_snapshot_frame(setting.snapshot)))
    setting.receiver.work()
    sent = 0
    with log_lines() as lines:
        while not caller.lost and sent < setting.snapshot.size:
            caller.say(frame(encode_snapshot_frame(SnapshotData(sent, bytes(piece_bytes)))))
            sent += piece_bytes
    assert sent <= MAX_PENDING_BYTES + piece_bytes
    assert "more than 1048576 bytes of a snapshot were sent but not yet acknowledged" in lines[0]


def test_snapshot_frames_survive_encoding() -> None:
    for said in (encoded()[1], SnapshotPosition(0), SnapshotData(3, b"abc")):
        assert decode_snapshot_frame(encode_snapshot_frame(said)) == said
    assert decode_snapshot_frame(encode_snapshot_frame(encoded(meta(9, 3))[1])).meta == meta(9, 3)  # type: ignore[union-attr]
    with pytest.raises(ProtocolError):
        decode_snapshot_frame(b"\x1a\x00")
