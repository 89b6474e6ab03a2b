"""A server loads only what its configuration needs."""

import signal
import sys

import pytest

from tests.support.processes import ask, free_ports, run, started, wait_until

pytestmark = [pytest.mark.process, pytest.mark.cold]

RUN = "from twisted.scripts.twistd import run; run()"
TELLS_MODULES = f"""
import os, pathlib, signal, sys
def tell(*_):
    pathlib.Path("writing").write_text(" ".join(sys.modules))
    os.rename("writing", "modules")
signal.signal(signal.SIGUSR2, tell)
{RUN}
"""
NEEDLESS = """
lupa prometheus_client treq shtab twisted.conch twisted.web.client
txraft.admin.manhole txraft.client txraft.dev txraft.net.tls txraft.parts txraft.testing txraft.typed
"""


@pytest.fixture(autouse=True, scope="module")
def _cache_of_plugins(tmp_path_factory):
    """Twisted imports all plugins if their cache is missing or old."""
    run([sys.executable, "-c", RUN, "raftcore", "--list-state-machines"], tmp_path_factory.mktemp("cache"))


@pytest.mark.parametrize("has_admin", [True, False])
def test_a_plain_server_has_not_loaded_what_it_does_not_use(has_admin, tmp_path):
    rpc_port, kv_port, admin_port = free_ports(3)
    (tmp_path / "raft.conf").write_text(
        f"servers=127.0.0.1\nrpc_port={rpc_port}\nkv_port={kv_port}\n"
        f"http_server_port={admin_port if has_admin else 'off'}\n"
    )
    with started([sys.executable, "-c", TELLS_MODULES, "-n", "--pidfile=", "raftcore"], tmp_path) as server:
        wait_until(lambda: "OK" in ask(kv_port, "SET colour red"), "a write")
        server.send_signal(signal.SIGUSR2)
        wait_until((tmp_path / "modules").exists, "the list of modules")
    loaded = (tmp_path / "modules").read_text().split()
    assert "txraft.kv.server.protocol" in loaded
    needless = {*NEEDLESS.split(), *(() if has_admin else ("twisted.web", "txraft.admin.http"))}
    assert needless & {*loaded} == set()
