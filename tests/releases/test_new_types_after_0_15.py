"""A new type is refused beside real servers of release 0.15. After the upgrade, it is deployed and edited."""

import json

import pytest

from tests.releases.after_0_15 import SETTINGS, check_config, refusal_at_start, upgrade
from tests.releases.upgrading import checked_out
from tests.support.processes import wait_until
from tests.support.rollouts import Host, Release, UpgradingCluster, shop

pytestmark = [pytest.mark.full, pytest.mark.cold]

TOP = """
from typing import Annotated
import pydantic

@pydantic.dataclasses.dataclass
class Limit:
    most: Annotated[int, pydantic.Field(gt=0)] = 1
"""
MEMBERS = """
version = {}
limits: list[Limit] = [Limit(5)]
"""
TAXES = """
@query
def taxes(self) -> list[int]:
    return [getattr(each, "tax", -1) for each in self.receipts]
"""
RECEIPT = """
class Receipt:
    {}
    def __init__(self, name):
        self.name = name
        {}
"""
FIRST = Release({"app/shop.py": shop(top=TOP, members=MEMBERS.format(1))})


def with_receipts(version, default="", assignment=""):
    members = f"{MEMBERS.format(version)}receipts: list[Receipt]\n{TAXES}"
    top = TOP + RECEIPT.format(default, assignment)
    return Release({"app/shop.py": shop(top=top, after="self.receipts.append(Receipt(name))", members=members)})


def test_a_plain_class_waits_for_the_upgrade_and_then_follows_the_rules_for_edits(tmp_path, tmp_path_factory, stack):
    cluster = UpgradingCluster(tmp_path, stack, FIRST, 3, SETTINGS, checked_out("0.15", tmp_path_factory))
    stack.callback(lambda: print(cluster.logs()))
    first, *others = cluster.hosts
    cluster.order()
    cluster.traffic = lambda: None
    upgrade(cluster, first)
    refusal = "Shop.receipts uses Receipt, which needs each command to be a transaction. First run the previous code"
    assert refusal in check_config(first, with_receipts(2))
    first.stop()
    assert refusal in refusal_at_start(first, with_receipts(2))
    first.start(FIRST)
    wait_until(first.serves, "the upgraded server serves again")
    wait_until(lambda: "equal at entry" in first.raftctl("check").stdout, "both releases have equal replicas")
    for host in others:
        upgrade(cluster, host)
    cluster.rolling_restart(with_receipts(2))
    wait_until(lambda: all(map(Host.serves, cluster.hosts)), "version 2 serves")
    cluster.order(2)

    assert "Add the line `tax = 0`" in check_config(first, with_receipts(3, "", "self.tax = 7"))
    assert "Write `version = 3`" in check_config(first, with_receipts(2, "tax = 0", "self.tax = 7"))
    first.stop()
    assert "Write `version = 3`" in refusal_at_start(first, with_receipts(2, "tax = 0", "self.tax = 7"))
    first.start(with_receipts(2))
    wait_until(first.serves, "the server with the old files serves")
    cluster.midway(taxed := with_receipts(3, "tax = 0", "self.tax = 7"))
    cluster.order(1)
    cluster.crash(taxed)
    assert cluster.outcome().changes == []
    cluster.rolling_restart(with_receipts(3, "tax = 0"))
    cluster.order(1)
    *earlier, with_tax, last = json.loads(first.raftctl("call", "taxes").stdout)
    assert ({*earlier}, with_tax, last) == ({0}, 7, 0)
