"""
A release before the previous one can't run beside this one, but its data opens after a stop of all servers.

Each old server is a real one, from the repository's history.
"""

from __future__ import annotations

import itertools
import re
import runpy
import shutil
import signal

import pytest

import txraft
from tests.releases import bakery
from tests.releases.upgrading import OldClient, Servers, checked_out, output_of
from tests.support import joining
from tests.support.processes import DEADLINE_S, RAFTCTL, ROOT, ask, converse, run, terminate, wait_until
from tests.support.real_servers import Writer, assert_all_is_there
from tests.support.releases import PREVIOUS, REFUSED, RELEASES, numbers_of, server_command
from tests.support.rollouts import LOGGED_ALARM
from txraft.client import connect
from txraft.storage.files import FileSystem
from txraft.storage.snapshot_file import verify

pytestmark = [pytest.mark.process, pytest.mark.gate]

TIMEOUTS = "min_election_timeout=500", "max_election_timeout=1000"


@pytest.fixture
def release(request, tmp_path_factory):
    """The directory of a release, which is named like it. By default, that is the newest refused release."""
    return checked_out(getattr(request, "param", REFUSED), tmp_path_factory)


def has(release, first):
    """Return whether a release has what the release `first` has introduced."""
    return numbers_of(release.name) >= numbers_of(first)


def start_old(servers):
    for server in servers.all:
        servers.start_old(server)
    servers.wait_until_caught_up()


# -- the refusal


def refusal_of(server_id):
    return (
        f"'{server_id}' runs a release of txraft before {PREVIOUS}, but its peer runs {txraft.__version__}, and needs "
        f"{PREVIOUS} or later: upgrade txraft on '{server_id}'. No data is lost"
    )


def id_of(server):
    return f"127.0.0.1:{server.rpc_port}"


def wait_for_refusal(old, new):
    refusal = refusal_of(id_of(old))
    wait_until(lambda: refusal in output_of(old) and refusal in output_of(new), "both sides log the reason")


def health_when_down(servers, server, old_servers):
    """Return what `raftctl health` prints once the verdict has the refusal of each old server."""

    def has_refusals():
        verdict = str(servers.status(server).get("verdict"))
        return all(f"upgrade txraft on '{id_of(old)}'" in verdict.replace("\\", "") for old in old_servers)

    wait_until(has_refusals, "the verdict names the old servers")
    return " ".join(servers.raftctl(server, "health")[1].split())


def test_a_refused_release_is_told_why_and_its_upgrade_loses_no_write(tmp_path, stack, release):
    servers = Servers(tmp_path, stack, release, *TIMEOUTS)
    a, b, c = servers.all
    start_old(servers)
    writer = Writer(servers.all)
    stack.callback(writer.stop)
    writer.has_gone_on()

    terminate(a.process)
    servers.start_new(a)
    for old in (b, c):
        wait_for_refusal(old, a)
    health = health_when_down(servers, a, [b, c])
    assert health.startswith("Unavailable") and "recover" not in health, health
    assert f"upgrade txraft on '{id_of(b)}'" in health and f"upgrade txraft on '{id_of(c)}'" in health
    wait_until(lambda: "No answer from" in servers.raftctl(a, "why")[1], "an election fails")
    assert "recover" not in servers.raftctl(a, "why")[1]
    applied_index = servers.status(a)["applied_index"]
    writer.has_gone_on()
    assert servers.status(a)["applied_index"] == applied_index, "only the old servers have the latest writes"

    b.kill()
    servers.start_new(b)
    wait_for_refusal(c, b)
    writer.has_gone_on()
    health = health_when_down(servers, a, [c])
    assert health.startswith("Degraded") and "recover" not in health and "replace" not in health, health

    terminate(c.process)
    servers.start_new(c)
    writer.has_gone_on()
    servers.wait_until_healthy()
    servers.wait_until_equal()
    assert_all_is_there(servers.all, writer.stop())


def assert_bootstrap_is_refused(directory, obstacle):
    done = run([*RAFTCTL, "bootstrap", "--config", "raft.conf"], directory)
    said = " ".join(done.stderr.split())
    assert done.returncode == 1 and obstacle in said and "would create a second cluster" in said, done
    assert "bootstrapping the new" not in (directory / "output").read_text()


def test_a_bootstrap_waits_for_the_upgrade_of_a_listed_server(tmp_path, stack, release):
    """The old server accepts the handshake, so only its release shows that it is running."""
    servers = joining.Servers(tmp_path, stack)
    old_id, new_id = servers.ids[:2]
    servers.start(0, f"servers={old_id},{new_id}", command=server_command(release))
    servers.start(1, f"servers={old_id},{new_id}")
    servers.logs(1, f"link to {old_id}: {re.escape(refusal_of(old_id))}")
    assert_bootstrap_is_refused(tmp_path / "1", f"{old_id} needs an upgrade of txraft")


