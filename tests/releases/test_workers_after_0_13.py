"""Revision 12 of `Jobs` waits for the last server of release 0.13, and deployments in the meantime leave it out."""

import contextlib
import json
import pickle
import sys

import pytest

from tests.support.processes import ROOT, run, started, wait_until
from tests.support.releases import check_out
from tests.support.rollouts import KEPT, Release, UpgradingCluster, shop
from txraft.typed.calls.prefixes import SWITCH
from txraft.typed.versions.migration_entries import _entries
from txraft.typed.versions.schemas import upgrades as upgrades_codec

pytestmark = [pytest.mark.process, pytest.mark.cold]

CLASSES = """
import enum, pickle, sys
from txraft import Machine, command, migration
from txraft.core.levels import Level
from txraft.parts import Database, Jobs, Schedule
from txraft.typed.state_machine import TypedStateMachine

Before, After = enum.Enum("Status", "OPEN PAID"), enum.Enum("Status", "DRAFT OPEN PAID")

class Old(Machine):
    jobs: Jobs[Before]
    schedule: Schedule

class Renumbered(Machine):
    version = 2
    jobs: Jobs[After]
    schedule: Schedule
    db: Database = Database("CREATE TABLE notes (text TEXT)")

    @migration
    def from_old(self, old: Old) -> None:
        self.jobs.migrate_from(old.jobs, lambda status: After[status.name])

class Plain(Machine):
    @command
    def nothing(self) -> None: ...

class WithJobs(Plain):
    version = 2
    jobs: Jobs[str]

    @migration
    def from_plain(self, old: Plain) -> None: ...

entries = []
for old, new in ((Old, Renumbered), (Plain, WithJobs)):
    first, replica = TypedStateMachine(old).versions_entry(Level.V0_11), TypedStateMachine(new)
    replica.apply(1, [first], 0)
    entries += first, replica.switching.begin()
print(pickle.dumps(entries).hex())
"""


@pytest.fixture(scope="module")
def earlier(tmp_path_factory):
    return check_out("0.13", tmp_path_factory.mktemp("release"))


def test_versions_and_migrations_beside_0_13_have_the_schemas_and_the_offer_of_0_13(earlier, tmp_path):
    def described(checkout):
        done = run(["env", f"PYTHONPATH={checkout}", sys.executable, "-P", "classes.py"], tmp_path)
        assert done.returncode == 0, done.stderr
        entries = pickle.loads(bytes.fromhex(done.stdout))
        upgrades = [upgrades_codec.decode(each[1:]) for each in entries[::2]]
        begins = [_entries.decode(each[len(SWITCH) :]) for each in entries[1::2]]
        parts = [*(each.parts for each in upgrades), *({**each.schemas, "": None} for each in begins)]
        return parts, [(each.offer, each.renumbered) for each in begins]

    (tmp_path / "classes.py").write_text(CLASSES)
    assert described(ROOT) == described(earlier)


SETTINGS = ["min_election_timeout=1000", "max_election_timeout=2000"]
WORKER = """
import sys
from shop import Shop
from txraft.client import connect

with connect(Shop, sys.argv[1]) as shop:
    for job in shop.mails.work():
        with job:
            print(job.payload, flush=True)
"""


def release(version, *fields):
    """Return a shop that puts a mail for each order. A field is true if the order's name has it."""
    top = "import dataclasses\nfrom txraft.parts import Jobs\n@dataclasses.dataclass\nclass Mail:\n    to: str"
    top += "".join(f"\n    {each}: bool = False" for each in fields)
    after = f"self.mails.put(Mail(name, *(each in name for each in {fields})))"
    source = shop(top=top, after=after, members=f"version = {version}\nmails: Jobs[Mail]")
    return Release({"app/shop.py": source})


class OfRelease013(UpgradingCluster):
    def __init__(self, directory, stack, checkout):
        self._directory = directory
        super().__init__(directory, stack, release(1), 3, SETTINGS, checkout)

    def versions(self):
        return json.loads(self.hosts[0].get("/v1/status")[1])["machine"]["version"]

    @contextlib.contextmanager
    def worker(self, name, checkout, release):
        """Run a worker, and yield a function that returns its output."""
        (directory := self._directory / name).mkdir()
        (directory / "shop.py").write_text(release.files["app/shop.py"])
        (directory / "worker.py").write_text(WORKER)
        addresses = ",".join(f"127.0.0.1:{host.client_port}" for host in self.hosts)
        with started(["env", f"PYTHONPATH={checkout}", sys.executable, "worker.py", addresses], directory):
            yield (directory / "output").read_text

    def expect(self, output, name):
        self.order(1, name=name)
        wait_until(lambda: f"to='{name} " in output(), f"the worker gets {name}")


@pytest.mark.long
def test_a_rolling_upgrade_with_a_deployment_on_the_way(earlier, tmp_path, stack):
    cluster = OfRelease013(tmp_path, stack, earlier)
    stack.callback(lambda: print(cluster.logs()))
    second, third = release(2, "is_urgent"), release(3, "is_urgent", "is_draft")
    with cluster.worker("upgraded", ROOT, second) as output:
        cluster.expect(output, "before")
        for host in cluster.hosts[:-1]:
            cluster.upgrade(host)
        cluster.rolling_restart(second)
        wait_until(lambda: cluster.versions() == "2,mails=1,txraft-parts=3", "version 2 without the revision")
        cluster.expect(output, "is_urgent")
        assert cluster.outcome() == KEPT

        cluster.upgrade(cluster.hosts[-1])
        wait_until(lambda: cluster.versions().endswith("txraft-parts=12"), "the revision is active")
        cluster.expect(output, "after")
        cluster.rolling_restart(third)
        wait_until(lambda: cluster.versions().startswith("3,"), "version 3 is active")
        cluster.order(1, name="is_draft")
        cluster.expect(output, "behind the draft")
        assert "is_draft" not in output() and output().count("a worker skips jobs") == 1

        with cluster.worker("of 0.13", earlier, third) as other:
            wait_until(lambda: "is_draft=True" in other(), "a worker of release 0.13 gets the draft")
    cluster.crash(third)
    assert cluster.outcome() == KEPT
    assert cluster.logged_alarms() == []
