"""Real servers crash, and restart with a wrong price in their environment. They must not outvote one that is right."""

import re

import attrs
import pytest

from tests.support.processes import wait_until
from tests.support.rollouts import KEPT, Cluster, Release, shop

pytestmark = [pytest.mark.process, pytest.mark.full]

RIGHT = Release({"app/shop.py": shop('price = int(os.environ["PRICE"])  # deterministic')}, environment={"PRICE": "3"})
WRONG = attrs.evolve(RIGHT, environment={"PRICE": "5"})


def with_orders(cluster, stack):
    stack.callback(lambda: print(cluster.logs()))
    assert (cluster.outcome(), cluster.order(), cluster.outcome()) == (KEPT, {"3"}, KEPT)
    return cluster


def crash(hosts, release):
    for host in hosts:
        host.kill()
    for host in hosts:
        host.start(release)


def refusal(host):
    problems = host.view().get("verdict", {}).get("problems", ())
    return next((each["sentence"] for each in problems if each["code"] == "past_unconfirmed"), "")


def wait_until_refusing(hosts):
    wait_until(lambda: all("could then outvote" in refusal(host) for host in hosts), "the wrong servers refuse")


def test_the_operator_corrects_one_server_at_a_time(tmp_path, stack):
    cluster = with_orders(Cluster(tmp_path, stack, RIGHT, 3), stack)
    crash(cluster.hosts, WRONG)
    assert cluster.outcome(may_refuse=True).alarms == {"past_unconfirmed"}
    for at, host in enumerate(cluster.hosts, 1):
        host.stop()
        host.start(RIGHT)
        wait_until(host.serves, "the corrected server serves")
        wait_until_refusing(cluster.hosts[at:])
        assert cluster.order(8) == {"3"}
    assert cluster.outcome() == KEPT


def test_two_crashed_servers_leave_the_survivor_in_charge(tmp_path, stack):
    cluster = with_orders(Cluster(tmp_path, stack, RIGHT, 3), stack)
    *crashed, survivor = cluster.hosts
    crash(crashed, WRONG)
    wait_until_refusing(crashed)
    assert cluster.order(8) == {"3"}
    wait_until(lambda: "its replay of the log differs" in survivor.raftctl("check").stdout, "a check has run")
    verdict = survivor.view()["verdict"]
    assert (verdict["state"], verdict["failures_survived"]) == ("degraded", 0)
    assert f"Leave {survivor.server_id} running" in verdict["summary"]
    assert cluster.book_of(survivor) == [told for _, told in sorted(cluster.told.items())]
    crash(crashed, RIGHT)
    assert cluster.outcome() == KEPT


def test_a_changed_date_needs_the_offered_setting_on_each_crashed_server(tmp_path, stack):
    date = tmp_path / "date"
    date.write_text("3")
    release = Release({"app/shop.py": shop(f"price = int(Path({str(date)!r}).read_text())  # deterministic")})
    cluster = with_orders(Cluster(tmp_path, stack, release, 3), stack)
    date.write_text("4")
    crash(cluster.hosts[:2], release)
    wait_until_refusing(cluster.hosts[:2])
    with cluster.under_load():
        for host in cluster.hosts[:2]:
            with (host.directory / "raft.conf").open("a") as config:
                print(re.search(r"accept_changed_code=[\w@]+", refusal(host))[0], file=config)
            host.stop()
            host.start()
            wait_until(host.serves, "the server has copied the survivor's state")
    assert cluster.outcome() == KEPT
