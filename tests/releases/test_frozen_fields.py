"""A real server sends the fields that older clients and the previous `raftctl` still read."""

from __future__ import annotations

import json

import pytest

from tests.support.deployed import deploy
from tests.support.processes import connected
from txraft.typed.calls import wire

pytestmark = [pytest.mark.process, pytest.mark.gate]


def first_message(connection, reader):
    while not (messages := reader.feed(data := connection.recv(4096))):
        assert data, "the server has closed the connection"
    return messages[0]


def test_clients_and_raftctl_get_each_old_field(tmp_path, stack):
    [server] = deploy(tmp_path, stack, 1)
    with connected(server.client_port) as connection:
        connection.sendall(wire.encode(wire.Hello(1)))
        assert first_message(connection, wire.Reader(wire.Reply, 1 << 20)).answers_stale is True
    assert json.loads(server.get("/v1/progress")[1])["hand_over_to"] is None
