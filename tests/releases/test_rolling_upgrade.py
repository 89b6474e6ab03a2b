"""Three real servers of the previous release are upgraded one by one, while clients of both releases write."""

from __future__ import annotations

import functools
import importlib
import itertools
import pathlib
import re
import shutil
import signal
import threading
from datetime import timedelta

import pytest

import txraft
from tests.releases import bakery, mill_site
from tests.releases.upgrading import Caller, OldClient, Servers, checked_out, output_of
from tests.support import balancer
from tests.support.hosts import Hosts
from tests.support.processes import (
    DEADLINE_S,
    free_ports,
    terminate,
    wait_until,
)
from tests.support.real_servers import Writer, assert_all_is_there
from tests.support.releases import PREVIOUS, post_with_key
from tests.support.rollouts import LOGGED_ALARM
from txraft.client import connect

pytestmark = [pytest.mark.process, pytest.mark.gate]

DEPOT = pathlib.Path(__file__).parent / "data" / "0.3" / "depot.py"
WORKS = pathlib.Path(__file__).parent / "data" / "0.4" / "works.py"
YARDS = pathlib.Path(__file__).parent / "data" / "0.5"


@pytest.fixture(params=[pytest.param(PREVIOUS, id="last")])
def release(request, tmp_path_factory):
    """The directory of the previous release."""
    return checked_out(request.param, tmp_path_factory)


def upgrade(servers, writer, while_mixed=lambda: None):
    """
    Replace the release on each server. Each release leads the other, and sends it a snapshot.

    :param while_mixed: is called after each of these snapshots.
    """
    a, b, c = servers.all
    writer.has_gone_on()
    wait_until(lambda: all(servers.status(server)["applied_index"] > 30 for server in servers.all), "all are there")

    servers.let_lead(c)
    servers.restart_behind_the_log(a, servers.start_new, writer)
    while_mixed()
    for server, raftctl_release in [(c, None), (a, servers.release)]:
        status, members = servers.raftctl(server, "members", release=raftctl_release)
        versions = [members.count(f" {version} ") for version in (f"{PREVIOUS}.0", txraft.__version__)]
        assert (status, versions) == (0, [2, 1]), "each raftctl understands a server of the other release"
    servers.let_lead(a)
    servers.restart_behind_the_log(b, servers.start_old, writer)
    while_mixed()
    # Now each write needs both releases.
    c.kill()
    writer.has_gone_on()
    servers.start_new(c)
    terminate(b.process)
    writer.has_gone_on()
    servers.start_new(b)
    writer.has_gone_on()
    servers.wait_until_equal()
    assert not any("Replicas#error" in output_of(each) for each in servers.all)


def test_no_write_is_lost_and_snapshots_pass_between_the_releases(tmp_path, stack, release):
    servers = Servers(tmp_path, stack, release)
    for server in servers.all:
        servers.start_old(server)
    writer = Writer(servers.all)
    stack.callback(writer.stop)
    upgrade(servers, writer)
    assert_all_is_there(servers.all, writer.stop())


@pytest.mark.full
def test_each_call_of_a_typed_machine_with_parts_is_applied_once(tmp_path, stack, release, monkeypatch):
    monkeypatch.syspath_prepend(DEPOT.parent)
    servers = Servers(tmp_path, stack, release, "state_machine=depot:Depot", port_key="client_port")
    for server in servers.all:
        shutil.copy(DEPOT, server.directory)
        servers.start_old(server)
    addresses = servers.client_addresses
    machine = stack.enter_context(connect(importlib.import_module("depot").Depot, addresses, timeout=DEADLINE_S))
    token = machine.locks.acquire("report", "claim", timedelta(hours=1))
    caller = Caller(lambda: machine.mails.put("a mail") and machine.add(1))
    stack.callback(caller.stop)
    upgrade(servers, caller)
    caller.stop()
    assert (caller.errors, caller.results) == ([], [*range(1, len(caller.results) + 1)])
    assert (machine.add(0), machine.mails.totals().put) == (len(caller.results), len(caller.results))
    assert machine.locks.token("report", "claim") == token == 1


def order_with_key(api_ports, number):
    """Send an order until a server answers, as a caller of HTTP should. Return the order's id."""
    ports, answers = itertools.islice(itertools.cycle(api_ports), number % 3, None), []

    def is_answered():
        answers.append(post_with_key(next(ports), "order", {"customer": f"key {number}"}, str(number)))
        return answers[-1][0] not in (0, 503, 504)

    wait_until(is_answered, "a server answers")
    assert answers[-1][0] == 200, answers
    return answers[-1][1]


