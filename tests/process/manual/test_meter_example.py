"""`examples/meter` on real servers: its pushes stay right while a release changes what it computes."""

import contextlib
import itertools
import socket
import threading

import pytest

from tests.support.deployed import deploy, stop
from tests.support.processes import DEADLINE_S, ROOT, connected, wait_until

pytestmark = pytest.mark.process

PLUGIN = "twisted/plugins/meter_plugin.py"
OLD = (ROOT / "examples" / "meter" / PLUGIN).read_text()
NEW = OLD.replace("MAX_AMOUNT = 1_000_000", "MAX_AMOUNT = 1")
AMOUNT = 1_000_000


def install(server, source):
    (server.directory / PLUGIN).parent.mkdir(parents=True, exist_ok=True)
    (server.directory / PLUGIN).write_text(source)


def prepare(server):
    install(server, OLD)
    with (server.directory / "raft.conf").open("a") as config:
        config.write(f"meter_port={server.client_port}\n")


class Client(threading.Thread):
    """Stays with one server, and reconnects. While `is_writing`, it adds `AMOUNT` again and again."""

    def __init__(self, server):
        super().__init__(daemon=True)
        self.server, self.pushed, self.results = server, [], []
        self.is_writing, self.is_waiting, self.is_over = True, False, threading.Event()

    def run(self):
        while not self.is_over.wait(0.01):
            with contextlib.suppress(OSError), connected(self.server.client_port) as self.connection:
                self.talk()

    def talk(self):
        self.write()
        with self.connection.makefile() as lines:
            for word, value in (line.split(maxsplit=1) for line in lines):
                if word != "ERROR":
                    (self.pushed if word == "total" else self.results).append(int(value))
                if word != "total":
                    self.write()

    def write(self):
        self.is_waiting = self.is_writing
        if self.is_waiting:
            self.connection.sendall(b"%d\r\n" % AMOUNT)

    def close(self):
        self.is_over.set()
        with contextlib.suppress(OSError):
            self.connection.shutdown(socket.SHUT_RDWR)
        self.join(DEADLINE_S)


def wait_for_pushes(clients):
    goals = [(client.pushed, len(client.pushed) + 10) for client in clients]
    wait_until(lambda: all(len(pushed) >= goal for pushed, goal in goals), "each server pushes")


@pytest.mark.full
@pytest.mark.parametrize("crashes", [False, True])
def test_subscribers_get_only_totals_of_the_active_code_in_a_rollout(tmp_path, crashes):
    with contextlib.ExitStack() as stack:
        servers = deploy(tmp_path, stack, source=None, settings=["state_machine=meter"], prepare=prepare)
        wait_until(lambda: servers[0].raftctl("members").stdout.count(" active") == 3, "the code is active")
        clients = [Client(server) for server in servers]
        for client in clients:
            client.start()
            stack.callback(client.close)
        wait_for_pushes(clients)

        for server in servers:
            last_old = max(client.pushed[-1] for client in clients)
            server.kill() if crashes else stop(server)
            install(server, NEW)
            server.start()
            server.wait_until_ready()
            wait_for_pushes(clients)
        for client in clients:
            client.is_writing = False
        wait_until(lambda: not any(client.is_waiting for client in clients), "the last writes are answered")
        total = max(result for client in clients for result in client.results)
        wait_until(lambda: all(client.pushed[-1] == total for client in clients), "each subscriber has the total")

    # The cluster has counted in steps of `AMOUNT` up to the switch, and then in steps of 1.
    switch = total - total % AMOUNT
    assert last_old <= switch < total
    right = {*range(0, switch, AMOUNT), *range(switch, total + 1)}
    for client in clients:
        assert {*client.pushed, *client.results} <= right
        assert all(before <= after for before, after in itertools.pairwise(client.pushed))
