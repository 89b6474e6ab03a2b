"""Three real servers of an earlier release are upgraded one by one, while a client writes."""

from __future__ import annotations

import contextlib
import importlib
import itertools
import json
import pathlib
import re
import shutil
import signal
import threading
import urllib.request
from datetime import timedelta

import pytest
import redis

import txraft
from tests.releases import bakery, mill_site
from tests.support import balancer
from tests.support.hosts import Hosts
from tests.support.processes import (
    DEADLINE_S,
    RAFTCTL,
    ask,
    free_ports,
    run,
    started,
    terminate,
    wait_until,
)
from tests.support.real_servers import Writer, assert_all_is_there, three_servers
from tests.support.releases import check_out, numbers_of, post_with_key, server_command, since
from tests.support.rollouts import LOGGED_ALARM
from txraft.client import connect
from txraft.parts import Coordinator

pytestmark = [pytest.mark.process, pytest.mark.long]

DEPOT = pathlib.Path(__file__).parent / "data" / "0.3" / "depot.py"
WORKS = pathlib.Path(__file__).parent / "data" / "0.4" / "works.py"
YARDS = pathlib.Path(__file__).parent / "data" / "0.5"


@pytest.fixture(scope="module")
def release(request, tmp_path_factory):
    """A directory with the packages of a release, from the repository's history. It is named like the release."""
    directory = tmp_path_factory.mktemp("release") / request.param
    directory.mkdir()
    return check_out(request.param, directory)


class Servers:
    """Each runs the release or this checkout. A snapshot leaves nothing of the log."""

    def __init__(self, directory, stack, release, *settings, port_key="kv_port"):
        self.all = three_servers(directory, "log_keep_entries=0", *settings, port_key=port_key)
        self._admin_ports = dict(zip((server.rpc_port for server in self.all), free_ports(3), strict=True))
        self._stack, self._release = stack, release
        self.old_snapshot_format = 4 if numbers_of(release.name) >= (0, 4) else 3
        self.old_shows_versions = numbers_of(release.name) >= (0, 3)
        for server in self.all:
            path = server.directory / "raft.conf"
            path.write_text(path.read_text().replace("_port=off", f"_port={self._admin_ports[server.rpc_port]}"))

    def start_old(self, server):
        command = server_command(self._release, *server.paths)
        server.process = self._stack.enter_context(started(command, server.directory))

    def start_new(self, server):
        server.start(self._stack)

    def ask(self, server, route, body=None):
        """Return the answer of the admin port; None if it refuses or is down. `raftctl` would take much longer."""
        url = f"http://127.0.0.1:{self._admin_ports[server.rpc_port]}/v1/{route}"
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(url, data, {"Content-Type": "application/json"})
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=10) as answer:
                return json.load(answer)
        except OSError:
            return None

    def admin_address(self, server):
        return f"127.0.0.1:{self._admin_ports[server.rpc_port]}"

    def status(self, server):
        """Return the server's status; an empty one while it doesn't answer."""
        return self.ask(server, "status") or {"applied_index": 0, "role": ""}

    def snapshot_format(self, server):
        """Let a server take a snapshot, and return the version in that file's header."""
        wait_until(lambda: self.ask(server, "snapshot", {}), "the server takes a snapshot")
        return int.from_bytes(max(server.directory.glob("*/snapshots/*.snapshot")).read_bytes()[16:20])

    def let_lead(self, server):
        def leads():
            for other in self.all:
                if other is not server and self.status(other)["role"] == "leader":
                    self.ask(other, "transfer", {"server": f"127.0.0.1:{server.rpc_port}"})
            return self.status(server)["role"] == "leader"

        wait_until(leads, "the server leads")

    def wait_until_equal(self):
        """Wait for a comparison of the replicas that is newer than this call, and finds all three equal."""
        index = max(self.status(server)["applied_index"] for server in self.all)

        def are_equal():
            for server in self.all:
                status = self.status(server)
                found = status.get("comparison", {})
                if found.get("result") == "equal" and found["index"] >= index and len(found["equal"]) == 3:
                    return True
                if status["role"] == "leader":
                    self.ask(server, "check", {})
            return False

        wait_until(are_equal, "the replicas are found equal")

    def wait_until_all_serve(self):
        """Wait until each server says that all three run the active code, and that nothing is wrong."""

        def is_well(server):
            health = self.ask(server, "health") or {"servers": []}
            serving = [row["has_active_code"] for row in health["servers"]]
            return serving == [True] * 3 and not health["verdict"]["problems"]

        wait_until(lambda: all(map(is_well, self.all)), "all servers run the active code")

    def restart_behind_the_log(self, server, start, writer):
        """Stop a follower, and start it when only a snapshot can help it. Wait until it has caught up."""
        terminate(server.process)
        others = [other for other in self.all if other is not server]
        last_index = max(self.status(other)["last_index"] for other in others)
        writer.has_gone_on()

        def is_gone_from(other):
            self.ask(other, "snapshot", {})
            return self.status(other)["first_index"] > last_index + 1

        for other in others:
            wait_until(lambda other=other: is_gone_from(other), "a snapshot replaces the log")
        goal = self.status(others[0])["applied_index"]
        start(server)
        wait_until(lambda: self.status(server)["applied_index"] > goal, "the follower restores a snapshot")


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
    members = run([*RAFTCTL, "members", "--config", "raft.conf"], c.directory)
    assert (members.returncode, members.stderr) == (0, ""), "today's raftctl understands an old server"
    if servers.old_shows_versions:
        assert txraft.__version__ in members.stdout.split(), "an old server understands today's version"
    servers.let_lead(a)
    servers.restart_behind_the_log(b, servers.start_old, writer)
    while_mixed()
    # Now each write needs both releases.
    c.kill()
    writer.has_gone_on()
    servers.start_new(c)
    assert servers.snapshot_format(a) <= servers.old_snapshot_format
    terminate(b.process)
    writer.has_gone_on()
    servers.start_new(b)
    writer.has_gone_on()
    servers.wait_until_equal()
    wait_until(lambda: servers.snapshot_format(a) == 4, "snapshots get the new format")
    assert not any("Replicas#error" in (each.directory / "output").read_text() for each in servers.all)


