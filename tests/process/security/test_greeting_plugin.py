"""A plugin whose server speaks first, at a port that takes clients with and without TLS."""

from __future__ import annotations

import select
import shutil
import socket
import ssl

import pytest

from tests.support.developer import Developer
from tests.support.processes import DEADLINE_S, ROOT, TWISTD, free_ports, started, wait_until
from txraft.net.client_tls import own_files

pytestmark = pytest.mark.process


@pytest.mark.full
def test_dev_greets_a_silent_client_and_production_waits_for_its_handshake(tmp_path, stack):
    [port] = free_ports(1)
    shutil.copytree(ROOT / "examples/tickets/twisted", tmp_path / "twisted")
    dev = Developer(tmp_path, stack, "tickets")
    dev.start("--set", f"tickets_port={port}")
    with socket.create_connection(("127.0.0.1", port), DEADLINE_S) as plain:
        assert plain.recv(99).split()[-1] == b"1"
    assert dev.stop() == 0

    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    command = [*TWISTD, "-n", "--pidfile=", "raftcore", "-c", "raft-dev/n1/raft.conf", "--set", f"tickets_port={port}"]
    stack.enter_context(started(command, tmp_path))
    wait_until(is_listening, "the plugin's port")
    certificate, key, authority = own_files(str(next(tmp_path.glob("raft-dev/certs/127.0.0.1:*"))))
    context = ssl.create_default_context(cafile=authority)
    context.load_cert_chain(certificate, key)
    with socket.create_connection(("127.0.0.1", port), DEADLINE_S) as late:
        assert not select.select([late], [], [], 1.5)[0], "the server has sent plain text"
        with context.wrap_socket(late, server_hostname="127.0.0.1") as encrypted:
            assert encrypted.recv(99).split()[-1] == b"2"
