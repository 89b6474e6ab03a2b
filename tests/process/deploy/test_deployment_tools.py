"""What operators see and do around a deployment, with real servers."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys

import pytest

from tests.support.deployed import LIMITED, OLD, VERSION_2, balance, client_of, deploy, deposit_5020, stop
from tests.support.observed import CALM, chromium
from tests.support.processes import DEADLINE_S, RAFTCTL, ROOT, TWISTD, environment, run, started, wait_until

pytestmark = [pytest.mark.process, pytest.mark.full]

RENAMED = OLD.replace("balances", "cents") + "\n    version = 2\n"
"""No server accepts it without a migration."""
MIGRATED = RENAMED.replace("from txraft import Machine,", "import bank_v1\nfrom txraft import migration, Machine,") + (
    "\n    @migration\n    def from_1(self, old: bank_v1.Bank) -> None:\n        self.cents = dict(old.balances)\n"
)
SHOP = (ROOT / "tests" / "support" / "reporting_shop.py").read_text()


def check_config(server, source):
    """Check a class from another directory, as before a deployment."""
    directory = server.directory.parent / "release"
    directory.mkdir(exist_ok=True)
    (directory / "bank.py").write_text(source)
    (directory / "bank_v1.py").write_text(OLD)
    command = [TWISTD[0], "-B", *TWISTD[1:], "raftcore", "--config", server.directory / "raft.conf", "--check-config"]
    return run(command, directory)


def files_of(server):
    return {path: path.read_bytes() for path in (server.directory / "raft-data").rglob("*") if path.is_file()}


def test_check_config_refuses_a_class_that_does_not_fit_the_log_or_the_snapshot(tmp_path, stack):
    [server] = deploy(tmp_path, stack, 1)
    deposit_5020(server)
    for is_running in (True, False):
        before = files_of(server)
        refused = check_config(server, RENAMED)
        assert refused.returncode == 1
        assert re.fullmatch(r".*raft.conf:\d+: the class doesn't fit the data in .*balances.*\n", refused.stderr, re.S)
        changed, same, migrated = (check_config(server, source) for source in (LIMITED, OLD, MIGRATED))
        assert [each.returncode for each in (changed, same, migrated)] == [0, 0, 0]
        assert "note: the code has changed (in bank)" in changed.stdout
        assert not re.search("note:|warning: the code", same.stdout)
        [note] = re.findall("(?:note:|warning: the code).*", migrated.stdout)
        assert note.startswith("note: version 1 is active, and this class has version 2.")
        if is_running:
            stop(server)
        else:
            assert files_of(server) == before


@pytest.mark.parametrize("place", ["log", "snapshot", "migration"])
@pytest.mark.parametrize("is_embedded", [False, True], ids=["twistd", "embedded"])
def test_no_start_blames_an_entry_for_a_refused_class(tmp_path, stack, place, is_embedded):
    [server] = deploy(tmp_path, stack, 1)
    deposit_5020(server)
    good, bad, why = OLD, RENAMED, "balances"
    if place == "migration":
        # The log has the switch, and there is no snapshot after it: this one fails.
        good, bad, why = MIGRATED, MIGRATED.replace("dict(old.balances)", "dict.fromkeys(old.balances, 0)"), "another"
        stop(server)
        (server.directory / "bank_v1.py").write_text(OLD)
        (server.directory / "bank.py").write_text(MIGRATED)
        without = "from txraft.node.snapshots.keeper import SnapshotKeeper as k; "
        without += "from twisted.internet.defer import Deferred; k.take = lambda *_: Deferred(); "
        command = [sys.executable, "-B", "-c", without + TWISTD[-1], "-n", "--pidfile=", "raftcore"]
        server.process = stack.enter_context(started(command, server.directory))
        server.wait_for("version 2 of Bank is active")
        assert balance(server) == 5020
    stop(server) if place == "snapshot" else server.kill()

    if is_embedded:
        (server.directory / "bank.py").write_text(bad)
        program = (
            "import asyncio, bank, txraft\n"
            "async def main():\n"
            "    async with txraft.serve('raft.conf', bank.Bank) as server:\n"
            "        await server.call(bank.Bank.balance, 'ann')\n"
            "asyncio.run(main())"
        )
        said = run([sys.executable, "-B", "-c", program], server.directory).stderr
    else:
        server.start(bad)
        assert server.process.wait(DEADLINE_S) == 1
        said = server.output
    assert why in said.splitlines()[-1] if is_embedded else why in said

    server.start(good)
    assert balance(server) == 5020
    assert not re.search("--skip-failing|the last start", said + server.output)


def test_status_members_and_the_dashboard_show_who_has_which_code(tmp_path, stack):
    old, other, new = deploy(tmp_path, stack, settings=("state_machine=bank:Bank", *CALM))
    deposit_5020(old)
    stop(new)
    new.start(VERSION_2)
    new.wait_until_ready()

    answer = json.loads(new.raftctl("members", "--json").stdout)
    members = {member["server_id"]: member for member in answer["members"]}
    active, changed = members[old.server_id]["fingerprint"], members[new.server_id]["fingerprint"]
    assert answer["machine"] == {"name": "Bank", "version": "1", "fingerprint": active, "is_atomic": True}
    facts = [
        (members[each.server_id]["machine_version"], members[each.server_id]["has_active_code"])
        for each in (old, other, new)
    ]
    assert facts == [("1", True), ("1", True), ("2", False)]
    status, table = new.raftctl("status").stdout, old.raftctl("members").stdout
    assert re.search(rf"(?m)^machine +Bank v1, code {active}$", status)
    assert table.endswith(f"\nActive: Bank v1, code {active}\n")
    for text in (status, table):
        assert re.search(rf"(?m)^{old.server_id} .* v1 +active$", text)
        assert re.search(rf"(?m)^{new.server_id} .* v2 +changed \({changed}\), on standby$", text)

    browser = stack.enter_context(chromium(tmp_path / "profile"))
    browser.open(new)
    browser.shows("#machine", f"Active: Bank v1 · code {active}")
    browser.shows(f'[data-key="{old.server_id}"] .machine', "Bank v1 · active code")
    browser.shows(f'[data-key="{new.server_id}"] .machine.changed', f"Bank v2 · changed code {changed}")
    assert browser.errors() == []


def test_raftctl_works_at_a_server_on_standby(tmp_path, stack):
    *_, standby = deploy(tmp_path, stack, source=SHOP, settings=["state_machine=bank:Shop"])
    stop(standby)
    standby.start(SHOP.replace("Thank you", "Thanks"))
    standby.wait_until_ready()

    def succeeds(*arguments):
        done = standby.raftctl(*arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    locked = run([*RAFTCTL, "lock", "x", "--server", f"127.0.0.1:{standby.http_port}", "--", "echo", "hi"], tmp_path)
    assert locked.stdout == "hi\n", locked.stderr
    assert json.loads(succeeds("jobs", "--json"))["parts"]["mails"] == "jobs"
    succeeds("jobs", "failed")
    succeeds("jobs", "retry", "--all")
    succeeds("user", "add", "default", "--no-password")
    assert "default" in succeeds("user", "list")
    assert "verified" in succeeds("backup", "leader.backup")
    assert "has everything" in succeeds("snapshot")
    assert "verified" in succeeds("backup", "own.backup", standby.server_id)
    assert "NOT purged" not in succeeds("snapshot", "--purge")


def test_offline_commands_keep_a_clean_stop_and_changed_code_takes_over_a_backup(tmp_path, stack):
    [server] = deploy(tmp_path, stack, 1)
    deposit_5020(server)
    assert server.raftctl("backup", "bank.backup").returncode == 0
    with client_of(server) as bank:
        bank.deposit("ann", 2000)
    stop(server)

    def offline(*arguments):
        done = run([*RAFTCTL, *arguments], server.directory)
        assert done.returncode == 0, done.stderr
        return done.stdout

    data = server.directory / "raft-data"
    note = (data / "stopped").read_text()
    assert "BAD" not in offline("verify", "raft-data")
    assert re.search(r"(?m)^\d+ term \d+ check activate code \w{12} from entry 1$", offline("log", "raft-data"))
    assert "Nothing to do" in offline("recover")
    assert (data / "stopped").read_text() == note

    data.rename(server.directory / "old-data")
    (server.directory / "bank.py").write_text(RENAMED)
    refused = run([*RAFTCTL, "restore", "bank.backup", "--config", "raft.conf"], server.directory)
    assert refused.returncode == 1 and "balances" in refused.stderr
    (server.directory / "bank.py").write_text(VERSION_2)
    offline("restore", "bank.backup", "--config", "raft.conf")
    server.start()
    assert balance(server) == 5020
    wait_until(lambda: "Active: Bank v2" in server.raftctl("members").stdout, "the new version is active")


HELPERS = """
import sys, threading
from bank import Shop
from txraft.client import connect, watch