@pytest.mark.parametrize("release", since("0.1"), indirect=True)
def test_no_write_is_lost_and_snapshots_pass_between_the_releases(tmp_path, stack, release):
    servers = Servers(tmp_path, stack, release)
    for server in servers.all:
        servers.start_old(server)
    writer = Writer(servers.all)
    stack.callback(writer.stop)
    upgrade(servers, writer)
    assert_all_is_there(servers.all, writer.stop())


@pytest.mark.soak
@pytest.mark.parametrize("release", ["0.7"], indirect=True)
def test_a_read_lease_begins_with_the_last_upgrade_and_keeps_the_old_release_out(tmp_path, stack, release):
    servers = Servers(tmp_path, stack, release)
    *new, old = servers.all
    for server in new:
        with open(server.directory / "raft.conf", "a") as file:
            file.write("read_lease=100ms\n")
        servers.start_new(server)
    servers.start_old(old)
    servers.let_lead(new[0])
    writer = Writer(servers.all)
    stack.callback(writer.stop)
    writer.has_gone_on()
    status = servers.status(new[0])
    assert status["read_lease_ms"] == 0 and "read_lease stays off" in " ".join(servers.ask(new[0], "why")["notes"])
    terminate(old.process)
    before = shutil.copytree(old.directory / "raft-data", tmp_path / "before")
    servers.start_new(old)
    wait_until(lambda: all(servers.status(each).get("read_lease_ms") == 100 for each in servers.all), "the lease is on")
    writer.has_gone_on()
    terminate(old.process)
    shutil.rmtree(old.directory / "raft-data")
    before.rename(old.directory / "raft-data")
    servers.start_old(old)
    assert old.process.wait(DEADLINE_S) == 1
    assert "install txraft 0.8 or later" in (old.directory / "output").read_text()