def test_a_wiped_member_bootstraps_no_second_cluster_beside_a_refused_release(tmp_path, stack, release):
    servers = Servers(tmp_path, stack, release, *TIMEOUTS)
    wiped, *old_servers = servers.all
    start_old(servers)
    wiped.kill()
    shutil.rmtree(wiped.directory / "raft-data")
    (wiped.directory / "output").unlink()
    servers.start_new(wiped)
    for old in old_servers:
        wait_for_refusal(old, wiped)
    assert_bootstrap_is_refused(wiped.directory, "this server")


def test_a_wiped_founder_bootstraps_nothing_once_an_unlisted_old_member_has_connected(tmp_path, stack, release):
    servers = joining.Servers(tmp_path, stack)
    listed = f"servers={servers.ids[0]}"
    for number in range(2):
        servers.start(number, listed, command=server_command(release))
    servers.logs(0, "leader in term")
    servers.raftctl(0, "add", servers.ids[1])
    servers.kill(0)
    shutil.rmtree(tmp_path / "0" / "raft-data")
    (tmp_path / "0" / "output").unlink()
    servers.start(0, listed)
    servers.logs(0, re.escape(refusal_of(servers.ids[1])))
    assert_bootstrap_is_refused(tmp_path / "0", f"{servers.ids[1]} has data")


def test_a_refused_release_gets_the_reason_from_raftctl_add_and_from_auto_join(tmp_path, stack, release):
    servers = joining.Servers(tmp_path, stack)
    listed, old_id = f"servers={servers.ids[0]}", servers.ids[1]
    servers.start(0, listed, "auto_join=yes")
    servers.logs(0, "leader in term")
    servers.start(1, listed, "auto_join=yes", command=server_command(release))
    servers.logs(1, f"can't join a cluster: .*{re.escape(refusal_of(old_id))}")
    added = run([*RAFTCTL, "add", old_id, "--config", "raft.conf"], tmp_path / "0")
    assert added.returncode == 1 and refusal_of(old_id) in " ".join(added.stderr.split()), added
    members = servers.raftctl(0, "members")
    assert servers.ids[0] in members and old_id not in members


# -- a stop of all servers

LEDGER = """\
from txraft import Machine, command, query
from txraft.parts import Jobs  # since 0.3
from txraft.parts import Database  # since 0.4


class Ledger(Machine):
    notes: tuple[str, ...]
    mails: Jobs[str]  # since 0.3
    db: Database = Database("CREATE TABLE rows (text TEXT, secret DEFAULT (hex(randomblob(4))))")  # since 0.4

    @command
    def note(self, text: str) -> str:
        note = f"{text} at {self.now} draws {self.random.random()}"
        note += f", job {self.mails.put(text)}"  # since 0.3
        self.db.execute("INSERT INTO rows (text) VALUES (?)", (text,))  # since 0.4
        note += f", row {self.db.execute('SELECT * FROM rows ORDER BY rowid')[-1]}"  # since 0.4
        self.notes += (note,)
        return note

    @query
    def all_notes(self) -> list[str]:
        return [*self.notes]

    @query  # since 0.4
    def rows(self) -> list[str]:  # since 0.4
        return [f"row {row}" for row in self.db.execute("SELECT * FROM rows ORDER BY rowid")]  # since 0.4
"""
"""A line with a comment is left out for the releases before the one that it names."""

FIRST_PLUGIN = """\
import json

from twisted.application.strports import service
from twisted.internet.protocol import Factory
from twisted.protocols.basic import LineOnlyReceiver
from zope.interface import classImplements, implementer

from bakery.book import Book
from txraft.interfaces import IStateMachine, IStateMachinePlugin

classImplements(Book, IStateMachine)


class Lines(LineOnlyReceiver):
    def __init__(self, node):
        self.node = node

    def lineReceived(self, line):
        answer = self.node.read(b"") if line == b"book" else self.node.propose(line)
        answer.addCallbacks(json.dumps, lambda failure: "error")
        answer.addCallback(lambda text: self.sendLine(text.encode()))


@implementer(IStateMachinePlugin)
class BakeryPlugin:
    name, description = "plain", "Takes orders."

    def build(self, options):
        return Book()

    def service(self, node, machine, options):
        return service(f"tcp:{options['plain_port']}:interface=127.0.0.1", Factory.forProtocol(lambda: Lines(node)))


plugin = BakeryPlugin()
"""
"""The bakery's plugin for the releases before 0.3, which have no `txraft.frontend`."""


