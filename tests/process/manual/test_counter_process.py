"""`examples/counter` under asyncio, with TLS, users, a watch and a metric, through the death of a server."""

from __future__ import annotations

import contextlib
import pathlib
import ssl
import subprocess
import sys
import urllib.request

import pytest

from tests.support import processes
from tests.support.processes import DEADLINE_S, ROOT, ask, connected, converse, free_ports, started, wait_until
from tests.support.real_servers import three_servers
from txraft.admin.cli import raftctl

pytestmark = pytest.mark.process

LOGIN = "login ann correct horse"


@pytest.mark.full
def test_the_counter_has_all_that_our_own_ports_have(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    servers = three_servers(tmp_path, "state_machine=counter", port_key="counter_port")
    ports, certs = free_ports(6), tmp_path / "certs"
    assert raftctl.main(["certs", "--dir", str(certs), *(f"127.0.0.1:{each.rpc_port}" for each in servers)]) == 0
    # Without a certificate: the password lets a client in.
    context = ssl.create_default_context(cafile=certs / "ca.pem")
    context.check_hostname = False
    with contextlib.ExitStack() as stack:
        for server, admin, metrics in zip(servers, ports[:3], ports[3:], strict=True):
            path = server.directory / "raft.conf"
            lines = f"http_server_port={admin}\nmetrics_port={metrics}\naccept_no_client_certificate=yes\n"
            lines += f"tls_dir={certs}/127.0.0.1:{server.rpc_port}"
            path.write_text(path.read_text().replace("http_server_port=off", lines))
            command = [sys.executable, "-m", "txraft_counter", "raft.conf"]
            server.process = stack.enter_context(started(command, server.directory, ROOT / "examples" / "counter"))
            monkeypatch.setitem(processes.ENCRYPTION, server.client_port, context)
        first, second, third = (server.client_port for server in servers)
        wait_until(lambda: all("\ntxraft_ready 1.0" in scrape(port) for port in ports[3:]), "the servers are ready")
        assert ask(first, "1") == ""
        subprocess.run(
            [*processes.RAFTCTL, "user", "add", "ann", "--config", "raft.conf"],
            cwd=servers[0].directory,
            env=processes.environment(ROOT / "examples" / "counter"),
            input=b"correct horse\n",
            timeout=DEADLINE_S,
            check=True,
        )
        wait_until(lambda: ask(first, "1").startswith("ERROR this cluster has users"), "the user is known")
        assert converse(first, [LOGIN, "20", "many"])[:2] == ["OK", "20"]
        assert "\ntxraft_plugin_wrong_lines_total 1.0\n" in scrape(ports[3])

        servers[0].kill()
        wait_until(lambda: converse(second, [LOGIN, "?"]) == ["OK", "20"], "the others have a leader")
        with connected(second) as watcher, watcher.makefile("rb") as replies:
            watcher.sendall(f"{LOGIN}\nwatch 20\n".encode())
            assert replies.readline() == b"OK\r\n"
            assert converse(third, [LOGIN, "22"]) == ["OK", "42"]
            assert replies.readline() == b"42\r\n"


def scrape(port: int) -> str:
    """Return the metrics; empty if the server doesn't answer yet."""
    with contextlib.suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=5) as answer:
        return answer.read().decode()
    return ""
