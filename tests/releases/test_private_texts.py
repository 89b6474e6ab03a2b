"""Real servers of this release and the previous one hide each other's user data from the token for monitoring."""

import contextlib
import itertools
import pathlib
import urllib.request

import pytest

from tests.support.migrating import bank, bank_v1
from tests.support.processes import DEADLINE_S, free_ports, started, terminate, wait_until
from tests.support.real_servers import three_servers
from tests.support.releases import PREVIOUS, check_out, server_command
from txraft.client import connect

pytestmark = pytest.mark.process

OLD = pathlib.Path(bank_v1.__file__).read_text()
NEW = pathlib.Path(bank.__file__).read_text().replace("from tests.support.migrating import", "import")
METHOD = "    def from_version_1(self, old: bank_v1.Bank) -> None:\n"
RAISING = NEW.replace(METHOD, METHOD + "        raise ValueError([*old.balances])\n")
OPERATOR, MONITOR = "o" * 20, "m" * 20
PATHS = "/v1/health", "/v1/status", "/v1/why", "/v1/history"

# This check makes one server report a failed migration with a text that only that server has.
CHECK = """
import pathlib
from txraft.frontend import Reason
from txraft.node import RaftNode

def check():
    for file in pathlib.Path().glob("secret"):
        if secret := file.read_text():
            sentence = f"The migration of A from version 1 to 2 failed on a:1: {secret}."
            yield Reason("migration_failed", sentence, private=secret)

def start(self, real=RaftNode.startService):
    self.checks.append(check)
    return real(self)

RaftNode.startService = start
"""


def get(port, path, token):
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", headers={"Authorization": f"Bearer {token}"})
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with contextlib.suppress(OSError), opener.open(request, timeout=DEADLINE_S) as answer:
        return answer.read().decode()
    return ""


@pytest.mark.full
def test_an_exception_stays_hidden_during_a_rolling_upgrade(tmp_path, tmp_path_factory):
    release = check_out(PREVIOUS, tmp_path_factory.mktemp("release"))
    for directory in (release, tmp_path):
        (directory / "sitecustomize.py").write_text(CHECK)
    settings = "state_machine=bank:Bank", "min_election_timeout=1000", "max_election_timeout=2000"
    tokens = "admin_token_file=operator", "monitor_token_file=monitor"
    servers, ports = three_servers(tmp_path, *settings, *tokens, port_key="client_port"), free_ports(3)
    for server, port in zip(servers, ports, strict=True):
        conf, server.paths = server.directory / "raft.conf", (tmp_path,)
        conf.write_text(conf.read_text().replace("http_server_port=off", f"http_server_port={port}"))
        for name, text in {"operator": OPERATOR, "monitor": MONITOR, "bank_v1.py": OLD}.items():
            (server.directory / name).write_text(text)
            (server.directory / name).chmod(0o600)

    def restart(servers, source, is_old):
        for server in servers:
            if server.process is not None:
                terminate(server.process)
            (server.directory / "bank.py").write_text(source)
            if is_old:
                server.process = stack.enter_context(started(server_command(release), server.directory))
            else:
                server.start(stack)

    def assert_hidden(secret, ports, paths=PATHS):
        for port, path in itertools.product(ports, paths):
            wait_until(lambda: secret in get(port, path, OPERATOR), f"{secret} in {path}")  # noqa: B023
            shown = get(port, path, MONITOR)
            assert "from version 1 to 2 failed" in shown and secret not in shown

    with contextlib.ExitStack() as stack:
        restart(servers, OLD, is_old=True)
        with connect(bank_v1.Bank, ",".join(f"127.0.0.1:{each.client_port}" for each in servers), 60) as client:
            client.deposit("cleopatra", 1)
        restart(servers, RAISING, is_old=True)
        assert_hidden("cleopatra", ports)
        restart(servers[:1], RAISING, is_old=False)
        for sender, secret in zip(servers[:2], ("caesar", "antony"), strict=True):
            (sender.directory / "secret").write_text(secret)
            assert_hidden(secret, ports, ["/v1/health", "/v1/status", "/v1/history"])
            (sender.directory / "secret").unlink()
        restart(servers[1:], RAISING, is_old=False)
        assert_hidden("cleopatra", ports)