class Caller:
    """Like `Writer`, for a typed machine. It calls a function again and again, and keeps the results."""

    def __init__(self, call, pause_s=0.005):
        self.results, self.errors = [], []
        self._call, self._pause_s, self._stopping = call, pause_s, threading.Event()
        self._thread = threading.Thread(target=self._work, daemon=True)
        self._thread.start()

    def _work(self):
        try:
            while not self._stopping.wait(self._pause_s):
                self.results.append(self._call())
        except Exception as error:
            self.errors.append(error)

    def has_gone_on(self):
        goal = len(self.results) + 15
        wait_until(lambda: len(self.results) >= goal or self.errors, "more calls")
        assert not self.errors

    def stop(self):
        self._stopping.set()
        self._thread.join()


@pytest.mark.soak
@pytest.mark.parametrize("release", ["0.3"], indirect=True)
def test_each_call_of_a_typed_machine_with_parts_is_applied_once(tmp_path, stack, release, monkeypatch):
    monkeypatch.syspath_prepend(DEPOT.parent)
    servers = Servers(tmp_path, stack, release, "state_machine=depot:Depot", port_key="client_port")
    for server in servers.all:
        shutil.copy(DEPOT, server.directory)
        servers.start_old(server)
    addresses = ",".join(f"127.0.0.1:{server.client_port}" for server in servers.all)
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


