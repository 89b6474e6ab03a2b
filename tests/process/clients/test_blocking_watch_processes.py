"""A watch whose query takes longer than an election timeout, on real servers."""

import threading

import pytest

from tests.support.deployed import OLD, client_of, deploy
from txraft.client import watch

pytestmark = [pytest.mark.process, pytest.mark.full]

RESULT = "return self.balances.get(account, 0)"
SLOW = "import time\n" + OLD.replace(RESULT, f"time.sleep(0.4)\n        {RESULT}")


def test_a_slow_watch_deposes_each_leader_at_most_once_and_keeps_getting_results(tmp_path, stack):
    servers = deploy(tmp_path, stack, 3, SLOW)
    writer, watcher = stack.enter_context(client_of(*servers)), stack.enter_context(client_of(*servers))
    done = threading.Event()

    def write():
        while not done.wait(0.02):
            writer.deposit("ann", 1)

    thread = threading.Thread(target=write)
    thread.start()
    stack.callback(thread.join)
    stack.callback(done.set)
    balances = [balance for _, balance in zip(range(8), watch(watcher.balance, "ann"), strict=False)]
    assert balances == sorted(set(balances))
    blamed = [server.output.count("the watched query 'balance' blocked this server") for server in servers]
    assert max(blamed) == 1, blamed
