"""`raftctl rehearse` beside real servers, which keep running."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import pathlib
import re
import signal
import socket
import subprocess
import sys
import tempfile
import types

import pytest

from tests.support.deployed import OLD, Deployed, Load, deploy, stop
from tests.support.processes import (
    DEADLINE_S,
    RAFTCTL,
    ask,
    children,
    environment,
    free_ports,
    is_gone,
    run,
    started,
    wait_until,
)
from tests.support.rehearsed import LEASES, WALLET, command_for, edited, rehearse, release, report
from tests.support.releases import check_out, server_command
from tests.support.systems import needs_linux

pytestmark = [pytest.mark.process, pytest.mark.full, needs_linux("Landlock")]

BANK = "state_machine=bank:Bank"
FEE_BUG = edited(WALLET, "fee = 1", "fee = FEES[self.tiers[source]]")
OTHER_ADDRESSES = edited(LEASES, "len(self.leases) + 1", "len(self.leases) % 3 + 1")


def line_of(source, text):
    return f"bank.py:{source[: source.index(text)].count(chr(10)) + 1}"


def call(server, *words, status=0):
    done = server.raftctl("call", *words)
    assert done.returncode == status, done.stdout + done.stderr


def index_of(server, text):
    return int(server.raftctl("log", "--since", "1h", "--grep", text).stdout.split()[0])


def wait_for_digest(server):
    """Wait until the log has a digest after the last command."""
    wait_until(lambda: "the digest of" in server.raftctl("log", "--all", "-n", "1").stdout, "a digest")


def redeploy(server, source):
    stop(server)
    server.start(source)
    server.wait_until_ready()


# -- a typed class


@pytest.fixture(scope="module")
def wallet(tmp_path_factory):
    """A server after calls in sessions, in packs and with keys, and after timers."""
    with contextlib.ExitStack() as stack:
        [api_port] = free_ports(1)
        servers = deploy(tmp_path_factory.mktemp("wallet"), stack, 1, WALLET, [BANK, f"api_port={api_port}"])
        script = f"""
import asyncio, bank, txraft.client as client
from asyncio import gather
async def main():
    async with client.AsyncClient(bank.Bank, "127.0.0.1:{servers[0].client_port}") as connection:
        call = lambda name, *arguments: connection.call(getattr(bank.Bank, name), *arguments)
        await gather(*(call("open", name, "gold" if name == "ann" else "basic") for name in ("bo", "cy", "ann")))
        await gather(*(call("transfer", name, "cy", 2) for name in ["bo", "bo", "ann"] * 10))
        failing = call("transfer", "bo", "cy", 999), call("transfer", "nobody", "cy", 1)
        await gather(*failing, return_exceptions=True)
        await gather(call("accounts"), call("names"), call("hold", "bo"))
        while await call("held"):
            pass