@pytest.mark.parametrize("release", since("0.4"), indirect=True)
def test_rows_jobs_and_idempotency_keys_count_once_during_an_upgrade(tmp_path, stack, release, monkeypatch):
    monkeypatch.syspath_prepend(WORKS.parent)
    servers, api_ports = Servers(tmp_path, stack, release, "state_machine=works:Works", port_key="client_port"), []
    for server, port in zip(servers.all, free_ports(3), strict=True):
        api_ports.append(port)
        with (server.directory / "raft.conf").open("a") as file:
            file.write(f"api_port={port}\n")
        shutil.copy(WORKS, server.directory)
        servers.start_old(server)
    addresses = ",".join(f"127.0.0.1:{server.client_port}" for server in servers.all)
    machine = stack.enter_context(connect(importlib.import_module("works").Works, addresses, timeout=DEADLINE_S))
    numbers = itertools.count()

    def order_twice():
        """Also repeat an earlier key, whose answer may have come in the other release's snapshot."""
        number = next(numbers)
        ids = machine.order(f"call {number}"), order_with_key(api_ports, number)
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
    assert machine.counts() == (count, count)
    mails = [f"'Thank you, {way} {number}'" for number in range(count // 2) for way in ("call", "key")]
    assert sorted(each for each in machine.contents() if each.startswith("'Thank")) == sorted(mails)
    servers.wait_until_equal()


@pytest.mark.parametrize("kind", bakery.MACHINES)
@pytest.mark.parametrize("release", since("0.7"), indirect=True)
def test_an_installed_project_stays_active_in_an_upgrade_and_its_next_deployment_keeps_the_past(
    tmp_path, stack, release, kind
):
    has_lease = numbers_of(release.name) >= (0, 8)
    settings = [f"state_machine={bakery.MACHINES[kind]}", *["read_lease=100ms"] * has_lease]
    servers = Servers(tmp_path, stack, release, *settings, port_key=bakery.port_key(kind))
    for server in servers.all:
        server.paths = (bakery.install(server.directory),)
        servers.start_old(server)
    servers.wait_until_all_serve()
    client, names = bakery.client(kind, [server.client_port for server in servers.all], stack), itertools.count()

    def order_and_read():
        name = str(next(names))
        price = client.order(name)
        assert client.book()[name] == price, "a query sees each acknowledged command"
        return price

    def wait_until_well():
        servers.wait_until_all_serve()
        if has_lease:
            wait_until(lambda: all(servers.status(each).get("read_lease_ms") == 100 for each in servers.all), "a lease")

    caller = Caller(order_and_read)
    stack.callback(caller.stop)
    upgrade(servers, caller, wait_until_well)
    wait_until_well()

    def deploy(server):
        bakery.install(server.directory, net=200, fee=15)
        servers.start_new(server)

    *others, last = servers.all
    for server in others:
        terminate(server.process)
        goal = servers.status(last)["applied_index"]
        deploy(server)
        wait_until(lambda server=server, goal=goal: servers.status(server)["applied_index"] > goal, "it has caught up")
    caller.has_gone_on()
    assert {*caller.results} == {110}, "a standby passes its calls to the old code"
    last.kill()
    deploy(last)
    servers.wait_until_all_serve()
    caller.has_gone_on()
    caller.stop()
    assert (caller.errors, [price for price, _ in itertools.groupby(caller.results)]) == ([], [110, 235])
    assert client.book() == {str(name): price for name, price in enumerate(caller.results)}
    servers.wait_until_equal()
    assert [LOGGED_ALARM.findall((each.directory / "output").read_text()) for each in servers.all] == [[]] * 3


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


@pytest.mark.soak
@pytest.mark.cold
@pytest.mark.parametrize("release", ["0.8"], indirect=True)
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


@pytest.mark.soak
@pytest.mark.parametrize("release", ["0.5"], indirect=True)
def test_a_version_and_a_migration_begin_beside_a_member_of_0_5(tmp_path, stack, release, monkeypatch):
    monkeypatch.syspath_prepend(YARDS)
    servers = Servers(tmp_path, stack, release, "state_machine=yard:Yard", port_key="client_port")
    a, b, old = servers.all
    for server in servers.all:
        for module in YARDS.glob("*.py"):
            shutil.copy(module, server.directory)
        servers.start_old(server)
    addresses = ",".join(f"127.0.0.1:{server.client_port}" for server in servers.all)
    machine = stack.enter_context(connect(importlib.import_module("yard").Yard, addresses, timeout=DEADLINE_S))

    def deploy(server, start, module):
        terminate(server.process)
        path = server.directory / "raft.conf"
        path.write_text(re.sub(r"\w+:Yard", f"{module}:Yard", path.read_text()))
        index = max(servers.status(each)["applied_index"] for each in servers.all)
        start(server)
        wait_until(lambda: servers.status(server)["applied_index"] >= index, "the server has caught up")

    def has_new_rules():
        return machine.attempt("SELECT '' AS data, 1 AS number", converts=True) != "DatabaseError"

    assert not has_new_rules()
    servers.wait_until_equal()
    for server in (a, b):
        deploy(server, servers.start_new, "yard_2")
    terminate(old.process)
    assert machine.attempt("SELECT * FROM tags") == "[]", "the version has come with the code"
    deploy(old, servers.start_old, "yard_3")
    for server in (a, b):
        deploy(server, servers.start_new, "yard_3")
    wait_until(lambda: machine.contents()[0] == "3", "the migration")
    assert not has_new_rules()
    servers.wait_until_equal()
    deploy(old, servers.start_new, "yard_3")
    wait_until(has_new_rules, "the new revision")


@pytest.mark.soak
@pytest.mark.parametrize("release", ["0.3"], indirect=True)
def test_each_raftctl_locks_and_shows_jobs_at_each_server_during_and_after_an_upgrade(tmp_path, stack, release):
    servers = Servers(tmp_path, stack, release, "state_machine=coordinator", port_key="client_port")
    new, old, other = servers.all
    for server in servers.all:
        servers.start_old(server)
    servers.wait_until_equal()
    terminate(new.process)
    servers.start_new(new)
    wait_until(lambda: servers.status(new).get("verdict", {}).get("state") == "healthy", "the new server serves")
    names = map(str, itertools.count())

    def raftctl(is_old, command, place, *words):
        done = run([*["env", f"PYTHONPATH={release}"] * is_old, *RAFTCTL, command, *place, *words], tmp_path)
        return done.returncode, done.stdout + done.stderr

    def once(is_old, place, *words):
        return raftctl(is_old, "lock", place, next(names), "--once-per", "1h", *words, "--", "sh", "-c", "exit 3")

    at_new, at_old = (["--server", servers.admin_address(each)] for each in (new, old))
    as_client = ["--connect", f"127.0.0.1:{old.client_port}"]
    assert once(True, at_new) == once(False, at_old) == (3, "")
    for place in (at_new, at_old, as_client):
        said = (
            "raftctl: the failed run counts for this period; --give-back needs this release of txraft on all servers\n"
        )
        assert once(False, place, "--give-back") == (3, said)
    assert [raftctl(False, "jobs", place, "put", "x") for place in (at_new, as_client)] == [(0, "1\n"), (0, "2\n")]
    assert "2 (all due)" in raftctl(False, "jobs", at_old)[1]
    assert raftctl(False, "jobs", at_new, "waiting")[1].count("0 of 10") == 2
    for words in (["cancel", "1"], ["drop", "--force", "1"]):
        assert "install this release of txraft on all servers" in raftctl(False, "jobs", at_new, *words)[1]
        assert "a later release of txraft" in raftctl(False, "jobs", at_old, *words)[1]

    for server in (old, other):
        terminate(server.process)
        servers.start_new(server)
    wait_until(lambda: raftctl(False, "jobs", at_new, "cancel", "1")[0] == 0, "version 2 begins")
    with connect(Coordinator, as_client[1], timeout=DEADLINE_S) as cluster:
        cluster.jobs.put("y", queue="mails", attempts=1)
        job = cluster.jobs.claim("worker", queue="mails")
        cluster.jobs.fail(job.id, job.token, "no such user")
    assert once(True, at_new) == once(False, as_client, "--give-back") == (3, "")
    assert "mails" in raftctl(True, "jobs", at_new)[1]
    assert "no such user" in raftctl(True, "jobs", at_new, "failed")[1]
    assert raftctl(True, "jobs", at_new, "retry", "--all") == (0, "Queued again: 1 failed job.\n")


COUNTS = "for i = 1, 25000 do redis.call('incr', KEYS[1]) end"
"""Too much for the budget of 0.3."""
AT_THE_OLD_BUDGET = 22239


def counted(stack, server):
    """Return how far `COUNTS` comes."""
    client = stack.enter_context(redis.Redis(port=server.client_port, socket_timeout=DEADLINE_S))
    wait_until(lambda: ask(server.client_port, "del n").startswith("OK"), "the server takes writes")
    with contextlib.suppress(redis.ResponseError):
        client.eval(COUNTS, 1, "n")
    return int(client.get("n"))


@pytest.mark.soak
@pytest.mark.parametrize("release", ["0.3"], indirect=True)
def test_the_larger_budget_begins_when_the_last_member_has_left_0_3(tmp_path, stack, release):
    """The old server can't campaign in time, so a new one leads the new cluster, and chooses its first version."""
    servers = Servers(tmp_path, stack, release)
    *new, old = servers.all
    with (old.directory / "raft.conf").open("a") as file:
        file.write("min_election_timeout=30000\nmax_election_timeout=60000\n")
    servers.start_old(old)
    for server in new:
        servers.start_new(server)
    assert [counted(stack, server) for server in (new[0], old)] == [AT_THE_OLD_BUDGET] * 2
    servers.wait_until_equal()

    terminate(old.process)
    assert counted(stack, new[1]) == AT_THE_OLD_BUDGET, "a member that is down may come back with 0.3"
    servers.start_new(old)
    wait_until(lambda: counted(stack, old) == 25000, "version 4 begins")
    servers.wait_until_equal()