def say(*words):
    sys.stdout.write(" ".join(map(str, words)) + "\\n")
    sys.stdout.flush()

def work():
    for job in connect(Shop, sys.argv[1]).mails.work():
        with job:
            say("job", job.payload.split()[-1])

def look():
    for orders in watch(connect(Shop, sys.argv[1]).unreported):
        say("seen", len(orders))

for each in (work, look):
    threading.Thread(target=each, daemon=True).start()
with connect(Shop, sys.argv[1]) as shop, shop.locks.hold("report") as lock:
    say("holding")
    for line in sys.stdin:
        shop.order(line.strip())
        shop.note_report(0, lock.token)
"""


def test_workers_holders_and_watches_go_on_through_a_rolling_deployment(tmp_path, stack):
    servers = deploy(tmp_path, stack, source=SHOP, settings=["state_machine=bank:Shop"])
    (tmp_path / "bank.py").write_text(SHOP)
    said = tmp_path / "said"
    command = [sys.executable, "-c", HELPERS, f"127.0.0.1:{servers[0].client_port}"]
    output = stack.enter_context(said.open("w"))
    program = subprocess.Popen(
        command, cwd=tmp_path, env=environment(), stdin=subprocess.PIPE, stdout=output, stderr=output, bufsize=0
    )
    stack.enter_context(program)
    stack.callback(program.kill)
    orders = []

    def order():
        orders.append(len(orders) + 1)
        program.stdin.write(b"%d\n" % orders[-1])
        lines = {f"job {orders[-1]}", f"seen {orders[-1]}"}
        wait_until(
            lambda: lines <= {*said.read_text().splitlines()} or "Error" in said.read_text(), "the order is done"
        )
        assert "Traceback" not in said.read_text()

    order()
    for server in servers:
        stop(server)
        order()
        server.start(SHOP.replace("self.reported += count", "self.reported += max(count, 0)"))
        server.wait_until_ready()
        order()
    program.stdin.close()
    # `note_report` raises if the lock was lost.
    assert program.wait(DEADLINE_S) == 0, said.read_text()
    assert re.findall(r"job (\d+)", said.read_text()) == [*map(str, orders)]
    wait_until(lambda: servers[0].raftctl("members").stdout.count(" active\n") == 3, "the new code is active")


def test_the_dashboard_names_the_distributions_and_the_switch(tmp_path, stack):
    def install(server, version="1.4.0"):
        for old in server.directory.glob("*.dist-info"):
            shutil.rmtree(old)
        (info := server.directory / f"bank-{version}.dist-info").mkdir()
        (info / "METADATA").write_text(f"Name: bank\nVersion: {version}\n")
        (info / "RECORD").write_text("bank.py,,\n")

    servers = deploy(tmp_path, stack, settings=("state_machine=bank:Bank", *CALM), prepare=install)
    deposit_5020(*servers)
    browser = stack.enter_context(chromium(tmp_path / "profile"))
    for server in servers:
        stop(server)
        install(server, "1.5.0")
        server.start(LIMITED)
        server.wait_until_ready()
        if server is servers[0]:
            browser.open(server)
            browser.shows("#machine", "(bank 1.4.0)")
            browser.shows(".machine.changed", "(bank 1.5.0)")
    browser.shows("#machine", "(bank 1.5.0)")
    browser.shows("#more", "Show all")
    browser.find("#more").click()
    browser.shows('#events [data-state="code"]', "The cluster has switched to code")
    assert browser.errors() == []
