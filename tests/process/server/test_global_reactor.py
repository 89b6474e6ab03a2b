"""A server under asyncio leaves the choice of Twisted's global reactor to its program."""

import shutil
import sys

import pytest

from tests.support.processes import free_ports, run
from txraft.admin.cli.certs import write_certificates
from txraft.admin.manhole.passwords import write_password

pytestmark = pytest.mark.process

PROGRAM = """
import asyncio, socket, ssl, subprocess, sys, http.client, txraft
from twisted.internet import asyncioreactor
from tests.support.client_bank import Bank
from txraft.client import connect

def use_each_port(client_port, http_server_port, api_port, metrics_port, manhole_port, manhole_ssh_port, rpc_port):
    connect(Bank, f"127.0.0.1:{client_port}", tls_dir="certs/olga").deposit("ann", 1)
    tls = ssl.create_default_context(cafile="certs/ca.pem")
    tls.load_cert_chain("certs/olga/client.pem", "certs/olga/client.key")
    for connection in (
        http.client.HTTPSConnection("127.0.0.1", http_server_port, context=tls),
        http.client.HTTPSConnection("127.0.0.1", api_port, context=tls),
        http.client.HTTPConnection("127.0.0.1", metrics_port),
    ):
        connection.request("GET", "/metrics")
        assert connection.getresponse().read()
    with socket.create_connection(("127.0.0.1", manhole_port)) as telnet:
        assert telnet.recv(1)
    ssh = "ssh -F none -i key -o IdentityAgent=none -o StrictHostKeyChecking=no -o UserKnownHostsFile=known"
    subprocess.run([*ssh.split(), f"-p{manhole_ssh_port}", "olga@127.0.0.1", "members"], input=b"", check=True)

async def main(ports, tls_dir):
    files = dict(tls_dir=tls_dir, manhole_password_file="passwords", manhole_authorized_keys="key.pub")
    async with txraft.serve(Bank, **ports, **files) as server:
        await asyncio.to_thread(use_each_port, **ports)
        asyncioreactor.install()
        assert await server.call(Bank.deposit, "ann", 1) == 2
    from twisted.conch.ssh.userauth import SSHUserAuthServer
    from twisted.internet import reactor
    assert [SSHUserAuthServer.clock.callLater(9, print)] == reactor.getDelayedCalls()

asyncio.run(main(%r, %r))
"""


@pytest.mark.full
@pytest.mark.skipif(shutil.which("ssh") is None, reason="ssh is not installed")
def test_a_program_installs_its_reactor_after_each_port_was_used(tmp_path):
    names = ["rpc", "client", "http_server", "api", "metrics", "manhole", "manhole_ssh"]
    ports = {f"{name}_port": port for name, port in zip(names, free_ports(len(names)), strict=True)}
    server_id = f"127.0.0.1:{ports['rpc_port']}"
    write_certificates(str(tmp_path / "certs"), [server_id], [], operators=["olga"])
    write_password(str(tmp_path / "passwords"), "olga", b"correct horse battery")
    run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "key"], tmp_path)
    (tmp_path / "key.pub").chmod(0o600)
    done = run([sys.executable, "-c", PROGRAM % (ports, f"certs/{server_id}")], tmp_path)
    assert done.returncode == 0, done.stderr
