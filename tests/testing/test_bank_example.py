"""`examples/bank` on a simulated cluster."""

from __future__ import annotations

import importlib.util
import sys
from typing import Any

import pytest

from tests.support.processes import ROOT
from txraft.config.plugins import find_state_machine
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import decode_outcome, encode_call


def test_deposits_are_replicated_and_a_refused_one_is_an_exception(monkeypatch: pytest.MonkeyPatch) -> None:
    # Not by an import: other tests have a module of this name.
    spec = importlib.util.spec_from_file_location("bank", ROOT / "examples" / "bank" / "bank.py")
    bank: Any = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, "bank", bank)
    spec.loader.exec_module(bank)
    Bank = bank.Bank

    cluster = Cluster(machine=lambda: find_state_machine("bank:Bank").build({}))
    cluster.start()
    leader = cluster.elect()

    def call(send: Any, method: Any, *args: Any) -> Any:
        outcomes: list[bytes] = []
        send(encode_call(method, args, {})).addCallback(outcomes.append)
        assert cluster.run_until(lambda: outcomes)
        return decode_outcome(method, outcomes[0])

    assert call(leader.propose, Bank.deposit, "ann", 20) == 20
    with pytest.raises(ValueError, match="a deposit is not negative"):
        call(leader.propose, Bank.deposit, "ann", -1)
    assert call(leader.propose, Bank.deposit, "ann", 2) == 22
    assert call(leader.read, Bank.balance, "ann") == 22
