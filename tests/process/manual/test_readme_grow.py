"""
What operators do with several hosts, as docs/operate.md and the pages around it say.

The hosts are addresses of the loopback network, so that ports are the usual ones; all else is as it stands there.
"""

from __future__ import annotations

import contextlib
import json
import pathlib
import random
import re
import shutil
import subprocess

import pytest

from tests.support.processes import DEADLINE_S, ENCRYPTION, ask, environment, started, wait_until
from tests.support.readme import Shell, blocks, command, transcript
from txraft.net.client_tls import make_context


class Machines:
    """10.0.0.1 and so on, each with a directory of its own, in which its server runs."""

    def __init__(self, directory: pathlib.Path, shell: Shell, stack: contextlib.ExitStack) -> None:
        rng = random.SystemRandom()
        self._network = f"127.{rng.randrange(1, 255)}.{rng.randrange(1, 255)}"
        self._directory = directory
        self._shell = shell
        self._stack = stack
        self._processes: dict[int, subprocess.Popen[bytes]] = {}

    def here(self, text: str) -> str:
        return text.replace("10.0.0", self._network)

    def there(self, text: str) -> str:
        return text.replace(self._network, "10.0.0")

    def init(self, start: str) -> None:
        """Run the `raftctl init` that starts so, on the operator's machine."""
        line = self.here(command(start)).replace("/var/lib/txraft", "raft-data")
        subprocess.run(self._shell(line), cwd=self._directory, env=environment(), check=True)

    def start(self, number: int) -> None:
        """Start a server. It keeps the data directory that it has, if any."""
        line = "twistd -n --pidfile= raftcore --config raft.conf"
        self._processes[number] = self._stack.enter_context(started(self._shell(line), self.directory(number)))

    def directory(self, number: int) -> pathlib.Path:
        return self._directory / self.here(f"10.0.0.{number}")

    def lose(self, number: int) -> None:
        self._processes[number].kill()
        self._processes[number].wait()

    def do(self, start: str, typed: str = "") -> str:
        """Run the command that starts so on the first machine, and return what it prints."""
        result = subprocess.run(
            self._shell(self.here(command(start))),
            cwd=self.directory(1),
            env=environment(),
            input=typed,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return self.there(result.stdout)

    def answers(self, start: str) -> str:
        """Do the same as `do`, but return an empty string if the command fails."""
        with contextlib.suppress(AssertionError):
            return self.do(start)
        return ""

    def kv(self, number: int, line: str) -> str:
        with pytest.MonkeyPatch.context() as patch:
            patch.setitem(ENCRYPTION, 8877, make_context(str(self._directory / "certs" / "olga")))
            return ask(8877, line, self.here(f"10.0.0.{number}"))

    def voters(self) -> list[str]:
        return re.findall(r"(?m)^(\S+):29922 +(?:voter|leader) ", self.do("raftctl members"))


@pytest.fixture
def machines(shell: Shell, tmp_path: pathlib.Path, stack: contextlib.ExitStack) -> Machines:
    """A cluster of three machines."""
    machines = Machines(tmp_path, shell, stack)
    machines.init("raftctl init --operator")
    shutil.copytree(tmp_path / "certs" / "olga", machines.directory(1) / "certs" / "olga")
    for number in (1, 2, 3):
        machines.start(number)
    wait_until(lambda: machines.kv(1, "set fruit apple").startswith("OK"), "a leader")
    return machines


@pytest.mark.gate
@pytest.mark.process
def test_a_cluster_grows_and_shrinks(machines: Machines) -> None:
    wait_until(lambda: machines.answers("raftctl health --server").startswith("Healthy"), "all have caught up")
    machines.init("raftctl init 10.0.0.4")
    for number in (4, 5):
        machines.start(number)
    wait_until(lambda: machines.answers("raftctl add --plan"), "the new server has started")
    shown = [line.split() for line in machines.do("raftctl add --plan").splitlines()]
    assert shown == [line.split() for line in transcript("raftctl add --plan")]
    machines.do("raftctl add 10.0.0.4")
    assert machines.voters() == ["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4"]
    assert machines.do("reconfigure -l").count("succeed") == 2, "it is so already"
    machines.do("raftctl transfer")
    machines.lose(3)
    machines.do("raftctl replace")
    assert machines.voters() == ["10.0.0.1", "10.0.0.2", "10.0.0.4", "10.0.0.5"]
    machines.do("raftctl remove 10.0.0.2")
    assert machines.voters() == ["10.0.0.1", "10.0.0.4", "10.0.0.5"]
    wait_until(lambda: json.loads(machines.do("curl --cacert"))["waiting_for"] == [], "another leads")
    assert machines.do("raftctl why")
    assert re.search(r"(?m)^server +10\.0\.0\.1:29922$", machines.do("raftctl status --server"))
    assert "state-of-today has everything up to entry" in machines.do("raftctl backup state-of-today")
    restored = machines.do("raftctl restore state-of-today --data-dir")
    assert "10.0.0.5:29922 is a new cluster of one server" in restored
    assert (machines.directory(1) / "new-data" / "raft.state").exists()
    assert "OK apple" in [machines.kv(number, "get fruit") for number in (1, 4)]


@pytest.mark.full
@pytest.mark.process
def test_lost_and_moved_servers_come_back(machines: Machines) -> None:
    machines.do("raftctl snapshot --config")
    machines.do("raftctl snapshot 10.0.0.3")

    machines.lose(3)
    shutil.rmtree(machines.directory(3) / "raft-data")
    machines.start(3)
    machines.do("raftctl remove 10.0.0.3")
    machines.do("raftctl add 10.0.0.3")
    assert machines.voters() == ["10.0.0.1", "10.0.0.2", "10.0.0.3"]

    machines.lose(3)
    machines.directory(3).rename(machines.directory(9))
    [moved] = blocks("ini", "lost-servers.md")
    path = machines.directory(9) / "raft.conf"
    kept = re.sub(r"(?m)^interface=.*\n", "", machines.there(path.read_text())).replace("=10.0.0.3\n", "=10.0.0.9\n")
    path.write_text(machines.here(moved + kept))
    machines.start(9)
    machines.do("raftctl move")
    is_back = r"(?m)^10\.0\.0\.3:29922 at 10\.0\.0\.9:29922 +(voter +(connected|this server)|leader) "
    wait_until(lambda: re.search(is_back, machines.do("raftctl members")), "the server at its new address")

    for number in (1, 2, 9):
        machines.lose(number)
    assert machines.do("raftctl verify").startswith("ok ")
    assert "term 1 configuration" in machines.do("raftctl log raft-data")
    assert "term 1 configuration" in machines.do("log_reader", typed="show\n")
    machines.do("raftctl recover --config", typed="txraft\n")
    machines.start(1)
    wait_until(lambda: machines.kv(1, "get fruit") == "OK apple", "the recovered server leads")
    assert machines.voters() == ["10.0.0.1"]
