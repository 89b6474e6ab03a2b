"""Real servers of a typed machine are upgraded one by one, while a client calls them."""

from __future__ import annotations

import contextlib
import importlib.util
import pathlib
import threading
from typing import Any

import pytest

from tests.support.processes import ROOT, terminate, wait_until
from tests.support.real_servers import three_servers
from txraft.client import connect
from txraft.errors import UpgradePending

pytestmark = pytest.mark.process

OLD = (ROOT / "examples" / "bank" / "bank.py").read_text()
NEW = f"""{OLD}
    version = 2
    closed: set[str]

    @command
    def close(self, account: str) -> int:
        self.closed.add(account)
        return len(self.closed)
"""


def load(path: pathlib.Path) -> Any:
    """Return the class Bank of a module."""
    spec = importlib.util.spec_from_file_location("bank", path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module.Bank


@pytest.mark.full
def test_no_call_fails_while_the_servers_get_a_new_class(tmp_path: pathlib.Path, stack: contextlib.ExitStack) -> None:
    servers = three_servers(tmp_path, "state_machine=bank:Bank", port_key="client_port")
    for server in servers:
        (server.directory / "bank.py").write_text(OLD)
        server.start(stack)
    (tmp_path / "bank.py").write_text(NEW)
    bank_class = load(tmp_path / "bank.py")
    totals: list[int] = []
    is_over = threading.Event()

    def deposit() -> None:
        while not is_over.is_set():
            totals.append(bank.deposit("ann", 1))
            is_over.wait(0.005)

    def has_gone_on() -> None:
        goal = len(totals) + 20
        wait_until(lambda: len(totals) >= goal, "more deposits")

    addresses = ",".join(f"127.0.0.1:{server.client_port}" for server in servers)
    with connect(bank_class, addresses) as bank:
        thread = threading.Thread(target=deposit)
        thread.start()
        stack.callback(is_over.set)
        for server in servers:
            has_gone_on()
            with pytest.raises(UpgradePending, match=rf"version 1 of Bank.*, upgrade .*127.0.0.1:{server.rpc_port}"):
                bank.close("ann")
            assert server.process is not None
            terminate(server.process)
            (server.directory / "bank.py").write_text(NEW)
            server.start(stack)
            has_gone_on()

        def closes() -> bool:
            with contextlib.suppress(UpgradePending):
                return bool(bank.close("ann") == 1)
            return False

        wait_until(closes, "the new command works")
        is_over.set()
        thread.join()
        assert totals == [*range(1, len(totals) + 1)]
    last = servers[-1]
    assert last.process is not None
    terminate(last.process)
    (last.directory / "bank.py").write_text(OLD)
    last.start(stack)
    assert last.process.wait(60) == 1
    assert (
        "this server has version 1 of Bank, but the cluster uses version 2" in (last.directory / "output").read_text()
    )
