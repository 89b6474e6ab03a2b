"""What `raftctl dev` says when it can't start, and when its servers end."""

from unittest.mock import Mock

import pytest
from twisted.internet.error import ProcessTerminated
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from txraft.dev.cluster import LEADER_TIMEOUT_S
from txraft.dev.command import DevCluster, find_checked
from txraft.dev.ports import plan_servers
from txraft.errors import ConfigError, TxraftError


def last_words(directory, answering_ports):
    """Return what it prints after its last server has ended."""

    async def ask(address, *_, **__):
        if int(address.partition(":")[2]) not in answering_ports:
            raise TxraftError("connection refused")
        return {"role": "follower"}

    said, reactor = [], Mock()
    cluster = DevCluster(reactor, plan_servers(str(directory), 3, 9000), Mock(ask=ask), said.append, "")
    cluster._has_leader = True
    for process in cluster._processes:
        process.makeConnection(Mock())
    for process in cluster._processes:
        reactor.stop.assert_not_called()
        said.clear()
        process.processEnded(Failure(ProcessTerminated(signal=15)))
    reactor.stop.assert_called_once()
    cluster.stop()
    return said[1:]


def test_the_last_step_of_a_rolling_deployment_has_its_command_too(tmp_path):
    assert last_words(tmp_path, [9200, 9201]) == [
        f"raftctl: to start it again: twistd -n --pidfile= raftcore --config {tmp_path}/n3/raft.conf",
        "raftctl: exiting, because the servers that it started have exited. Still running: n1, n2",
    ]


def test_the_cluster_cannot_run_if_no_server_answers(tmp_path):
    assert "the cluster cannot run" in last_words(tmp_path, [])[-1]


def after_the_deadline(directory, status):
    """Start a server that answers with this status. Return the reactor, and the lines so far."""

    async def ask(*_, **__):
        return status

    said, reactor = [], Clock()
    reactor.stop, reactor.spawnProcess = Mock(), lambda process, *_, **__: process.makeConnection(Mock(pid=1))
    DevCluster(reactor, plan_servers(str(directory), 1, 9000), Mock(ask=ask), said.append, "ready").start()
    reactor.pump([LEADER_TIMEOUT_S] * 3)
    return reactor, said


SERVING = {"role": "leader", "leader_id": "a", "last_index": 9, "applied_index": 9, "members": []}
SERVING |= {"verdict": {"problems": []}}


@pytest.mark.parametrize("busy", [SERVING | {"applied_index": 3}, {}], ids=["answering", "silent"])
def test_a_slow_replay_is_waited_for(tmp_path, busy):
    reactor, said = after_the_deadline(tmp_path, status := dict(busy))
    assert "ready" not in said and "still waiting" in said[-1]
    status.update(SERVING)
    reactor.pump([1, 1])
    assert said[-1] == "ready"
    reactor.stop.assert_not_called()


def test_idle_servers_without_a_leader_are_given_up(tmp_path):
    reactor, _ = after_the_deadline(tmp_path, SERVING | {"role": "candidate", "leader_id": None})
    reactor.stop.assert_called_once()


def test_a_refused_line_says_how_to_allow_it(tmp_path, monkeypatch):
    (tmp_path / "wall_clock.py").write_text(
        "import time\nfrom txraft import Machine, command\n\nclass Clock(Machine):\n"
        "    @command\n    def read(self) -> float:\n        return time.time()\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ConfigError, match=r"^wall_clock.py:7: .* self.now\nCorrect the code, or .*`# deterministic`"):
        find_checked("wall_clock:Clock")


@pytest.mark.parametrize(
    ("file", "advice"),
    [
        ("short_links.py", "short_links:Shortener"),
        ("absent.py", "absent:Shortener"),
        ("./short_links.py", "short_links:Shortener"),
        ("app/links.py", "app.links:Shortener"),
        ("app/links", "app.links:Shortener"),
        ("../links.py", "links:Shortener, with its directory in PYTHONPATH"),
    ],
)
def test_a_file_in_the_place_of_a_module_is_explained(tmp_path, monkeypatch, file, advice):
    (tmp_path / "short_links.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError, match=f"name the module, and not its file: {advice}$"):
        find_checked(f"{file}:Shortener")
