"""A cluster whose certificates `raftctl certs` has signed with an authority from another tool."""

from __future__ import annotations

import pytest

from tests.support.certificates import MIDDLE, NEW, ROOT, needs_openssl, shell
from tests.support.observed import make_servers
from tests.support.processes import DEADLINE_S, RAFTCTL, run, wait_until
from txraft.admin.cli import raftctl
from txraft.client import connect
from txraft.parts import Coordinator

pytestmark = [pytest.mark.process, needs_openssl]


@pytest.fixture
def certs(tmp_path):
    shell(tmp_path / "certs", f"{NEW} rsa:2048; {MIDDLE.format(ROOT)}; cat root.pem >> ca.pem")
    return tmp_path / "certs"


@pytest.mark.full
def test_a_cluster_serves_with_renewed_certificates_after_the_loss_of_a_server(tmp_path, stack, certs):
    servers = first, *others = make_servers(tmp_path, "state_machine=coordinator", port_key="client_port")
    sign = ["certs", "--dir", str(certs), *(each.id for each in servers), "--client", "app", "--operator", "olga"]
    addresses = ",".join(f"127.0.0.1:{each.client_port}" for each in servers)
    health = [*RAFTCTL, "health", "--server", f"127.0.0.1:{first.http_port}", "--tls-dir", str(certs / "olga")]

    def check():
        with connect(Coordinator, addresses, DEADLINE_S, str(certs / "app")) as coordinator:
            assert coordinator.locks.size() == 0

    assert raftctl.main(sign) == 0
    for server in servers:
        server.configure(f"tls_dir={certs / server.id}")
        server.start(stack)
    check()

    assert raftctl.main(sign) == 0
    wait_until(lambda: all("using the new" in each.output for each in others), "renewal")
    first.kill()
    check()
    first.start(stack)
    wait_until(lambda: run(health, tmp_path).stdout.startswith("Healthy"), "the restarted server to reconnect")
