"""Three real servers behind HAProxy, with the manual's configuration, and a host that reaches only HAProxy."""

from __future__ import annotations

import contextlib
import pathlib
import shutil
import subprocess
import urllib.request

from tests.support import hosts
from tests.support.processes import TWISTD, environment, terminate, wait_until
from tests.support.readme import blocks
from tests.support.real_servers import Server, last_term_as_leader

SERVERS, BALANCER, CLIENT = (1, 2, 3), 4, 5
"""The numbers of the hosts."""
ADDRESS = hosts.Hosts.address(BALANCER)


def why_not_possible() -> str:
    """Return why `Balanced` can't run here; empty if it can."""
    return hosts.why_not_possible() if shutil.which("haproxy") else "haproxy is not installed"


def manual_configuration(name: str = "txraft") -> str:
    """Return the manual's section `listen NAME` for HAProxy, in the network of the test's hosts."""
    [text] = [block for block in blocks("haproxy", "balancers.md") if block.startswith(f"listen {name}\n")]
    return text.replace(" 10.0.0.", " 10.78.0.")


class Balanced:
    """
    The calling thread is on the client's host until `stack` ends. Its attempts to connect to a server get no answer.

    :param settings: more lines for each raft.conf.
    :ivar processes: the last process of each server, by the number of its host.
    """

    def __init__(self, directory: pathlib.Path, stack: contextlib.ExitStack, configuration: str, *settings: str):
        self.hosts = stack.enter_context(hosts.Hosts(CLIENT, round_trip_ms=0.2))
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self._directory = directory
        members = ",".join(f"{self.hosts.address(number)}:29922" for number in SERVERS)
        for number in SERVERS:
            lines = [f"servers={members}", f"interface={self.hosts.address(number)}", "metrics_port=29923"]
            (directory / str(number)).mkdir()
            (directory / str(number) / "raft.conf").write_text("\n".join([*lines, "accept_no_tls=yes", *settings, ""]))
            assert not self.hosts.run(number, ["ip", "route", "add", "blackhole", self.hosts.address(CLIENT)])
            self.start(number)
        wait_until(lambda: all(map(self.is_ready, SERVERS)), "all servers are ready")
        (directory / "haproxy.cfg").write_text(configuration)
        self._start_balancer()
        stack.enter_context(self.hosts.inside(CLIENT))

    def _start_balancer(self) -> None:
        self._haproxy = self._start(BALANCER, ["haproxy", "-f", "haproxy.cfg"], self._directory)
        wait_until(lambda: ":29921" in self.hosts.run(BALANCER, ["ss", "-ltn"]), "HAProxy listens")

    def restart_balancer(self) -> None:
        """This closes the connections of all clients."""
        terminate(self._haproxy)
        self._start_balancer()

    def start(self, number: int) -> None:
        command = [*TWISTD, "-n", "--pidfile=", "raftcore", "--config", "raft.conf"]
        self.processes[number] = self._start(number, command, self._directory / str(number))

    def _start(self, number: int, command: list[str], directory: pathlib.Path) -> subprocess.Popen[bytes]:
        with open(directory / "output", "ab") as output:
            return self.hosts.start(number, command, cwd=directory, env=environment(), stdout=output, stderr=output)

    def is_ready(self, number: int) -> bool:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with self.hosts.inside(BALANCER), contextlib.suppress(OSError):
            opener.open(f"http://{self.hosts.address(number)}:29923/readyz", timeout=1).close()
            return True
        return False

    def leader(self) -> int:
        """Return the number of the server that was elected last."""
        return max(SERVERS, key=lambda number: last_term_as_leader(Server(self._directory / str(number), 0, 0)))
