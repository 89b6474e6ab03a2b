"""Real clients and workers whose types differ from the servers', with the previous release on either side."""

import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.support.processes import DEADLINE_S, started, wait_until
from tests.support.releases import PREVIOUS, check_out
from tests.support.rollouts import Cluster, Release

pytestmark = [pytest.mark.process, pytest.mark.full]

FIRST = """\
from enum import Enum
from typing import NamedTuple
from txraft import Machine, command, migration, query
from txraft.parts import Jobs

Status = Enum("Status", "OPEN PAID")
Size = NamedTuple("Size", [("width", int), ("height", int)])


class Shop(Machine):
    mails: Jobs[Status]

    @command
    def take(self, status: Status) -> str:
        return status.name

    @query
    def size(self) -> Size:
        return Size(width=3, height=4)
"""
INSERTED = FIRST.replace("OPEN PAID", "DRAFT OPEN PAID")
REORDERED = f"""\
import shop_v1
{FIRST.replace('("width", int), ("height", int)', '("height", int), ("width", int)')}
    version = 2

    @migration
    def from_version_1(self, old: shop_v1.Shop) -> None:
        self.mails.migrate_from(old.mails, lambda status: Status[status.name])
"""
CLIENT = """\
import sys
from shop import Shop, Status
from txraft.client import connect
from txraft.errors import UpgradePending

with connect(Shop, sys.argv[1]) as shop:
    for call in (lambda: shop.take(Status.OPEN), lambda: shop.size().width):
        try:
            print(call())
        except UpgradePending:
            print("refused")
"""
WORKER = """\
import logging, sys
from shop import Shop
from txraft.client import connect

logging.basicConfig()
with connect(Shop, sys.argv[1]) as shop:
    for job in shop.mails.work():
        with job:
            print("got", job.payload.name, "in attempt", job.attempt, flush=True)
"""
PUT = "import sys, shop, txraft.client as c; c.connect(shop.Shop, sys.argv[1]).mails.put(shop.Status.OPEN)"


def files_of(source):
    return {"shop.py": source, "shop_v1.py": FIRST}


def release_of(source):
    return Release({f"app/{name}": text for name, text in files_of(source).items()})


class Shops(Cluster):
    def __init__(self, directory, stack, size, checkout=None, source=FIRST):
        self.directory, self.checkout = directory, checkout
        super().__init__(directory, stack, release_of(source), size)
        self.servers = ",".join(f"127.0.0.1:{host.client_port}" for host in self.hosts)

    def start(self, host, release):
        host.checkout = self.checkout
        host.start(release)

    def restart(self, host, source, checkout=None):
        host.stop()
        host.checkout = checkout
        self._return(host, release_of(source))

    def command(self, program, source, checkout=None):
        (app := self.directory / f"client{next(self._numbers)}").mkdir()
        for name, text in files_of(source).items():
            (app / name).write_text(text)
        path = os.pathsep.join(map(str, filter(None, [app, checkout])))
        return ["env", "-C", app, f"PYTHONPATH={path}", sys.executable, "-c", program, self.servers]

    def run(self, source, checkout=None, program=CLIENT):
        return subprocess.check_output(self.command(program, source, checkout), text=True, timeout=DEADLINE_S).split()


def test_a_mixed_cluster_migrates_a_tuple_and_then_refuses_its_old_clients_of_both_releases(tmp_path):
    (old := tmp_path / "previous").mkdir()
    check_out(PREVIOUS, old)
    with ExitStack() as stack:
        shops = Shops(tmp_path, stack, 3, old)
        assert shops.run(FIRST) == ["OPEN", "3"]
        assert shops.run(INSERTED) == ["refused", "3"]
        assert shops.run(REORDERED) == ["OPEN", "refused"]
        for host in shops.hosts:
            shops.restart(host, REORDERED, old if host is shops.hosts[-1] else None)
        shops._wait(lambda: all("version 2 of Shop is active" in it.output for it in shops.hosts), "the migration")
        assert shops.run(REORDERED) == shops.run(REORDERED, old) == ["OPEN", "3"]
        assert shops.run(FIRST) == shops.run(FIRST, old) == ["OPEN", "refused"]


def test_a_worker_with_a_renumbered_enum_waits_until_the_servers_have_it(tmp_path):
    migration = REORDERED[REORDERED.index("    version = 2") :]
    with ExitStack() as stack:
        shops = Shops(tmp_path, stack, 1)
        assert shops.run(INSERTED) == ["refused", "3"]
        shops.run(FIRST, program=PUT)
        (worker := tmp_path / "worker").mkdir()
        stack.enter_context(started(shops.command(WORKER, f"{INSERTED}\n    version = 2\n"), worker))
        wait_until(lambda: "a worker is waiting" in (worker / "output").read_text(), "the warning")
        shops.restart(shops.hosts[0], f"import shop_v1\n{INSERTED}\n{migration}")
        wait_until(lambda: "got " in (worker / "output").read_text(), "the job")
        output = (worker / "output").read_text()
        assert "got OPEN in attempt 1" in output
        assert "in the servers' class, the value of `Status.DRAFT` now belongs to `Status.OPEN`" in output


RECEIPTS = f"""\
from dataclasses import dataclass

@dataclass
class Receipt:
    total: int = 0
{FIRST}
    @query
    def receipt(self) -> Receipt:
        return Receipt(7)
"""
READ = CLIENT.replace("shop.size().width", "repr(shop.receipt())[-2]")


@pytest.mark.parametrize("is_previous", [False, True], ids=["this release", "previous release"])
def test_a_renamed_field_of_a_result_is_refused_by_the_clients_of_both_releases(tmp_path, is_previous):
    (old := tmp_path / "previous").mkdir()
    check_out(PREVIOUS, old)
    with ExitStack() as stack:
        shops = Shops(tmp_path, stack, 1, old if is_previous else None, RECEIPTS)
        assert shops.run(RECEIPTS, program=READ) == shops.run(RECEIPTS, old, READ) == ["OPEN", "7"]
        renamed = RECEIPTS.replace("total", "amount")
        assert shops.run(renamed, program=READ) == shops.run(renamed, old, READ) == ["OPEN", "refused"]