def stop_cleanly(servers):
    for server in servers.all:
        server.process.terminate()
    assert [server.process.wait(DEADLINE_S) for server in servers.all] == [-signal.SIGTERM] * 3


def kill(servers):
    for server in servers.all:
        server.process.kill()
    for server in servers.all:
        server.process.wait()


def start_new(servers):
    for server in servers.all:
        servers.start_new(server)
    servers.wait_until_healthy()


def snapshot_meta(servers, server):
    """Let a server take a snapshot of all writes so far, and return its header."""
    servers.wait_until_caught_up()
    return verify(FileSystem(), str(servers.take_snapshot(server))).meta


def upgrade_all(servers, stop, write, check):
    """
    Let the running old servers write, stop them all, and start this checkout on their data. Then crash that, too.

    :param write: makes a few more writes.
    :param check: asserts that the cluster has all writes so far.
    """
    first = servers.all[0]
    write()
    # The first server will start from a snapshot and a log, and each other one from whatever `stop` leaves.
    servers.wait_until_caught_up()
    servers.take_snapshot(first)
    write()
    stop(servers)

    start_new(servers)
    check()
    write()
    earlier = snapshot_meta(servers, first)
    write()
    later = snapshot_meta(servers, first)
    assert 0 < earlier.elapsed_ms < later.elapsed_ms, "the elapsed time runs"
    assert earlier.chain and later.chain != earlier.chain, "the log has checksums"

    kill(servers)
    start_new(servers)
    write()
    check()
    assert [LOGGED_ALARM.findall(output_of(server)) for server in servers.all] == [[]] * 3


def each_release(first):
    """Run a test for each release from `first` on. The gate has only the newest refused release."""
    names = [*RELEASES][[*RELEASES].index(first) :]
    cases = [pytest.param(name, marks=() if name == REFUSED else pytest.mark.full) for name in names]
    return pytest.mark.parametrize("release", cases, indirect=True)


each_stop = pytest.mark.parametrize("stop", [stop_cleanly, kill], ids=["stopped", "killed"])


@each_stop
@each_release("0.1")
def test_a_stop_of_all_servers_keeps_each_key(tmp_path, stack, release, stop):
    servers = Servers(tmp_path, stack, release, *TIMEOUTS)
    start_old(servers)
    written, numbers = {}, itertools.count()

    def write():
        for number in itertools.islice(numbers, 5):
            key, value = f"key{number}", f"value{number}"
            port = servers.all[number % 3].client_port
            ports = itertools.cycle([port, *(server.client_port for server in servers.all)])
            wait_until(lambda: ask(next(ports), f"set {key} {value}").startswith("OK"), "a write")  # noqa: B023
            written[key.encode()] = value.encode()

    def check():
        for server in servers.all:
            answers = converse(server.client_port, [f"get {key.decode()}" for key in written])
            assert answers == [f"OK {value.decode()}" for value in written.values()]

    upgrade_all(servers, stop, write, check)
    servers.wait_until_equal()


@each_stop
@each_release("0.2")
def test_a_stop_of_all_servers_keeps_attributes_jobs_and_rows(tmp_path, stack, release, stop):
    servers = Servers(tmp_path, stack, release, "state_machine=ledger:Ledger", *TIMEOUTS, port_key="client_port")
    lines = [line.partition("  # since ") for line in LEDGER.splitlines()]
    source = "".join(f"{code}\n" for code, _, first in lines if not first or has(release, first))
    for server in servers.all:
        (server.directory / "ledger.py").write_text(source)
    start_old(servers)
    home, addresses, told = servers.all[0].directory, servers.client_addresses, []
    old_client = OldClient(stack, release, home, "ledger:Ledger", addresses)
    kind = runpy.run_path(str(home / "ledger.py"))["Ledger"]
    clients = [lambda text: old_client.call("note", text)]

    def write():
        for _ in range(3):
            told.append(clients[-1](f"note {len(told)}"))

    def check():
        old_client.stop()
        ledger = stack.enter_context(connect(kind, addresses, timeout=DEADLINE_S))
        clients.append(ledger.note)
        assert ledger.all_notes() == told
        if has(release, "0.3"):
            jobs = [(job.id, job.payload) for job in ledger.mails.listing()]
            assert jobs == [(number + 1, f"note {number}") for number in range(len(told))]
        if has(release, "0.4"):
            assert ledger.rows() == [note[note.index("row ") :] for note in told]

    upgrade_all(servers, stop, write, check)
    servers.wait_until_equal()


