"""Real servers never load a backup unconverted, and a restored one runs no command before its migrations."""

import shutil

import pytest

from tests.support.deployed import deploy, stop
from tests.support.processes import DEADLINE_S, RAFTCTL, TWISTD, run, wait_until

pytestmark = pytest.mark.full

DOLLARS = """
from txraft import Machine, command, migration
from txraft.parts import Database, Locks

class Bank(Machine):
    total: int
    locks: Locks
    db: Database = Database("CREATE TABLE notes (text TEXT);")

    @command
    def deposit(self, amount: int) -> int:
        self.total += amount
        return self.total
"""
FORGETFUL = f"{DOLLARS}    version = 2\n"
MARKED = f"{FORGETFUL}    migrated_from = 1\n"
CENTS = f"""import bank_v1{FORGETFUL}
    @migration
    def from_1(self, old: bank_v1.Bank) -> None:
        self.total = 100 * old.total
"""
FAULTY = CENTS.replace("100 * old.total", "str(old.total)")


def deposit(server, amount):
    return server.raftctl("call", "deposit", str(amount)).stdout.strip()


def restore(server, source, *options):
    shutil.rmtree(server.directory / "data", ignore_errors=True)
    (server.directory / "bank.py").write_text(source)
    command = [RAFTCTL[0], "-B", *RAFTCTL[1:], "restore", "old.backup", *(options or ("--config", "raft.conf"))]
    return run(command, server.directory)


def restore_unchecked(server, source):
    assert restore(server, source, "--data-dir", "data", "--server-id", server.server_id).returncode == 0


def refusal(server, source):
    server.start(source)
    assert server.process.wait(DEADLINE_S) == 1
    return server.output


@pytest.fixture
def server(tmp_path, stack):
    """A stopped server with 5 dollars, and a backup of them."""
    pytest.importorskip("apsw")
    [server] = deploy(tmp_path, stack, 1, DOLLARS, ("state_machine=bank:Bank", "data_dir=data"))
    stack.callback(lambda: print(server.output))
    assert deposit(server, 5) == "5"
    assert server.raftctl("backup", "old.backup").returncode == 0
    stop(server)
    (server.directory / "bank_v1.py").write_text(DOLLARS)
    return server


def test_a_deleted_migration_leaves_a_line_that_refuses_older_backups(server):
    server.start(CENTS)
    server.wait_for("No member needs bank_v1")
    stop(server)
    assert "Write `migrated_from = 1`" in refusal(server, FORGETFUL)
    checked = run([TWISTD[0], "-B", *TWISTD[1:], "raftcore", "-c", "raft.conf", "--check-config"], server.directory)
    assert "Write `migrated_from = 1`" in checked.stderr
    server.start(MARKED)
    server.wait_until_ready()
    assert deposit(server, 1) == "501"
    stop(server)

    assert "no longer has the migration from version 1" in restore(server, MARKED).stderr
    assert not (server.directory / "data").exists()
    restore_unchecked(server, MARKED)
    assert "no longer has the migration from version 1" in refusal(server, MARKED)
    server.start(CENTS)
    server.wait_until_ready()
    assert deposit(server, 300) == "800"


def test_a_restore_tries_the_migration_first(server):
    assert "its migration fails: ValueError" in restore(server, FAULTY).stderr
    assert not (server.directory / "data").exists()
    assert restore(server, CENTS).returncode == 0
    server.start()
    server.wait_until_ready()
    assert deposit(server, 300) == "800"


@pytest.mark.parametrize(("source", "total"), [(CENTS, "501"), (DOLLARS, "6")], ids=["corrected", "old"])
def test_commands_are_refused_while_the_migration_of_a_restored_server_fails(server, source, total):
    restore_unchecked(server, FAULTY)
    for _ in range(2):
        server.start()
        wait_until(lambda: "Commands are refused" in server.health(), "the migration has failed")
        assert "restored backup has failed" in server.raftctl("call", "deposit", "300").stderr
        server.kill()
    server.start(source)
    server.wait_until_ready()
    assert deposit(server, 1) == total


def test_a_later_migration_of_a_restored_cluster_does_not_hold_commands(server):
    restore_unchecked(server, FAULTY)
    server.start()
    server.wait_for("Commands are refused")
    stop(server)
    server.start(DOLLARS)
    server.wait_until_ready()
    assert deposit(server, 1) == "6"
    stop(server)
    server.start(FAULTY)
    server.wait_for("The old version keeps running")
    assert deposit(server, 1) == "7"


def test_a_restored_cluster_with_other_members_does_not_hold_commands(tmp_path, stack):
    # `Locks` would make the restored cluster append a command.
    dollars, cents = (each.replace("    locks: Locks\n", "") for each in (DOLLARS, CENTS))
    first, second = deploy(tmp_path, stack, 2, dollars, ("state_machine=bank:Bank", "data_dir=data"))
    assert deposit(first, 5) == "5"
    assert first.raftctl("backup", "old.backup").returncode == 0
    stop(first, second)
    shutil.rmtree(second.directory / "data")
    assert restore(first, dollars).returncode == 0
    first.start()
    second.start()
    first.wait_until_ready()
    assert first.raftctl("add", second.server_id).returncode == 0
    stop(first)
    (first.directory / "bank_v1.py").write_text(dollars)
    first.start(cents)
    first.wait_until_ready()
    assert first.raftctl("transfer", first.server_id).returncode == 0
    assert deposit(first, 1) == "6"
