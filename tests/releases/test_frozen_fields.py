"""
A real server sends the fields that release 0.14 still reads, although this release ignores them.

Without such a field, 0.14 treats its peer as an older release. `test_frozen_frames.py` covers `marks_private`,
`is_on_probation` and `overridden_index`.
"""

from __future__ import annotations

import json
import socket

import pytest

from tests.support import joining
from tests.support.deployed import deploy
from tests.support.processes import DEADLINE_S, connected, wait_until
from txraft.formats import codec
from txraft.formats.framing import Splitter
from txraft.typed.calls import wire

pytestmark = [pytest.mark.process, pytest.mark.gate]


def first_message(connection, reader):
    while not (messages := reader.feed(data := connection.recv(4096))):
        assert data, "the server has closed the connection"
    return messages[0]


def test_the_handshake_and_the_join_request_state_each_old_capability(tmp_path, stack):
    servers, hellos = joining.Servers(tmp_path, stack), {}
    listener = stack.enter_context(socket.create_server(("127.0.0.1", int(servers.ids[1].partition(":")[2]))))
    listener.settimeout(DEADLINE_S)
    servers.start(0, f"servers={servers.ids[0]},{servers.ids[1]}")
    servers.start(2, f"servers={servers.ids[1]}", "auto_join=yes")

    def has_both():
        with listener.accept()[0] as connection:
            connection.settimeout(DEADLINE_S)
            hello = codec.decode_hello(first_message(connection, Splitter(4096)))
        hellos[bool(hello.join)] = hello
        return len(hellos) == 2

    wait_until(has_both, "a handshake and a join request")
    assert hellos[False].confirms and hellos[False].takes_requests and hellos[False].knows_users
    assert json.loads(hellos[True].join)["knows_moves"] is True


def test_clients_and_raftctl_get_each_old_field(tmp_path, stack):
    [server] = deploy(tmp_path, stack, 1)
    with connected(server.client_port) as connection:
        connection.sendall(wire.encode(wire.Hello(1)))
        assert first_message(connection, wire.Reader(wire.Reply, 1 << 20)).answers_stale is True
    assert json.loads(server.get("/v1/progress")[1])["hand_over_to"] is None