@each_stop
@each_release("0.1")
def test_a_stop_of_all_servers_keeps_the_state_of_a_plugin(tmp_path, stack, release, stop):
    kind = "digests" if has(release, "0.3") else "plain"
    settings = f"state_machine={bakery.MACHINES[kind]}", *TIMEOUTS
    servers = Servers(tmp_path, stack, release, *settings, port_key=bakery.port_key(kind))
    for server in servers.all:
        server.paths = (packages := bakery.install(server.directory),)
        if kind == "plain":
            (packages / "bakery" / "plain_plugin.py").write_text(FIRST_PLUGIN)
            (packages / "twisted" / "plugins" / "bakery_compared.py").unlink()
    start_old(servers)
    clients, told = [bakery.LineClient([server.client_port]) for server in servers.all], {}
    any_server = bakery.LineClient([server.client_port for server in servers.all])

    def write():
        for name in [f"order {len(told) + number}" for number in range(3)]:
            told[name] = any_server.order(name)

    def check():
        assert [client.book() for client in clients] == [told] * 3

    upgrade_all(servers, stop, write, check)
    if kind == "digests":
        servers.wait_until_equal()


# -- old import paths in stored code

OLD_BANK = """\
from txraft.typed.machine import Machine, command, query


class Bank(Machine):
    dollars: int

    @command
    def deposit(self, amount: int) -> int:
        self.dollars += amount + 1
        return self.dollars

    @query
    def balance(self) -> int:
        return self.dollars
"""
CORRECTED_BANK = OLD_BANK.replace("txraft.typed.machine", "txraft").replace("amount + 1", "amount")
"""It also drops the bonus, so only the archived code replays the old deposits to the same balance."""
MIGRATED_BANK = """\
import bank_v1
from txraft import Machine, migration, query


class Bank(Machine):
    version = 2
    cents: int

    @migration
    def from_version_1(self, old: bank_v1.Bank) -> None:
        self.cents = 100 * old.dollars

    @query
    def in_cents(self) -> int:
        return self.cents
"""
last_with_old_paths = pytest.mark.parametrize("release", ["0.14"], indirect=True)


def install(servers, source):
    for server in servers.all:
        (server.directory / "bank.py").write_text(source)
        (server.directory / "rates.py").write_text("")


def crashed_bank(directory, stack, release, source=OLD_BANK):
    """Return servers that have run this source, and were killed with a balance of 32."""
    servers = Servers(directory, stack, release, "state_machine=bank:Bank", *TIMEOUTS, port_key="client_port")
    install(servers, source)
    start_old(servers)
    client = OldClient(stack, release, servers.all[0].directory, "bank:Bank", servers.client_addresses)
    assert [client.call("deposit", amount) for amount in (10, 20)] == [11, 32]
    client.stop()
    servers.wait_until_all_serve()
    kill(servers)
    return servers


@last_with_old_paths
def test_an_old_import_path_works_in_the_source_archive_that_replays_the_log(tmp_path, stack, release):
    servers = crashed_bank(tmp_path, stack, release)
    install(servers, CORRECTED_BANK)
    start_new(servers)
    kind = runpy.run_path(str(servers.all[0].directory / "bank.py"))["Bank"]
    with connect(kind, servers.client_addresses, timeout=DEADLINE_S) as bank:
        assert (bank.balance(), bank.deposit(5)) == (32, 37)
    servers.wait_until_equal()
    assert [LOGGED_ALARM.findall(output_of(server)) for server in servers.all] == [[]] * 3


@pytest.mark.parametrize(
    ("source", "copy"), [(OLD_BANK, "bank_v1.py"), (f"import rates\n{OLD_BANK}", "bank_v1")], ids=["file", "package"]
)
@last_with_old_paths
def test_an_old_import_path_works_in_the_copy_that_a_migration_reads(tmp_path, stack, release, source, copy):
    servers = crashed_bank(tmp_path, stack, release, source)
    home = servers.all[0].directory
    run(["env", f"PYTHONPATH={release}", *RAFTCTL, "copy-code", "bank:Bank"], home).check_returncode()
    for server in servers.all[1:]:
        (shutil.copy if copy.endswith(".py") else shutil.copytree)(home / copy, server.directory / copy)
    install(servers, MIGRATED_BANK)
    start_new(servers)
    wait_until(lambda: all(servers.active_version(each) == 2 for each in servers.all), "the migration")
    kill(servers)
    start_new(servers)
    assert OldClient(stack, ROOT, home, "bank:Bank", servers.client_addresses).call("in_cents") == 3200
    servers.wait_until_equal()
    assert [LOGGED_ALARM.findall(output_of(server)) for server in servers.all] == [[]] * 3
