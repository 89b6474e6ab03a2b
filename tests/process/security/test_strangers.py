"""What strangers on the peer port can do to a cluster of real servers, without TLS."""

from __future__ import annotations

import contextlib
import pathlib

import pytest

from tests.support.forger import Forger, hello
from tests.support.processes import wait_until
from tests.support.real_servers import Server, Writer, assert_all_is_there, leader_of, start_all, three_servers
from txraft._proto import raft_pb2
from txraft.core.cluster_id import has_epoch
from txraft.core.log import LogSlice
from txraft.core.messages import AppendEntries, AppendEntriesResponse, HardState, Message, RequestVote
from txraft.formats.codec import encode_message
from txraft.formats.framing import frame
from txraft.interfaces import Identity
from txraft.storage.files import FileSystem, Syncs
from txraft.storage.state_file import StateFile

pytestmark = [pytest.mark.process, pytest.mark.full]


def state_of(server: Server) -> tuple[Identity, HardState]:
    """Return what is in a server's state file."""
    files = FileSystem()
    found = StateFile(files, Syncs(files, enabled=False), str(server.directory / "raft-data" / "raft.state")).look()
    return found or (Identity("", "", 0), HardState())


def identity_of(server: Server) -> Identity:
    """Return what only the members of the cluster know."""
    return state_of(server)[0]


def term_of(server: Server) -> int:
    return state_of(server)[1].term


def million_runs() -> bytes:
    """Return an AppendEntries of 13 MB that follows the rules, except that no leader would send it."""
    runs = [
        raft_pb2.EntryRun(first_index=index, term=1, time_ms=index, data=[b""]).SerializeToString()
        for index in range(1, 1_000_001)
    ]
    return raft_pb2.Envelope(append_entries=raft_pb2.AppendEntries(term=1, runs=runs)).SerializeToString()


@pytest.fixture
def servers(tmp_path: pathlib.Path, stack: contextlib.ExitStack) -> list[Server]:
    """Three servers with a leader."""
    servers = three_servers(tmp_path)
    start_all(servers, stack)
    wait_until(lambda: all(has_epoch(identity_of(server).cluster_id) for server in servers), "all know the cluster")
    return servers


def test_a_stranger_learns_nothing_and_cannot_say_anything(servers: list[Server]) -> None:
    """T14."""
    identity = identity_of(servers[0])
    secrets = [identity.cluster_id, *(str(server.rpc_port) for server in servers), str(servers[0].directory)]
    for cluster_id in ("", "txraft", "txraft.0.00000000", "other"):
        with Forger(servers[0].rpc_port, hello("10.9.9.9:1", "10.9.9.9:2", cluster_id)) as forger:
            assert forger.answer is not None
            assert forger.answer.refusal
            assert not [secret for secret in secrets if secret in str(forger.answer)], forger.answer
            assert forger.receive() == []


def test_a_cluster_survives_forged_messages(servers: list[Server], stack: contextlib.ExitStack) -> None:
    """N02: with the cluster's id, a stranger can disturb the cluster, but not end it."""
    writer = Writer(servers)
    writer.has_gone_on()
    bomb = million_runs()
    forged: list[Message] = [AppendEntriesResponse(2**61, 0, 0), RequestVote(2**61, 2**61, 1, told_by_leader=True)]
    for number, server in enumerate(servers):
        identity = identity_of(server)
        for message in (encode_message(RequestVote(2**64 - 1, 0, 0)), bomb):
            with Forger(server.rpc_port, hello("10.9.9.9:1", identity.server_id, identity.cluster_id)) as forger:
                assert forger.answer is not None
                assert not forger.answer.refusal
                forger.send(message)
                while forger.receive():
                    pass
        # The terms of the servers are now far apart.
        with Forger(server.rpc_port, hello("10.9.9.9:1", identity.server_id, identity.cluster_id)) as forger:
            forger.write(b"".join(frame(encode_message(message)) for message in forged) * 1000 * (number + 1))
    # Each server hears that the stranger leads its term, and then the next one.
    for server in servers * 2:
        identity = identity_of(server)
        with Forger(server.rpc_port, hello("10.9.9.9:1", identity.server_id, identity.cluster_id)) as forger:
            forger.say(*(AppendEntries(term_of(server) + more, 0, 0, 0, 0, LogSlice(1)) for more in (0, 1)))
    writer.has_gone_on()
    leader = leader_of(servers)
    leader.kill()
    writer.has_gone_on()
    leader.start(stack)
    assert_all_is_there(servers, writer.stop())