def send_mails(machine, errors):
    """Work in batches until the job "last". A command completes each job, and notes its payload."""
    try:
        for job in machine.mails.work("orders", lease=timedelta(hours=1), batch=8):
            with job:
                if job.payload == "last":
                    return
                machine.sent(job.id, job.token)
    except Exception as error:
        errors.append(error)


def test_rows_jobs_and_idempotency_keys_count_once_during_an_upgrade(tmp_path, stack, release, monkeypatch):
    monkeypatch.syspath_prepend(WORKS.parent)
    servers, api_ports = Servers(tmp_path, stack, release, "state_machine=works:Works", port_key="client_port"), []
    for server, port in zip(servers.all, free_ports(3), strict=True):
        api_ports.append(port)
        with (server.directory / "raft.conf").open("a") as file:
            file.write(f"api_port={port}\n")
        shutil.copy(WORKS, server.directory)
        servers.start_old(server)
    addresses = servers.client_addresses
    machine = stack.enter_context(connect(importlib.import_module("works").Works, addresses, timeout=DEADLINE_S))
    old_client = OldClient(stack, release, servers.all[0].directory, "works:Works", addresses)
    clients, numbers = [machine.order, functools.partial(old_client.call, "order")], itertools.count()

    def order_twice():
        """Also repeat an earlier key, whose answer may have come in the other release's snapshot."""
        number = next(numbers)
        ids = clients[number % 2](f"call {number}"), order_with_key(api_ports, number)
        return *ids, order_with_key(api_ports, number // 2)

    caller = Caller(order_twice, pause_s=0.02)
    stack.callback(caller.stop)
    worker = threading.Thread(target=send_mails, args=[machine, caller.errors], daemon=True)
    worker.start()
    upgrade(servers, caller)
    caller.stop()
    count = 2 * len(caller.results)
    wait_until(lambda: machine.mails.totals().finished == count or caller.errors, "all mails are sent")
    machine.mails.put("last", queue="orders")
    worker.join(DEADLINE_S)
    assert caller.errors == []
    assert caller.results == [(2 * n + 1, 2 * n + 2, n // 2 * 2 + 2) for n in range(count // 2)]
    assert machine.counts() == (*old_client.call("counts"),) == (count, count)
    mails = [f"'Thank you, {way} {number}'" for number in range(count // 2) for way in ("call", "key")]
    assert sorted(each for each in machine.contents() if each.startswith("'Thank")) == sorted(mails)
    servers.wait_until_equal()


class Bakeries(Servers):
    """Servers with the project of `bakery.py` and a read lease."""

    def __init__(self, directory, stack, release, kind):
        settings = f"state_machine={bakery.MACHINES[kind]}", "read_lease=100ms"
        super().__init__(directory, stack, release, *settings, port_key=bakery.port_key(kind))
        for server in self.all:
            server.paths = (bakery.install(server.directory),)
        self._client = bakery.client(kind, [server.client_port for server in self.all], stack)
        self._names = map(str, itertools.count())

    def order_and_read(self):
        name = next(self._names)
        price = self._client.order(name)
        assert self._client.book()[name] == price, "a query sees each acknowledged command"
        return price

    def wait_until_well(self):
        self.wait_until_all_serve()
        wait_until(lambda: all(self.status(each).get("read_lease_ms") == 100 for each in self.all), "a lease")

    def deploy(self, starts, caller, **prices):
        """Install new prices. `starts` has a server and its start method for each step. The last server is killed."""
        *standbys, (last, start_last) = starts
        old_price = caller.results[-1]
        for server, start in standbys:
            terminate(server.process)
            goal = self.status(last)["applied_index"]
            bakery.install(server.directory, **prices)
            start(server)
            wait_until(lambda: self.status(server)["applied_index"] > goal, "it has caught up")  # noqa: B023
        caller.has_gone_on()
        assert caller.results[-1] == old_price, "a standby passes its calls to the old code"
        last.kill()
        bakery.install(last.directory, **prices)
        start_last(last)
        self.wait_until_all_serve()
        caller.has_gone_on()

    def assert_past_is_kept(self, caller, prices):
        caller.stop()
        assert (caller.errors, [price for price, _ in itertools.groupby(caller.results)]) == ([], prices)
        assert self._client.book() == {str(name): price for name, price in enumerate(caller.results)}
        self.wait_until_equal()
        assert [LOGGED_ALARM.findall(output_of(each)) for each in self.all] == [[]] * 3


@pytest.mark.full
@pytest.mark.parametrize("kind", bakery.MACHINES)
def test_an_installed_project_stays_active_in_an_upgrade_and_its_next_deployment_keeps_the_past(
    tmp_path, stack, release, kind
):
    servers = Bakeries(tmp_path, stack, release, kind)
    for server in servers.all:
        servers.start_old(server)
    servers.wait_until_all_serve()
    caller = Caller(servers.order_and_read)
    stack.callback(caller.stop)
    upgrade(servers, caller, servers.wait_until_well)
    servers.wait_until_well()
    # A typed class's first edit after the upgrade needs a higher version.
    servers.deploy([(server, servers.start_new) for server in servers.all], caller, net=200, fee=15, version=2)
    servers.assert_past_is_kept(caller, [110, 235])


@pytest.mark.full
@pytest.mark.parametrize("kind", bakery.MACHINES)
def test_a_deployment_in_a_mixed_cluster_keeps_the_past(tmp_path, stack, release, kind):
    """Each release runs the old code once, while a standby of the other release passes calls to it."""
    servers = Bakeries(tmp_path, stack, release, kind)
    starts = [*zip(servers.all, [servers.start_new, servers.start_old, servers.start_old], strict=True)]
    for server, start in starts:
        start(server)
    servers.wait_until_well()
    caller = Caller(servers.order_and_read)
    stack.callback(caller.stop)
    caller.has_gone_on()
    servers.deploy(starts, caller, net=200, fee=15)
    servers.deploy(starts[::-1], caller, net=300, fee=1)
    servers.assert_past_is_kept(caller, [110, 235, 331])


def freeze_the_leader(site, batches, others):
    """Freeze it during a batch. Thaw it when all programs have gone on without it, and `raftctl` has named it."""
    batches.has_begun_a_batch()
    leader = site.leader()
    site.processes[leader].send_signal(signal.SIGSTOP)
    site.wait_for_health(f"Degraded: 1 of 3 voters is down ({Hosts.address(leader)}:29922")
    for program in others:
        program.has_gone_on(4)
    batches.has_begun_a_batch()
    site.processes[leader].send_signal(signal.SIGCONT)
    site.wait_for_health("Healthy")


def places(calls):
    return [call["place"] for call in calls if call["outcome"] == "done"]


@pytest.mark.full
@pytest.mark.cold
def test_a_busy_cluster_behind_haproxy_serves_all_clients_in_an_upgrade_and_with_a_frozen_leader(
    tmp_path, stack, release
):
    if reason := balancer.why_not_possible():
        pytest.skip(reason)
    site = mill_site.Site(tmp_path, stack, release, "min_election_timeout=500", "max_election_timeout=1000")
    site.wait_for_health("Healthy")
    others = [site.program("holder", "holder"), site.program("quiet", "quiet"), site.program("quiet", "old", release)]
    for program in others:
        program.has_gone_on()
    batches = site.program("batches", "batches")
    batches.has_gone_on()
    first_backup = site.backup("first")

    waiting = [*balancer.SERVERS]
    while waiting:
        number = min(waiting, key=lambda each: each == site.leader())
        waiting.remove(number)
        terminate(site.processes[number])
        site.start(number)
        site.wait_for_health("Healthy")
        if len(waiting) == 2:
            freeze_the_leader(site, batches, others)
    assert site.raftctl("members").count(f" {txraft.__version__} ") == 3

    newcomer = site.program("quiet", "newcomer")
    newcomer.has_gone_on()
    shared_batch = batches.has_begun_a_batch()
    freeze_the_leader(site, batches, [*others, newcomer])
    hasty = site.program("hasty", "hasty")
    hasty.has_gone_on()
    hasty_calls = hasty.stop()
    second_backup = site.backup("second")

    batch_calls = batches.stop()
    newcomer_calls = newcomer.stop()
    calls = [*batch_calls, *newcomer_calls, *(call for program in others for call in program.stop())]
    assert [call for call in calls if call["outcome"] != "done"] == []
    ground = site.backup("last")
    assert len({*ground}) == len(ground), "no command runs twice"
    done = [call for call in [*calls, *hasty_calls] if call["outcome"] == "done"]
    assert [ground[place] for place in places(done)] == [call["sack"] for call in done]
    refused = {call["sack"] for call in hasty_calls if call["outcome"] == "Unavailable"}
    assert refused and refused.isdisjoint(ground)
    assert first_backup and ground[: len(first_backup)] == first_backup
    assert ground[: len(second_backup)] == second_backup and len(second_backup) > max(places(hasty_calls), default=0)

    # A batch is sent at once. Without turns, a later call would wait for all of it.
    shared = places(call for call in batch_calls if call["batch"] == shared_batch)
    assert sum(min(shared) < place < max(shared) for place in places(newcomer_calls)) >= 4
    assert site.raftctl("check").startswith("Replicas: equal")
    site.wait_for_health("Healthy")
    assert [LOGGED_ALARM.findall(site.log(number)) for number in balancer.SERVERS] == [[]] * 3


@pytest.mark.parametrize("majority", ["old", "new"])
def test_a_version_and_a_migration_begin_in_a_mixed_cluster(tmp_path, stack, release, monkeypatch, majority):
    """The migration begins only if both releases compute the same offer, which covers the schemas and a moved enum."""
    monkeypatch.syspath_prepend(YARDS)
    servers = Servers(tmp_path, stack, release, "state_machine=yard:Yard", port_key="client_port")
    most, last = (servers.start_old, servers.start_new)[:: 1 if majority == "old" else -1]
    starts = [*zip(servers.all, [most, most, last], strict=True)]
    for server, start in starts:
        for module in YARDS.glob("*.py"):
            # The migration doesn't refer to the renumbered enum, so it needs the line that accepts the edit.
            text = module.read_text().replace(
                "        table, index, *_ =", "        _ = Stage\n        table, index, *_ ="
            )
            (server.directory / module.name).write_text(text)
        start(server)
    yard = importlib.import_module("yard")
    machine = stack.enter_context(connect(yard.Yard, servers.client_addresses, timeout=DEADLINE_S))
    assert machine.order(yard.Order("ann")) == 1
    servers.wait_until_all_serve()

    def deploy(module, version):
        for server, start in starts:
            terminate(server.process)
            path = server.directory / "raft.conf"
            path.write_text(re.sub(r"\w+:Yard", f"{module}:Yard", path.read_text()))
            start(server)
            servers.wait_until_caught_up()
        wait_until(lambda: all(servers.active_version(each) == version for each in servers.all), "the new version")
        servers.wait_until_all_serve()

    deploy("yard_2", 2)
    assert machine.attempt("SELECT * FROM tags") == "[]"
    deploy("yard_3", 3)
    assert machine.order(yard.Order("bob")) == 2
    assert machine.attempt("SELECT id, customer FROM orders ORDER BY id") == "[(1, 'ann'), (2, 'bob')]"
    servers.wait_until_equal()
    assert [LOGGED_ALARM.findall(output_of(each)) for each in servers.all] == [[]] * 3


@pytest.mark.full
@pytest.mark.parametrize("is_raftctl_old", [True, False], ids=["old raftctl", "old servers"])
def test_raftctl_operates_a_cluster_of_the_other_release(tmp_path, stack, release, is_raftctl_old):
    servers = Servers(tmp_path, stack, release, "state_machine=coordinator", port_key="client_port")
    for server in servers.all:
        (servers.start_new if is_raftctl_old else servers.start_old)(server)
    servers.wait_until_healthy()
    first, second, third = servers.all
    servers.let_lead(second)
    second_id, third_id = (f"127.0.0.1:{server.rpc_port}" for server in (second, third))

    def raftctl(*words, status=0):
        found, said = servers.raftctl(first, *words, release=release if is_raftctl_old else None)
        assert found == status and "Traceback" not in said, said
        return said

    assert raftctl("health").startswith("Healthy")
    assert second_id in raftctl("status") and third_id in raftctl("members")
    raftctl("why")
    assert raftctl("lock", "report", "--once-per", "1h", "--give-back", "--", "sh", "-c", "exit 3", status=3) == ""
    assert [raftctl("jobs", "put", payload) for payload in "xy"] == ["1\n", "2\n"]
    raftctl("jobs", "cancel", "1")
    assert "1 (all due)" in raftctl("jobs")
    assert "jobs.put" in raftctl("log", "--grep", "jobs.put")
    assert raftctl("check").startswith("Replicas: equal")
    raftctl("snapshot")
    assert "verified" in raftctl("backup", "copy").lower()
    raftctl("transfer", third_id)
    assert servers.status(third)["role"] == "leader"
    raftctl("remove", second_id)
    assert second_id not in raftctl("members")