asyncio.run(main())
"""
        done = run([sys.executable, "-c", script], servers[0].directory)
        assert done.returncode == 0, done.stderr
        for _ in range(2):
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", api_port)) as connection:
                body = json.dumps({"source": "cy", "target": "bo", "amount": 5})
                connection.request(
                    "POST", "/call/transfer", body, {"Idempotency-Key": "1", "Content-Type": "application/json"}
                )
                assert connection.getresponse().status == 200
        wait_for_digest(servers[0])
        yield servers[0]


def test_a_fee_rule_that_raises_key_error_is_caught_with_its_line_and_first_call(wallet):
    said = rehearse(wallet, FEE_BUG, status=1)
    assert re.match(r"Replayed 39 commands since \d\d:\d\d, in \d+ s\.\n", said)
    first = f'The first is entry {index_of(wallet, "transfer..ann")}: transfer("ann", "cy", 2)'
    assert f"transfer: 10 of 33 calls now raise KeyError, at {line_of(FEE_BUG, 'FEES[')}. {first}" in said
    assert "The state differs in: balances, entries\n" in said


def test_the_json_report_has_the_same_facts(wallet):
    found = report(wallet, FEE_BUG, status=1)
    bug = found["differences"][0]
    assert (found["ok"], found["commands"], found["differing_parts"]) == (False, 39, ["balances", "entries"])
    assert (bug["method"], bug["raised"], bug["count"], bug["calls"]) == ("transfer", "KeyError", 10, 33)
    assert found["verified_index"] > bug["first_index"]


def test_the_unchanged_release_passes_and_is_named_as_the_active_code(wallet):
    assert "equal the active code" in rehearse(wallet, WALLET, "--same", status=0)


def test_a_refactoring_that_moves_lines_and_builds_a_dict_backwards_passes(wallet):
    source = edited("\n\n" + WALLET, "fee = 1", 'fee = FEES["basic"]', "in self.tiers}", "in reversed(self.tiers)}")
    said = rehearse(wallet, source, "--same", status=0)
    assert "No difference" in said and "active code" not in said


def test_a_deliberate_change_fails_only_with_same(wallet):
    source = edited(WALLET, "fee = 1", "fee = 2")
    assert "95 instead of" not in (said := rehearse(wallet, source, status=0))
    assert re.search(r"transfer: 31 of 33 calls return another result\. .*: .* 96 instead of 97\n", said)
    rehearse(wallet, source, "--same", status=1)


def test_a_new_deliberate_raise_is_no_bug(wallet):
    source = edited(WALLET, "fee = 1", 'fee = 1\n        if source == "ann":\n            raise KeyError(source)')
    assert "10 of 33 calls now raise KeyError. " in rehearse(wallet, source, status=0)


def test_an_old_line_that_misses_a_deliberately_refused_account_is_no_bug(wallet):
    refusal = 'if tier == "gold":\n            raise Refused(tier)\n        self.mails.put'
    found = report(wallet, edited(WALLET, "self.mails.put", refusal), status=0)
    missed = found["differences"][0]
    assert (missed["raised"], missed["is_bug"]) == ("KeyError", False) and missed["bug_at"] and missed["retry_index"]


def test_a_deliberate_refusal_does_not_excuse_a_bug_in_an_old_line(tmp_path, stack):
    source = edited(OLD, "+ amount", "+ amount * RATES[account]") + 'RATES = {"ann": 1, "bo": 1}\n'
    [server] = deploy(tmp_path, stack, 1, source, [BANK])
    call(server, "deposit", "ann", "5000")
    call(server, "deposit", "bo", "1")
    source = edited(source, "amount < 0", "amount > 1000", '"bo"', '"Bo"')
    assert f"now raise KeyError, at {line_of(source, 'RATES[')}. " in rehearse(server, source, status=1)


def test_a_bug_in_a_timer_is_caught(wallet):
    source = edited(WALLET, "def wake(self) -> None:", 'def wake(self) -> None:\n        FEES["late"]')
    bug = report(wallet, source, status=1)["differences"][0]
    assert (bug["method"].split(".")[-1], bug["bug_at"]) == ("wake", line_of(source, 'FEES["late"]'))


VERSION_2 = edited(WALLET, "    locks: Locks", "    locks: Locks\n    paid: dict[str, int]\n    version = 2")


def test_a_higher_version_gets_its_additions_and_rules_first(wallet):
    source = edited(VERSION_2, "fee = 1", "fee = self.paid[source] = self.version")
    found = report(wallet, source, status=0)
    assert (found["version"], found["differences"][0]["new"], found["differing_parts"]) == (
        2,
        "96",
        ["balances", "paid"],
    )


def test_unused_additions_are_no_difference(wallet):
    rehearse(
        wallet, edited(VERSION_2, "    amount: int\n", '    amount: int\n    note: str = ""\n'), "--same", status=0
    )


def test_an_addition_without_a_higher_version_fails(wallet):
    assert "version" in report(wallet, edited(VERSION_2, "    version = 2", ""), status=1)["failure"]


@pytest.mark.parametrize(("source", "named"), [("def (", "SyntaxError"), ("import missing_library", "missing_library")])
def test_code_that_cannot_be_imported_fails(wallet, source, named):
    assert named in report(wallet, source, status=1)["failure"]


def test_the_old_code_is_not_rehearsed_in_place_of_the_release(wallet, tmp_path):
    done = run(command_for(wallet), tmp_path)
    assert done.returncode == 1 and "run this command in its directory" in done.stdout
    (tmp_path / "src").mkdir()
    (tmp_path / "src" / "bank.py").write_text(FEE_BUG)
    done = run(command_for(wallet), tmp_path, wallet.directory)
    assert done.returncode == 1 and f"imports {wallet.directory}/bank.py, and not {tmp_path}/src/" in done.stdout


def test_since_limits_the_commands_and_none_is_no_success(wallet):
    assert report(wallet, FEE_BUG, "--since", str(index_of(wallet, "accounts")), status=0)["commands"] == 4
    assert "no command to replay" in rehearse(wallet, WALLET, "--since", "now", status=1)
    assert "'1hr30' is neither" in rehearse(wallet, WALLET, "--since", "1hr30", status=2)


def test_a_higher_version_in_a_cluster_of_0_15_rolls_failed_commands_back(tmp_path, stack):
    server = Deployed(tmp_path / "n1", stack, *free_ports(3))
    server.directory.mkdir()
    ports = f"rpc_port={server.rpc_port}\nclient_port={server.client_port}\nhttp_server_port={server.http_port}"
    (server.directory / "raft.conf").write_text(f"servers=127.0.0.1\n{ports}\n{BANK}\n")
    source = edited(WALLET, "Entry(source, amount))", "Entry(source, amount))  # keeps changes")
    (server.directory / "bank.py").write_text(source)
    stack.enter_context(started(server_command(check_out("0.15", tmp_path)), server.directory))
    server.wait_until_ready()
    call(server, "open", "ann", "gold")
    call(server, "transfer", "ann", "ann", "999", status=1)
    rehearse(server, source, "--same", status=0)
    assert report(server, VERSION_2, status=0)["differing_parts"] == ["entries"]


MIGRATING = edited(
    OLD,
    "from txraft import",
    "import bank_v1\nfrom txraft import migration,",
    "    @query",
    """    version = 2

    @migration
    def convert(self, old: bank_v1.Bank) -> None:
        self.balances = {name: 100 // amount for name, amount in old.balances.items()}

    @query""",
)


def test_a_migration_runs_on_the_newest_state_and_earlier_releases_raise_no_alarm(tmp_path, stack):
    [server] = deploy(tmp_path, stack, 1, doubling := edited(OLD, "+ amount", "+ 2 * amount"), [BANK])
    call(server, "deposit", "ann", "1")
    redeploy(server, OLD)
    call(server, "deposit", "ann", "3")
    found = report(server, OLD, "--same", status=0)
    assert (found["commands"], found["is_cut"]) == (2, False)
    [changed] = report(server, doubling, status=0)["differences"]
    assert (changed["count"], changed["old"], changed["new"]) == (2, "1", "2")
    assert "The migration of the newest state took" in rehearse(server, MIGRATING, status=0, bank_v1=OLD)

    call(server, "deposit", "bo", "0")
    problem = report(server, MIGRATING, "--since", "now", status=1, bank_v1=OLD)["migration_problem"]
    assert "ZeroDivisionError" in problem and line_of(MIGRATING, "100 //") in problem

    call(server, "deposit", "bo", "1")
    (server.directory / "bank_v1.py").write_text(OLD)
    redeploy(server, MIGRATING)
    wait_until(lambda: '"version": "2' in server.get("/v1/members")[1], "the migration")
    call(server, "deposit", "bo", "1")
    stop(server)
    found = report(server, MIGRATING, "--same", status=0, bank_v1=OLD)
    assert (found["commands"], found["is_cut"], found["migration_s"]) == (1, True, None)


NOTES = """
from txraft import Machine, command
from txraft.parts import Database

class Bank(Machine):
    db: Database = Database("CREATE TABLE notes (text TEXT);")

    @command
    def note(self, text: str) -> int:
        self.db.execute("INSERT INTO notes (text) VALUES (?)", (text,))
        return len(self.db.execute("SELECT * FROM notes"))
"""


def files_of(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file() and path.name != "output"}


def test_a_release_may_use_the_column_that_a_script_has_added(tmp_path, stack):
    [server] = deploy(tmp_path, stack, 1, NOTES, [BANK])
    call(server, "note", "a")
    for script in ("ALTER TABLE notes ADD COLUMN size INTEGER", "DELETE FROM notes WHERE text = 'a'"):
        done = server.raftctl("sql", "--write", script)
        assert done.returncode == 0, done.stdout + done.stderr
        call(server, "note", "b")
    source = edited(NOTES, "text TEXT", "text TEXT, size INTEGER", "SELECT *", "SELECT size")
    stop(server)
    before = files_of(server.directory)
    assert report(server, source, "--same", status=0)["commands"] == 2
    assert report(server, edited(source, "SELECT size", "SELECT sise"), status=1)["differences"][0]["bug_at"]
    assert files_of(server.directory) == before


def test_a_restored_cluster_is_rehearsed_from_its_backup(tmp_path, stack):
    [server] = deploy(tmp_path, stack, 1, WALLET, [BANK, "data_dir=data"])
    call(server, "open", "ann", "gold")
    assert server.raftctl("backup", "good").returncode == 0
    stop(server)
    (server.directory / "data").rename(tmp_path / "lost")
    done = run([*RAFTCTL, "restore", "good", "--config", "raft.conf"], server.directory)
    assert done.returncode == 0, done.stdout + done.stderr
    server.start()
    server.wait_until_ready()
    call(server, "open", "bo", "basic")
    assert report(server, WALLET, "--same", status=0)["commands"] == 1


LOGINS = edited(
    OLD,
    "    @query",
    """    passwords: dict[str, str]

    @command
    def register(self, name: str, password: str) -> str:
        self.passwords[name] = password
        return name

    @command
    def greet(self, name: str) -> str:
        return name

    @query""",
)


@pytest.mark.parametrize("flags", [(), ("--json",)])
def test_a_secret_argument_appears_in_no_result_or_exception(tmp_path, stack, flags):
    [server] = deploy(tmp_path, stack, 1, LOGINS, [BANK])
    for name in ("ann", "bo"):
        call(server, "register", name, "hunter2")
    call(server, "greet", "bo")
    source = edited(
        LOGINS,
        "self.passwords[name] = password",
        'self.passwords[name] = password if name == "bo" else self.passwords[password]',
        "return name",
        "return self.passwords[name]",
    )
    said = rehearse(server, source, *flags, status=1)
    assert "hunter2" not in said and "KeyError" in said and "greet" in said and "(hidden)" in said


def test_a_replay_that_misses_the_recorded_digest_is_not_trusted(tmp_path, stack, monkeypatch):
    monkeypatch.setenv("BONUS", "1")
    source = "import os\n" + edited(OLD, "+ amount", '+ amount + int(os.environ["BONUS"])  # deterministic')
    [server] = deploy(tmp_path, stack, 1, source, [BANK])
    call(server, "deposit", "ann", "1")
    wait_for_digest(server)
    monkeypatch.setenv("BONUS", "2")
    assert re.search("can't be trusted.* differs .* in balances", rehearse(server, source, status=1))


def test_a_server_without_history_may_recycle_its_segments_meanwhile(tmp_path, stack):
    settings = [BANK, "history_age=0", "log_segment_bytes=4096", "log_keep_entries=0", "snapshot_log_bytes=32768"]
    *_, server = servers = deploy(tmp_path, stack, 2, OLD, settings)
    load = Load(stack, servers)
    wait_until(lambda: [*server.directory.rglob("*.snapshot")], "a snapshot")
    # Its import takes as long as the server needs to drop all files that the rehearsal has started from.
    patient = f"""
import glob, time
old = glob.glob("{server.directory}/**/*.snapshot", recursive=True)
while any(map(glob.glob, old)):
    time.sleep(0.01)
"""
    done = run(command_for(server, "--same", "--json"), release(server, patient + OLD))
    load.end()
    found = json.loads(done.stdout)
    assert found["is_history_short"] and found["differing_parts"] == [] and found["ok"] == bool(found["commands"])


def test_the_key_value_store_and_a_configuration_without_data_are_refused(tmp_path, stack):
    [server] = deploy(tmp_path, stack, 1, settings=[f"kv_port={free_ports(1)[0]}"])
    assert "no active code" in rehearse(server, OLD, status=1)
    (tmp_path / "raft.conf").write_text("servers=127.0.0.1\n")
    assert "has no data" in rehearse(types.SimpleNamespace(directory=tmp_path), OLD, status=2)


def test_an_embedded_servers_settings_name_the_class(tmp_path, stack):
    (directory := tmp_path / "app").mkdir()
    (directory / "bank.py").write_text(OLD)
    rpc_port, client_port, http_port = free_ports(3)
    settings = f'servers="127.0.0.1", rpc_port={rpc_port}, client_port={client_port}, http_server_port={http_port}'
    program = f"""
import bank, txraft
with txraft.serve(None, bank.Bank, data_dir="data", {settings}) as server:
    server.part(bank.Bank).deposit("ann", 1)
"""
    done = run([sys.executable, "-c", program], directory)
    assert done.returncode == 0, done.stderr
    new = release(types.SimpleNamespace(directory=directory), edited(OLD, ".get(account, 0) +", "[account] +"))
    done = run([*RAFTCTL, "rehearse", "--config", str(directory / "data" / "embedded.conf")], new)
    assert done.returncode == 1 and "deposit: 1 of 1 calls now raise KeyError" in done.stdout, done.stdout + done.stderr


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_a_long_run_shows_progress_and_a_signal_ends_its_children(wallet, tmp_path, monkeypatch, stack, number):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    slow = "import time\n" + edited(WALLET, "fee = 1", "fee = 1\n        time.sleep(99)")
    directory = release(wallet, slow)
    process = stack.enter_context(started(command_for(wallet), directory))
    wait_until(lambda: "entries" in (directory / "output").read_text(), "progress")
    wait_until(lambda: [*tmp_path.glob("*/child")] and len(children(process.pid)) == 3, "both codes and the watcher")
    started_pids = children(process.pid)
    process.send_signal(number)
    assert process.wait(DEADLINE_S) == (1 if number == signal.SIGINT else -number)
    wait_until(lambda: all(map(is_gone, started_pids)), "the children's end")
    assert not [*tmp_path.iterdir()]


# -- a plugin


def lease_server(directory, stack, source, count=6):
    [port] = free_ports(1)
    [server] = deploy(directory, stack, 1, source, ["state_machine=bank:plugin", f"lease_port={port}"])
    for number in range(1, count + 1):
        assert ask(port, f"host{number} hunter2").strip() == f"10.0.0.{number}"
    return server


@pytest.fixture(scope="module")
def leases(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        yield lease_server(tmp_path_factory.mktemp("leases"), stack, LEASES)


def test_a_refactoring_that_leases_other_addresses_fails_only_with_same(leases):
    said = rehearse(leases, OTHER_ADDRESSES, status=0)
    first = f"The first is entry {index_of(leases, 'host4')}: lease for host4 -> '10.0.0.1' instead of '10.0.0.4'"
    assert f"apply: 3 of 6 calls return another result. {first}\nThe state differs in: leases\n" in said
    rehearse(leases, OTHER_ADDRESSES, "--same", status=1)


def test_a_plugins_refactoring_passes_even_with_another_digest_method(leases):
    rehearse(leases, edited(LEASES, "address", "given"), "--same", status=0)
    source = edited(
        LEASES, 'digest_method = "1"', 'digest_method = "2"', "ascii(", "'v2'.join(map(str, ", ")).e", "))).e"
    )
    assert report(leases, source, "--same", status=0)["differing_parts"] == []
    forgetful = edited(source, "self.leases | {host: address}", "self.leases | {host.upper(): address}")
    assert report(leases, forgetful, "--same", status=1)["differing_parts"] == ["hosts", "leases"]


def test_an_exception_from_apply_fails_without_what_command_to_text_hides(leases):
    source = edited(LEASES, "        return address", '        return address if host < "host3" else {}[password]')
    said = rehearse(leases, source, status=1)
    assert re.search(rf"now raise KeyError, at \S*{line_of(source, '{}[')}\. .*: lease for host3 -> KeyError", said)
    assert "hunter2" not in said


def test_a_plugins_bug_that_needs_a_batch_is_caught(tmp_path, stack):
    server = lease_server(tmp_path, stack, LEASES, count=0)
    port = int(re.findall(r"lease_port=(\d+)", (server.directory / "raft.conf").read_text())[0])
    with socket.create_connection(("127.0.0.1", port)) as connection, connection.makefile() as replies:
        connection.sendall(b"a hunter1\r\nb hunter2\r\nc hunter3\r\n")
        assert [replies.readline() for _ in range(3)][-1] == "10.0.0.3\n"
    counting = "self.count = len(self.leases)\n        return [self.lease"
    source = edited(LEASES, "len(self.leases) + 1", "self.count + 1", "return [self.lease", counting)
    assert "lease for b -> '10.0.0.1' instead of '10.0.0.2'" in rehearse(server, source, "--same", status=1)

    source = edited(LEASES, "        return address", '        return address if host != "b" else {}[password]')
    assert report(server, source, status=1)["differences"][0]["call"] == "lease for b"
    source = edited(LEASES, "return [self.lease", "assert not commands[1:], commands\n        return [self.lease")
    said = rehearse(server, source, status=1)
    assert "in the batch of entries" in said and "hunter" not in said


def test_a_release_need_not_read_the_snapshots_of_earlier_code(tmp_path, stack):
    server = lease_server(tmp_path, stack, LEASES, count=1)
    source = edited(LEASES, "dumps(self.leases)", 'dumps({"v2": self.leases})')
    redeploy(
        server, edited(source, 'json.loads(b"".join(chunks))', '(it := json.loads(b"".join(chunks))).get("v2", it)')
    )
    found = report(server, edited(source, "(chunks))", '(chunks))["v2"]'), status=1)
    assert (found["failure"], found["is_cut"], found["commands"]) == ("", True, 0)


def test_a_restore_that_fails_is_reported(leases):
    source = edited(LEASES, 'json.loads(b"".join(chunks))', 'json.loads(b"".join(chunks))["leases"]')
    assert re.search("KeyError at .* read the snapshot", report(leases, source, status=1)["failure"])


def test_the_new_code_can_open_no_port(leases):
    source = LEASES + 'import socket\nsocket.create_server(("127.0.0.1", 0))\n'
    assert "Permission denied" in report(leases, source, status=1)["failure"]


def test_a_plugin_without_digests_is_compared_by_its_snapshots(tmp_path, stack):
    plain = edited(
        LEASES,
        "(IStateMachine, IComparedMachine)",
        "(IStateMachine)",
        "    name, d",
        "    protected = True\n    name, d",
    )
    plain = edited(plain, "def digest", "def unused", "digest_method", "unused_method")
    server = lease_server(tmp_path, stack, plain)
    rehearse(server, edited(plain, "dumps(self.leases)", "dumps(self.leases, indent=1)"), "--same", status=0)
    # The state is also compared at the end of the commands of earlier code.
    redeploy(server, edited(plain, "address", "given"))
    source = edited(plain, "{host: address}", "{host.upper(): address}")
    assert report(server, source, "--same", status=1)["differing_parts"] == ["snapshot"]


def test_a_plugins_sqlite_file_stays_unchanged(tmp_path, stack):
    path = tmp_path / "n1" / "leases.sqlite"
    stored = f"""
    def __init__(self):
        self.db = sqlite3.connect("{path}", isolation_level=None)
        self.db.execute("CREATE TABLE IF NOT EXISTS leases (host, address)")

    @property
    def leases(self):
        return dict(self.db.execute("SELECT * FROM leases"))

    @leases.setter
    def leases(self, leases):
        self.db.execute("DELETE FROM leases").executemany("INSERT INTO leases VALUES (?, ?)", leases.items())
"""
    source = "import sqlite3\n" + edited(LEASES, "\n    def __init__(self):\n        self.leases = {}\n", stored)
    server = lease_server(tmp_path, stack, source)
    before = path.read_bytes(), path.stat().st_mtime_ns
    rehearse(server, source, "--same", status=0)
    assert report(server, edited(source, ") + 1", ") + 2"), status=0)["differences"][0]["count"] == 6
    assert (path.read_bytes(), path.stat().st_mtime_ns) == before


def test_a_rolling_deployment_in_the_window_and_a_killed_server_raise_no_alarm(tmp_path, stack):
    ports = dict(zip(("n1", "n2", "n3"), free_ports(3), strict=True))

    def add_port(server):
        with open(server.directory / "raft.conf", "a") as file:
            print(f"lease_port={ports[server.directory.name]}", file=file)

    servers = deploy(tmp_path, stack, 3, OTHER_ADDRESSES, ["state_machine=bank:plugin"], add_port)
    for number, server in enumerate(servers):
        for host in "ab":
            assert ask(ports[server.directory.name], f"{host}{number} hunter2").startswith("10.")
        redeploy(server, LEASES)
    assert ask(ports["n3"], "last hunter2").strip() == "10.0.0.7"
    wait_for_digest(servers[0])
    servers[0].kill()
    for server in servers[::2]:
        found = report(server, LEASES, "--same", status=0)
        assert found["commands"] == 7 and found["verified_index"]


@pytest.mark.cold
def test_a_system_that_cannot_confine_the_code_is_refused(leases, tmp_path):
    (tmp_path / "sitecustomize.py").write_text("import platform\nplatform.machine = lambda: 'riscv64'\n")
    done = run(command_for(leases), release(leases, LEASES), str(tmp_path))
    assert done.returncode == 1 and re.search("can't run here: .* Landlock", done.stderr), done.stderr


def test_too_little_memory_is_a_refusal_and_no_verdict(leases):
    source = edited(LEASES, "        return address", "        return bytearray(1 << 46)")
    assert "can't run here: it needs more than half of the available memory" in rehearse(leases, source, status=1)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_root_runs_both_codes_as_the_owner_of_the_data(stack):
    top = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
    top.chmod(0o755)
    identity = "(*os.getresuid(), *os.getresgid(), *os.getgroups(), *filter(None, [os.environ.get('HOME')]))"
    source = f"import os\nassert 'OWNER' not in os.environ or {identity} == (54321,) * 3 + (54322,) * 3\n" + OLD
    [server] = deploy(top, stack, 1, source, [BANK])
    call(server, "deposit", "ann", "1")
    stop(server)
    for path in (server.directory, *server.directory.rglob("*")):
        os.chown(path, 54321, 54322)

    def rehearse_as(user, mode=0o755):
        env, directory = environment() | {"OWNER": "54321", "HOME": "/root"}, release(server, source)
        directory.chmod(mode)
        return subprocess.run(
            command_for(server),
            cwd=directory,
            env=env,
            user=user,
            extra_groups=[0],
            capture_output=True,
            text=True,
            check=False,
        )

    assert "No difference" in (done := rehearse_as(0)).stdout, done.stderr
    assert "can't read" in rehearse_as(0, 0o700).stderr
    for path in (server.directory, *server.directory.rglob("*")):
        path.chmod(0o755)
    assert "belongs to user 54321" in rehearse_as(54323).stderr
