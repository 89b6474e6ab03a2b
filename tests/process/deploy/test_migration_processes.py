"""Migrations with real servers, whose files are replaced as in a deployment."""

import contextlib
import pathlib
import threading
from datetime import timedelta

import pytest

import txraft
from tests.support.migrating import bank, bank_v1
from tests.support.processes import RAFTCTL, free_ports, run, terminate, wait_until
from tests.support.real_servers import three_servers
from txraft.client import connect
from txraft.errors import StorageError, UpgradePending, WrongVersion
from txraft.parts import Locks

pytestmark = pytest.mark.full

OLD = pathlib.Path(bank_v1.__file__).read_text()
NEW = pathlib.Path(bank.__file__).read_text().replace("from tests.support.migrating import", "import")
METHOD = "    def from_version_1(self, old: bank_v1.Bank) -> None:\n"
RAISING = NEW.replace(METHOD, METHOD + "        old.balances.pop('ann'), old.balances['cleo']\n")
MIGRATION = NEW[NEW.index("    @migration") : NEW.index("    @command")]
ALONE = NEW.replace(MIGRATION, "    migrated_from = 1\n\n").replace("import bank_v1\n", "").replace(" migration,", "")
# On a busy host, shorter timeouts cause so many elections that the cluster isn't "Healthy".
SETTINGS = "state_machine=bank:Bank", "min_election_timeout=1000", "max_election_timeout=2000"
HOUR = timedelta(hours=1)


class Deployment:
    """Three servers with the old bank, which has 5020."""

    def __init__(self, directory, stack, *settings):
        self.directory, self._stack = directory, stack
        self.servers = three_servers(directory, *SETTINGS, *settings, port_key="client_port")
        self._admin = ",".join(map(self._open_admin_port, self.servers))
        self.deploy(OLD)
        addresses = ",".join(f"127.0.0.1:{server.client_port}" for server in self.servers)
        self.old, self.new = (stack.enter_context(connect(each.Bank, addresses, 60)) for each in (bank_v1, bank))
        self.old.deposit("ann", 20)
        self.old.deposit("ann", 5000)
        self.wait_for("health", "Healthy")

    def _open_admin_port(self, server):
        conf, [port] = server.directory / "raft.conf", free_ports(1)
        conf.write_text(conf.read_text().replace("http_server_port=off", f"http_server_port={port}"))
        return f"127.0.0.1:{port}"

    def deploy(self, source, servers=None, kill=False):
        for server in servers or self.servers:
            if server.process is not None:
                server.kill() if kill else terminate(server.process)
        for server in servers or self.servers:
            old_file = server.directory / "bank_v1.py"
            old_file.write_text(OLD) if "bank_v1" in source else old_file.unlink(missing_ok=True)
            (server.directory / "bank.py").write_text(source)
            server.start(self._stack)

    def roll(self, source, servers=None, kill=False):
        for server in servers or self.servers:
            self.deploy(source, [server], kill)
            self.wait_for("health", "Healthy")

    def raftctl(self, *words):
        done = run([*RAFTCTL, *words, "--server", self._admin], self.directory)
        return " ".join((done.stdout + done.stderr).split())

    def wait_for(self, command, text):
        said = []
        try:
            wait_until(lambda: said.append(self.raftctl(command)) or text in said[-1], text)
        except AssertionError:
            pytest.fail("\n".join([said[-1], *self.outputs()]))

    def outputs(self):
        return [(server.directory / "output").read_text() for server in self.servers]

    def wait_for_switch(self):
        self.wait_for("why", "No member needs bank_v1 any more")


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


