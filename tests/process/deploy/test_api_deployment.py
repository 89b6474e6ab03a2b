"""A rolling deployment of real servers under HTTP load. The clients go to any server that is ready."""

import contextlib
import json
import random
import threading
from http.client import HTTPConnection

import pytest

from tests.support.deployed import LIMITED, deploy, stop
from tests.support.processes import DEADLINE_S, free_ports, wait_until

pytestmark = pytest.mark.process


def deposit(port, account, amount):
    """Return the status and the JSON. There is no key, and no second attempt."""
    with contextlib.closing(HTTPConnection("127.0.0.1", port, timeout=40)) as connection:
        body = json.dumps({"account": account, "amount": amount})
        connection.request("POST", "/call/deposit", body, {"Content-Type": "application/json"})
        response = connection.getresponse()
        return response.status, json.loads(response.read())


class Callers:
    """Threads that deposit 1 again and again, each into its own account, at any port in `ready`."""

    def __init__(self, stack, ready):
        self.ready, self.answers = ready, {"ann": [], "bob": []}
        self._is_over = threading.Event()
        self._threads = [threading.Thread(target=self._work, args=[name], daemon=True) for name in self.answers]
        stack.callback(self._is_over.set)
        for thread in self._threads:
            thread.start()

    def _work(self, account):
        while not self._is_over.wait(0.002):
            try:
                self.answers[account].append(deposit(random.choice(self.ready), account, 1))
            except OSError as error:
                self.answers[account].append((0, repr(error)))

    def go_on(self):
        goals = [(answers, len(answers) + 20) for answers in self.answers.values()]
        wait_until(lambda: all(len(answers) >= goal for answers, goal in goals), "more deposits")

    def end(self):
        self._is_over.set()
        for thread in self._threads:
            thread.join(DEADLINE_S)


@pytest.mark.full
def test_each_ready_server_gets_each_call_answered_during_a_rollout(tmp_path, stack):
    """The old servers have no `api_port`, so only standbys take calls until the switch."""
    ready, callers = [], None
    servers = deploy(tmp_path, stack)
    for server, port in zip(servers, free_ports(3), strict=True):
        stop(server)
        server.start(LIMITED, "--set", f"api_port={port}")
        server.wait_until_ready()
        ready.append(port)
        if callers is None:
            assert deposit(port, "cy", 1) == (200, 1)
            callers = Callers(stack, ready)
        callers.go_on()
    callers.end()
    assert deposit(ready[0], "cy", 5000)[0] == 409
    for answers in callers.answers.values():
        assert answers == [(200, total) for total in range(1, len(answers) + 1)]
    assert not any("Traceback" in server.output for server in servers)
