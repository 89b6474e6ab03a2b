"""
Workers during upgrades of txraft.

Revision 12 of `Jobs` starts at the upgrade from release 0.13. A migration under way until then leaves it out.
"""

import contextlib
import json
import pickle
import sys

import pytest

from tests.support.processes import ROOT, run, started, wait_until
from tests.support.releases import PREVIOUS, check_out
from tests.support.rollouts import KEPT, Cluster, Release, UpgradingCluster, shop
from txraft.core.levels import CURRENT
from txraft.typed.calls.prefixes import SWITCH
from txraft.typed.versions.migration_entries import _entries
from txraft.typed.versions.schemas import upgrades as upgrades_codec

pytestmark = [pytest.mark.process, pytest.mark.full, pytest.mark.cold]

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
    leader, replica = TypedStateMachine(old), TypedStateMachine(new)
    if sys.argv[1] == "V0_14":
        # Without entropy, which every real server has, release 0.14 doesn't record its level.
        leader.use_entropy(bytes)
    first = leader.versions_entry(Level[sys.argv[1]])
    replica.apply(1, [first], 0)
    entries += first, replica.switching.begin()
print(pickle.dumps(entries).hex())
"""


@pytest.mark.parametrize(
    ("earlier", "level"),
    [("0.13", "V0_11"), ("0.14", "V0_14"), (PREVIOUS, "V0_11"), (PREVIOUS, "V0_14"), (PREVIOUS, "V0_15")],
)
def test_versions_and_migrations_have_the_schemas_and_the_offer_of_the_earlier_release(
    tmp_path, tmp_path_factory, earlier, level
):
    def described(checkout):
        done = run(["env", f"PYTHONPATH={checkout}", sys.executable, "-P", "classes.py", level], tmp_path)
        assert done.returncode == 0, done.stderr
        entries = pickle.loads(bytes.fromhex(done.stdout))
        upgrades = [upgrades_codec.decode(each[1:]) for each in entries[::2]]
        begins = [_entries.decode(each[len(SWITCH) :]) for each in entries[1::2]]
        parts = [*(each.parts for each in upgrades), *({**each.schemas, "": None} for each in begins)]
        return parts, [(each.offer, each.renumbered) for each in begins]

    (tmp_path / "classes.py").write_text(CLASSES)
    assert described(ROOT) == described(check_out(earlier, tmp_path_factory.mktemp("release")))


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


class OfEarlierRelease(UpgradingCluster):
    def __init__(self, directory, stack, checkout):
        self._directory = directory
        super().__init__(directory, stack, release(1, "is_urgent"), 3, SETTINGS, checkout)

    def versions(self):
        return json.loads(self.hosts[0].get("/v1/status")[1])["machine"]["version"]

    @contextlib.contextmanager
    def worker(self, name, checkout, release, source=WORKER):
        """Run a worker, and yield a function that returns its output."""
        (directory := self._directory / name).mkdir()
        (directory / "shop.py").write_text(release.files["app/shop.py"])
        (directory / "worker.py").write_text(source)
        addresses = ",".join(f"127.0.0.1:{host.client_port}" for host in self.hosts)
        with started(["env", f"PYTHONPATH={checkout}", sys.executable, "worker.py", addresses], directory):
            yield (directory / "output").read_text

    def expect(self, output, name):
        self.order(1, name=name)
        wait_until(lambda: f"to='{name} " in output(), f"the worker gets {name}")


def test_after_the_upgrade_a_worker_skips_the_jobs_that_it_cannot_read(tmp_path, tmp_path_factory, stack):
    earlier, previous = (check_out(each, tmp_path_factory.mktemp("release")) for each in ("0.13", PREVIOUS))
    cluster = OfEarlierRelease(tmp_path, stack, earlier)
    stack.callback(lambda: print(cluster.logs()))
    first, second = release(1, "is_urgent"), release(2, "is_urgent", "is_draft")
    with cluster.worker("upgraded", ROOT, first) as output:
        cluster.expect(output, "is_urgent")
        assert cluster.versions() == "1,mails=1,txraft-parts=3"

        cluster.upgrade_all(Cluster.full_restart)
        assert cluster.outcome() == KEPT
        wait_until(lambda: cluster.versions().endswith("txraft-parts=12"), "the revision is active")
        cluster.expect(output, "after")
        cluster.rolling_restart(second)
        wait_until(lambda: cluster.versions().startswith("2,"), "version 2 is active")
        cluster.order(1, name="is_draft")
        cluster.expect(output, "behind the draft")
        assert "is_draft" not in output() and output().count("a worker skips jobs") == 1

        with cluster.worker("previous", previous, second) as other:
            wait_until(lambda: "is_draft=True" in other(), "a worker of the previous release gets the draft")
    cluster.crash(second)
    assert cluster.outcome() == KEPT
    assert cluster.logged_alarms() == []


def test_workers_give_up_and_wait_for_a_new_queue_through_the_upgrade_from_the_previous_release(
    tmp_path, tmp_path_factory, stack
):
    previous = check_out(PREVIOUS, tmp_path_factory.mktemp("release"))
    cluster = OfEarlierRelease(tmp_path, stack, previous)
    stack.callback(lambda: print(cluster.logs()))
    first = release(1, "is_urgent")
    source = release(2, "is_urgent").files["app/shop.py"].replace("self.mails.put", "self.letters.put")
    second = Release({"app/shop.py": f"{source}    letters: Jobs[Mail]\n"})
    giving_up = f"from txraft.parts import GiveUp\n{WORKER}            raise GiveUp('declined')\n"

    def failed():
        [queue] = json.loads(cluster.hosts[0].get("/v1/jobs")[1])["queues"]
        return queue["failed"]

    with cluster.worker("ahead", ROOT, second, WORKER.replace("mails", "letters")) as of_letters:
        with cluster.worker("giving up", ROOT, first, giving_up) as output:
            cluster.expect(output, "early")
            wait_until(lambda: failed() == 1, "a job has given up before the upgrade")
            for host in cluster.hosts:
                cluster.upgrade(host)
            wait_until(lambda: f"rules of txraft {CURRENT.release}" in cluster.logs(), "the level is active")
            cluster.expect(output, "late")
            wait_until(lambda: failed() == 2, "a job has given up after the upgrade")
            assert output().count("to='early ") == output().count("to='late ") == 1
        with cluster.worker("previous", previous, first) as output:
            cluster.expect(output, "for the previous release")
        cluster.rolling_restart(second)
        wait_until(lambda: cluster.versions().startswith("2,"), "version 2 is active")
        cluster.expect(of_letters, "letter")
        assert of_letters().count("waiting for the switch") == 1
    assert cluster.outcome() == KEPT