def test_a_rolling_migration_under_load_keeps_deposits_locks_and_jobs(tmp_path, stack):
    cluster = Deployment(tmp_path, stack)
    token = cluster.old.locks.acquire("report", "mine", HOUR)
    running = cluster.old.mails.claim("worker", HOUR)
    cluster.raftctl("backup", "old.backup")
    results, stopping = [], threading.Event()

    def deposit():
        while not stopping.wait(0.02):
            results.append(cluster.old.deposit("bob", 1))

    thread = threading.Thread(target=deposit)
    thread.start()
    stack.callback(thread.join)
    stack.callback(stopping.set)
    cluster.roll(NEW, cluster.servers[:2])
    assert cluster.old.deposit("ann", 2000) == 7020
    with pytest.raises(UpgradePending):
        cluster.new.total_cents()
    cluster.roll(NEW, cluster.servers[2:])
    cluster.wait_for_switch()
    count = len(results)
    wait_until(lambda: len(results) > count, "the old client goes on")
    stopping.set()
    thread.join()
    assert results == [*range(1, len(results) + 1)]
    cluster.deploy(ALONE, kill=True)
    assert cluster.new.total_cents() == 702_000 + 100 * len(results)
    assert cluster.new.locks.renew("report", token)
    assert cluster.new.mails.job_of("worker").payload == bank.Mail("ann", "hello")
    assert cluster.new.mails.finish(running.id, running.token)
    with pytest.raises(UpgradePending, match=r"doesn't have this Bank\.total"):
        cluster.old.total()
    cluster.wait_for("check", "equal")
    check_backups(cluster, 702_000 + 100 * len(results))


def check_backups(cluster, cents):
    old, new = cluster.directory / "old.backup", cluster.directory / "new.backup"
    cluster.raftctl("backup", "new.backup")
    assert txraft.load_backup(bank_v1.Bank, old).balances == {"ann": 5020}
    loaded = txraft.load_backup(bank.Bank, old)
    assert (type(loaded), loaded.cents) == (bank.Bank, {"ann": 502_000})
    assert loaded.deposit("ann", 1) == 5021
    assert txraft.load_backup(bank.Bank, new).total_cents() == cents
    for machine, path in ((bank_v1.Bank, new), (Locks, old)):
        with pytest.raises(WrongVersion, match=r"backup has the state of bank/\d"):
            txraft.load_backup(machine, path)
    old.write_bytes(old.read_bytes()[:-1])
    with pytest.raises(StorageError):
        txraft.load_backup(bank.Bank, old)


def test_a_rollback_and_then_a_deployment_on_all_servers_after_kill_9(tmp_path, stack):
    cluster = Deployment(tmp_path, stack)
    cluster.deploy(NEW, cluster.servers[:2], kill=True)
    assert cluster.old.deposit("ann", 2000) == 7020
    cluster.deploy(OLD, cluster.servers[:2], kill=True)
    assert cluster.old.deposit("ann", 2000) == 9020
    cluster.deploy(NEW, kill=True)
    cluster.wait_for_switch()
    assert cluster.new.total_cents() == 902_000
    with pytest.raises(bank.Refused):
        cluster.new.deposit("ann", 2000)


def test_health_shows_a_method_that_raises_and_a_corrected_one_follows(tmp_path, stack):
    cluster = Deployment(tmp_path, stack)
    cluster.deploy(RAISING)
    cluster.wait_for("health", "KeyError: 'cleo' (bank.py:")
    assert cluster.old.deposit("ann", 2000) == 7020
    cluster.roll(NEW, kill=True)
    cluster.wait_for_switch()
    assert cluster.new.total_cents() == 702_000


def test_a_method_that_never_returns_is_ended_and_an_operator_tries_again(tmp_path, stack):
    cluster = Deployment(tmp_path, stack, "snapshot_child_timeout=3000")
    assert "No migration has failed" in cluster.raftctl("migrate")
    cluster.deploy(NEW.replace(METHOD, METHOD + "        while 'cleo' not in old.balances: pass\n"))
    cluster.wait_for("health", "must end within snapshot_child_timeout")
    cluster.old.deposit("cleo", 2000)
    assert "migration of Bank from version 1 to 2" in cluster.raftctl("migrate")
    cluster.wait_for_switch()
    assert cluster.new.total_cents() == 702_000
