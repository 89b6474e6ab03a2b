"""`raftctl sql` and its routes, on simulated servers. tests/process/manual/test_hotel.py has `raftctl export`."""

import base64
import contextlib
import io
import json
import sqlite3
import sys
from types import SimpleNamespace

import msgspec
import pytest
from twisted.internet.defer import fail, succeed
from twisted.internet.task import deferLater

from tests.support.admin_stub import SimulatedServers, StubServers
from tests.support.http import Admin
from tests.support.stored import Shop
from tests.support.typed_log import Log
from txraft import migration
from txraft.admin.cli import connection, raftctl
from txraft.admin.cli.screen import Screen
from txraft.admin.client.admin_client import AdminClient
from txraft.admin.client.asking import Asker
from txraft.admin.problems import CallUnknown
from txraft.errors import ChildFailed, ProtocolError
from txraft.parts import Coordinator
from txraft.parts.database import query_timer, trial
from txraft.parts.database.admin import writing
from txraft.parts.database.admin.operations import Sql
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import encode_call
from txraft.typed.calls.prefixes import REPAIR
from txraft.typed.calls.wire import Command
from txraft.typed.model.parts import layout_of
from txraft.typed.port import _entries
from txraft.typed.state_machine import TypedStateMachine

pytestmark = pytest.mark.gate


class Site:
    """Three servers. raftctl asks a follower first."""

    def __init__(self, monkeypatch, machine=Shop):
        self.cluster = Cluster(seed=1, machine=lambda: TypedStateMachine(machine))
        self.cluster.start()
        for server in self.cluster.servers.values():
            # Instead of the simulator's wrapper, which still gets all entries.
            server.node.machine = server.machine
        self.servers = SimulatedServers(self.cluster)
        self.leader = self.cluster.elect()
        self.cluster.run(1)
        self.node, self.other = (node for node in self.cluster.running() if node is not self.leader)
        self.addresses = tuple(f"{node.settings.server_id}:29998" for node in (self.node, self.other))
        # On a busy host, even a short trial may need a child.
        self.node.slow_queries._forker = SimpleNamespace(run=lambda job: succeed(job(None)))
        self.admin = Admin(self.cluster, self.node)
        monkeypatch.setattr(connection, "run", self._run)

    def _run(self, options, work, screen=None):
        screen, target = Screen(self.out, self.err, options.json), connection.Target(self.addresses)
        return connection.carry_out(work, target, screen, self.servers, self.cluster.clock, 10)

    def begin(self, *words):
        self.out, self.err = io.StringIO(), io.StringIO()
        return raftctl.main([*words])

    def raftctl(self, *words):
        return self.servers.result(self.begin(*words), 60), self.out.getvalue(), self.err.getvalue().strip()

    def amounts(self):
        self.cluster.run(1)
        machines = [node.machine for node in self.cluster.running()]
        return [[order.amount for order in each.machine.orders("ann")] for each in machines]


@pytest.fixture
def site(monkeypatch):
    site = Site(monkeypatch)
    for order in (("ann", 20), ("bob\x1b[2J", 1234567)):
        site.servers.result(site.leader.propose(encode_call(layout_of(Shop).methods["order"], order, {})), 10)
    return site


def test_rows_come_as_a_table_with_exact_values_or_as_json(site):
    statement = 'SELECT id, customer, amount / 8.0 AS eighth, nullif(amount, 20) AS "a\nb" FROM orders ORDER BY id'
    assert site.raftctl("sql", statement)[1].splitlines() == [
        "id  customer    eighth      a\\nb",
        " 1  ann                2.5     NULL",
        " 2  bob\\x1b[2J  154320.875  1234567",
    ]
    status, out, _ = site.raftctl("sql", "--json", "SELECT x'61' AS a, 1e999 AS a, 9223372036854775807 AS c, NULL AS d")
    rows = [["YQ==", "Infinity", 2**63 - 1, None]]
    assert (status, json.loads(out)) == (0, {"columns": ["a", "a", "c", "d"], "rows": rows, "is_cut": False})
    assert site.raftctl("sql", "SELECT id FROM orders WHERE 0") == (0, "id\n", "")
    assert site.raftctl("sql")[1].splitlines()[1].split(None, 3) == [
        "orders",
        "table",
        "2",
        "id, customer, amount, note",
    ]


def test_a_long_result_is_cut_and_says_so(site):
    endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n"
    status, out, err = site.raftctl("sql", endless)
    assert (status, len(out.splitlines()), "cut off after 1,000 rows" in err) == (0, 1001, True)
    page = site.admin.post("/v1/sql", {"sql": f"{endless} WHERE i > ?", "parameters": [5], "count": 2}).json
    assert page == {"columns": ["i"], "rows_json": "[[6],[7]]", "is_cut": True}
    for values in ([2**63], [True], [[]], [], [1, 2]):
        assert site.admin.post("/v1/sql", {"sql": "SELECT ?", "parameters": values}).code == 400, values


def test_a_repair_changes_all_servers(site):
    statement = "UPDATE orders SET amount = amount + 1 WHERE customer = 'ann'"
    index = site.leader.raft.log.last_index + 1
    assert site.raftctl("sql", "--write", statement) == (0, f"Changed 1 row at entry {index}.\n", "")
    assert site.amounts() == [[21]] * 3


def test_no_client_can_send_a_repair(site):
    entry = REPAIR + b"DELETE FROM orders"
    with pytest.raises(ProtocolError):
        _entries([Command(id=1, session=1, sequence=1, lowest=1, body=entry)])
    assert site.node.machine.query(entry)[:1] == b"!"
    assert site.admin.post("/v1/call", {"method": "db.execute", "positional": ["DELETE FROM orders"]}).code == 404
    assert site.amounts() == [[20]] * 3


def test_a_repair_whose_answer_is_lost_is_not_repeated(site):
    site.servers.lose_answer_of = "/v1/sql/write"
    status, _, err = site.raftctl("sql", "--write", "UPDATE orders SET amount = amount + 1")
    assert (status, "may have run" in err, site.amounts()) == (1, True, [[21]] * 3)


def test_a_slow_statement_runs_again_until_its_time_is_up(site, monkeypatch):
    monkeypatch.setattr(query_timer, "QUERY_S", -1)
    slow = site.node.slow_queries
    counting = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 5000) SELECT {} FROM n"
    assert site.admin.post("/v1/sql", {"sql": counting.format("max(i)")}).json["rows_json"] == "[[5000]]"
    assert "Integer overflow" in site.raftctl("sql", counting.format("sum(i << 42)"))[2]
    assert "is_slow" not in site.admin.post("/v1/sql", {"sql": counting.format("sum(i << 42)")}).json["error"]
    slow._limit_s = 0
    assert "query_timeout" in site.raftctl("sql", counting.format("max(i)"))[2]
    error = site.admin.post("/v1/sql", {"sql": counting.format("max(i)")}).json["error"]
    assert (error["code"], error["is_slow"]) == ("bad_request", True)


def test_a_slow_statement_whose_child_dies_is_not_reported_as_too_slow(site, monkeypatch):
    """The dashboard replaces the message of a slow statement with advice on indexes."""
    monkeypatch.setattr(query_timer, "QUERY_S", -1)
    monkeypatch.setattr(site.node.slow_queries._forker, "run", lambda work: fail(ChildFailed("ended by signal 9")))
    counting = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 5000) SELECT max(i) FROM n"
    error = site.admin.post("/v1/sql", {"sql": counting}).json["error"]
    assert ("ended by signal 9" in error["message"], "is_slow" in error) == (True, False)


def test_mistakes_are_named_and_reach_no_log(site):
    site.node.slow_queries._forker = None
    before = site.leader.raft.log.last_index
    endless = "(WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n)"
    for words, message in [
        (["SELECT FROM"], "syntax error"),
        (["SELECT * FROM order5"], "No such table"),
        (["DELETE FROM orders"], "use `raftctl sql --write`"),
        (["SELECT 1; DELETE FROM orders"], "statement"),
        ([f"SELECT {endless}"], "index"),
        (["--write", "SELECT 1"], "leave out --write"),
        (["--write", "UPDATE orders SET amount = 2 - id"], "positive"),
        (["--write", f"UPDATE orders SET amount = {endless}"], "index"),
        (["--write", "DROP TABLE orders"], "has no table"),
        (["DROP INDEX by_customer"], "use `raftctl sql --write`"),
        (["--write", "DELETE FROM sqlite_schema"], "Nothing was done"),
        (["--write", "DELETE FROM orders; DROP TABLE order5"], "no such table"),
        (["--write", "PRAGMA foreign_keys = OFF"], "Nothing was done"),
    ]:
        status, out, err = site.raftctl("sql", *words)
        assert (status, out) == (1, "") and message.lower() in err.lower() and "Nothing was done" in err, (words, err)
    assert [site.begin("sql", *words) for words in (["--write"], [" "], ["SELECT '\udcff'"])] == [2, 2, 2]
    assert (site.leader.raft.log.last_index, site.amounts()) == (before, [[20]] * 3)


def test_a_machine_without_a_database_says_so(monkeypatch):
    site = Site(monkeypatch, Coordinator)
    assert site.admin.post("/v1/sql/tables", {}).json == {"part": None, "tables": [], "max_command_bytes": 1 << 20}
    for words in (["SELECT 1"], ["--write", "DELETE FROM a"]):
        status, _, err = site.raftctl("sql", *words)
        assert (status, "has no Database" in err) == (1, True)


# -- scripts

SCRIPT = """-- Zoë's; repair
BEGIN TRANSACTION;
UPDATE orders SET amount = length('a;
é'); /* ; */
CREATE UNIQUE INDEX one_each ON orders (customer);
COMMIT
"""


@pytest.mark.parametrize(("encoding", "end"), [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-8", "\r")])
def test_a_script_is_tried_from_a_file_and_runs_from_standard_input(site, tmp_path, monkeypatch, encoding, end):
    data, index = SCRIPT.replace("\n", end).encode(encoding), site.leader.raft.log.last_index + 1
    (tmp_path / "a.sql").write_bytes(data)
    out = site.raftctl("sql", "--write", "--file", str(tmp_path / "a.sql"), "--dry-run")[1]
    assert out.startswith("Would change the schema and 2 rows")
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=io.BytesIO(data)))
    assert site.raftctl("sql", "--write", "--file", "-")[1] == f"Changed the schema and 2 rows at entry {index}.\n"
    assert site.amounts() == [[4]] * 3


def test_a_dry_run_shows_the_rows_of_a_cascade(site, tmp_path, monkeypatch):
    items = "CREATE TABLE items (a REFERENCES orders ON DELETE CASCADE); INSERT INTO items VALUES (1), (2), (2)"
    site.raftctl("sql", "--write", items)
    with contextlib.closing(sqlite3.connect(tmp_path / "ids")) as ids:
        ids.execute("CREATE TABLE t AS VALUES (1), (2)")
    monkeypatch.setattr(writing, "BATCH_ROWS", 1)
    monkeypatch.setattr(query_timer, "QUERY_S", -1)
    each = ["DELETE FROM orders WHERE id = ?", "--from", str(tmp_path / "ids"), "--select", "SELECT * FROM t"]
    for words in (["DELETE FROM orders"], each):
        first, *rest = site.raftctl("sql", "--write", *words, "--dry-run")[1].splitlines()
        assert first.startswith("Would change 5 rows") and rest == ["  items: 3 deleted", "  orders: 2 deleted"]
        answer = json.loads(site.raftctl("sql", "--write", *words, "--dry-run", "--json")[1])
        assert (answer["changed"], answer["tables"]["items"]) == (2, {"deleted": 3})
    first, *real = site.raftctl("sql", "--write", *each)[1].splitlines()
    assert first.startswith("Changed 5 rows at entries") and real == rest


ITEMS = """
    CREATE TABLE items (a REFERENCES orders ON DELETE CASCADE);
    CREATE TABLE notes (a REFERENCES orders ON DELETE SET NULL);
    CREATE TABLE audit (a);
    CREATE TRIGGER audited AFTER UPDATE ON notes BEGIN INSERT INTO audit VALUES (old.a); END;
    INSERT INTO items VALUES (1), (1), (2);
    INSERT INTO notes VALUES (1);
"""
REPLACE = "REPLACE INTO orders (id, customer, amount) VALUES (1, 'ann', 5);"


@pytest.mark.parametrize("more", ["", "DROP INDEX by_customer"])
def test_a_real_run_counts_the_same_rows_as_its_dry_run(site, more):
    site.raftctl("sql", "--write", ITEMS)
    words = "sql", "--write", f"PRAGMA foreign_keys=ON; {REPLACE} {more}"
    dry, real = (site.raftctl(*words, *flags)[1].splitlines() for flags in (["--dry-run"], []))
    tables = ["  audit: 1 inserted", "  items: 2 deleted", "  notes: 1 updated", "  orders: 1 deleted, 1 inserted"]
    assert " 6 rows, in" in dry[0] and " 6 rows at entry" in real[0] and dry[1:5] == real[1:5] == tables
    answer = site.admin.post("/v1/sql/write", {"sql": "DELETE FROM orders"}).json
    assert (answer["changed"], answer["tables"]["items"], answer["skipped_cascades"]) == (2, {"deleted": 1}, [])


def test_a_script_that_turns_the_keys_on_too_late_is_told_so(site):
    site.raftctl("sql", "--write", ITEMS)
    script = "BEGIN; PRAGMA foreign_keys=ON; DROP INDEX by_customer; DELETE FROM orders; COMMIT"
    status, _, err = site.raftctl("sql", "--write", script)
    assert status == 1 and "`PRAGMA foreign_keys=ON;`, before any BEGIN" in err


def test_a_script_names_the_cascades_that_it_skips(site):
    site.raftctl("sql", "--write", ITEMS)
    script = f"CREATE TABLE IF NOT EXISTS audit (a);\n{REPLACE}\n{REPLACE}"
    rest = f"the cascades to audit, items, notes, since foreign keys are off for `{REPLACE[:-1]}` in line 2 and 1 more."
    for flags, verb in [(["--dry-run"], "Would skip"), ([], "Skipped")]:
        assert site.raftctl("sql", "--write", script, *flags)[1].splitlines()[-1] == f"{verb} {rest}"
    skipped = [{"line": line, "sql": REPLACE[:-1], "tables": ["audit", "items", "notes"]} for line in (2, 3)]
    assert site.admin.post("/v1/sql/write", {"sql": script}).json["skipped_cascades"] == skipped
    assert site.amounts() == [[5]] * 3 and site.raftctl("sql", "SELECT count(*) FROM items")[1].split()[-1] == "3"


@pytest.mark.parametrize(
    ("table", "sql", "count"),
    [
        ("t (a UNIQUE REFERENCES orders)", "UPDATE orders SET amount = 5", 0),
        ("t (a UNIQUE)", "INSERT OR REPLACE INTO t VALUES (1)", 2),
        ("t (a UNIQUE ON CONFLICT REPLACE)", "INSERT INTO t VALUES (1)", 2),
        ("t (a REFERENCES orders ON DELETE SET NULL)", "DELETE FROM orders WHERE id = 1", 2),
        ("t (a); CREATE TRIGGER x AFTER DELETE ON orders BEGIN DELETE FROM t; END", "DELETE FROM orders", 3),
    ],
)
def test_a_real_run_takes_the_time_to_count_only_if_other_rows_may_change(site, table, sql, count):
    assert site.raftctl("sql", "--write", f"CREATE TABLE {table}; INSERT INTO t VALUES (1)")[0] == 0
    tables = site.admin.post("/v1/sql/write", {"sql": sql}).json["tables"]
    assert sum(sum(each.values()) for each in tables.values()) == count


def test_a_script_runs_although_its_rows_cannot_be_counted(site, monkeypatch):
    monkeypatch.setattr(trial.CountingTrial, "_is_late", lambda self: setattr(self, "_was_late", True) or True)
    status, out, _ = site.raftctl("sql", "--write", "UPDATE orders SET amount = 5; DROP INDEX by_customer")
    assert (status, site.amounts()) == (0, [[5]] * 3)
    assert "and 2 rows at" in out and "aren't counted" in out and "hasn't checked whether" in out


def test_a_count_that_a_command_has_outdated_is_left_out(site, monkeypatch):
    site.raftctl("sql", "--write", ITEMS)
    propose = Sql._propose

    async def after_an_order(sql, entry):
        await site.node.propose(encode_call(layout_of(Shop).methods["order"], ("ann", 1), {}))
        return await propose(sql, entry)

    monkeypatch.setattr(Sql, "_propose", after_an_order)
    out = site.raftctl("sql", "--write", "DELETE FROM orders")[1]
    assert out.startswith("Changed 3 rows at") and "aren't counted" in out


def test_a_script_names_what_it_drops(site):
    site.raftctl("sql", "--write", "CREATE TABLE a (b, c); CREATE INDEX d ON a (b); CREATE TABLE e (f)")
    script = "DROP TABLE e; CREATE TABLE new AS SELECT b FROM a; DROP TABLE a; ALTER TABLE new RENAME TO A"
    for flags, verb in [(["--dry-run"], "Would drop or rename"), ([], "Dropped or renamed")]:
        lines = site.raftctl("sql", "--write", script, *flags)[1].splitlines()
        assert lines[1:] == [f"{verb} the {name}." for name in ("index d", "table e", "column a.c")]


def test_a_file_that_is_no_script_is_named(site, tmp_path, capsys):
    for data, why in [
        (b"DELETE FROM orders;\n" * 4000, "use --from"),
        (b"\n-- Zo\xeb", "a.sql: line 2 isn't UTF-8; save the file as UTF-8"),
        ("DELETE FROM orders".encode("utf-16-le"), "a.sql: line 1 isn't UTF-8"),
        (b"\n", "is empty"),
        (b"SQLite format 3\0", "is an SQLite file"),
    ]:
        (tmp_path / "a.sql").write_bytes(data)
        assert site.begin("sql", "--write", "--file", str(tmp_path / "a.sql")) in (1, 2)
        assert why.lower() in capsys.readouterr().err.lower()
    for words in (["--dry-run"], ["--write", "--file", "-"], ["--write", "--from", "a"], ["--select", "a"]):
        assert site.begin("sql", "DELETE FROM orders", *words) == 2


def test_a_long_trial_runs_in_a_child_until_its_limit(site, monkeypatch):
    monkeypatch.setattr(query_timer, "QUERY_S", -1)
    endless = "(WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n)"
    for more in ("", "; DROP INDEX by_customer"):
        err = site.raftctl("sql", "--write", f"UPDATE orders SET amount = {endless}{more}", "--time-limit", "0.02")[2]
        assert "more than 0.02 s" in err and "--time-limit" in err
    assert site.raftctl("sql", "--write", "UPDATE orders SET amount = amount + 1; DROP INDEX by_customer")[0] == 0
    assert site.amounts() == [[21]] * 3


def test_rows_come_back_in_batches_that_stop_at_the_first_conflict(site, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(writing, "BATCH_ROWS", 2)
    rows = [(3, 1, b"\xff"), (4, 2**63 - 1, "é"), (5, 3, None), (1, 4, None), (6, 5, None)]
    with contextlib.closing(sqlite3.connect(tmp_path / "good")) as good, good:
        good.execute("CREATE TABLE t (a, b, c)").executemany("INSERT INTO t VALUES (?, ?, ?)", rows)
    words = [
        "sql",
        "--write",
        "INSERT INTO orders VALUES (?, 'ann', ?, ?)",
        "--from",
        str(tmp_path / "good"),
        "--select",
    ]
    assert (site.begin(*words, "SELECT d FROM t"), "no such" in capsys.readouterr().err) == (1, True)
    status, _, err = site.raftctl(*words, "SELECT a, b, zeroblob((a = 6) << 20) FROM t")
    assert status == 1 and "Row 5 of" in err and "max_command_bytes" in err
    assert "Would change 3 rows" in site.raftctl(*words, "SELECT * FROM t LIMIT 3", "--dry-run")[1]
    status, _, err = site.raftctl(*words, "SELECT * FROM t")
    assert status == 1 and "The first 2 of 5 rows" in err and "Row 4: UNIQUE" in err and "may be" not in err
    assert site.amounts() == [[20, 1, 2**63 - 1]] * 3
    assert site.leader.machine.machine.db.execute("SELECT id, amount, note FROM orders WHERE id > 2") == rows[:2]
    for bad in ("?", "kA==", "kZGQ"):
        assert site.admin.post("/v1/sql/write", {"sql": "DELETE FROM orders WHERE ?", "rows": bad}).code == 400


def test_rows_whose_answer_is_lost_are_named(site, tmp_path, monkeypatch):
    monkeypatch.setattr(writing, "BATCH_ROWS", 2)
    with contextlib.closing(sqlite3.connect(tmp_path / "good")) as good:
        good.execute("CREATE TABLE t AS VALUES (1), (2), (4)")
    words = ["sql", "--write", "UPDATE orders SET amount = amount + ?", "--from", str(tmp_path / "good"), "--select"]
    site.servers.lose_answer_of = "/v1/sql/write"
    status, _, err = site.raftctl(*words, "SELECT * FROM t")
    assert status == 1 and "Rows 1 to 2 may be written" in err and "`LIMIT -1 OFFSET 2` once you see them." in err
    site.raftctl(*words, "SELECT * FROM t LIMIT -1 OFFSET 2")
    assert site.amounts() == [[27]] * 3


def test_a_row_may_fill_an_entry(site):
    def post(rows, sql="UPDATE orders SET amount = length(?)"):
        body = {"sql": sql, "rows": base64.b64encode(msgspec.msgpack.encode(rows)).decode()}
        return site.admin.post("/v1/sql/write", body).code

    size = site.node.settings.max_command_bytes - 100
    assert [post([[bytes(each)]]) for each in (size, size + 100, size + 100_000)] == [200, 413, 413]
    assert [post([[1]] * 70_000), post([[1]], "DELETE FROM orders WHERE ?" + " " * 70_000)] == [400, 400]
    assert site.amounts() == [[size]] * 3


def test_only_an_operator_can_make_the_server_keep_a_long_body(site):
    admin, head = Admin(site.cluster, site.node, token=b"right"), b"POST /v1/sql/write HTTP/1.1\r\nHost: localhost\r\n"
    for token, kept in [(b"right", 90_000), (b"wrong", (64 << 10) + 1)]:
        exchange = admin.send(head + b"Authorization: Bearer %s\r\nContent-Length: 99000\r\n\r\n" % token)
        exchange.channel.dataReceived(bytes(90_000))
        assert exchange.channel.requests[0].content.tell() == kept


def test_a_dump_keeps_the_carriage_returns_in_its_values(site, tmp_path):
    (tmp_path / "a.sql").write_bytes(b"UPDATE orders SET amount = length('a\r\nb');\n")
    site.raftctl("sql", "--write", "--file", str(tmp_path / "a.sql"))
    assert site.amounts() == [[4]] * 3


def test_the_schema_stays_while_a_migration_waits(site):
    class Next(Shop):
        version = 2

        @migration
        def convert(self, old: Shop) -> None:
            pass

    site.admin.operations.feature(Sql)._machine = Log(Next, Shop).replica
    answer = site.admin.post("/v1/sql/write", {"sql": "DROP INDEX by_customer"})
    assert (answer.code, "or a migration" in str(answer.json)) == (400, True)


def test_a_dry_run_of_a_long_script_names_the_time_limit_that_it_needs(site, monkeypatch):
    begin = trial.Trial.__init__

    def begin_earlier(self, *arguments):
        begin(self, *arguments)
        self._started_s -= 30

    monkeypatch.setattr(trial.Trial, "__init__", begin_earlier)
    long = "(WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2000) SELECT max(i) FROM n)"
    words = "sql", "--write", f"UPDATE orders SET amount = {long}"
    status, out, _ = site.raftctl(*words, "--dry-run")
    assert status == 0 and "pause all servers for about 30." in out and "--time-limit 61." in out
    assert "more than 1 s" in site.raftctl(*words)[2]
    assert "more than 5 s" in site.raftctl(*words, "--dry-run", "--time-limit", "5")[2]
    assert site.amounts() == [[20]] * 3
    assert site.raftctl(*words, "--time-limit", "61")[0] == 0


@pytest.mark.parametrize(
    ("fields", "wait_s"), [({}, 10), ({"time_limit_ms": 20_000}, 80), ({"time_limit_ms": 20_000, "dry_run": True}, 10)]
)
def test_the_client_waits_for_the_pause_that_it_has_allowed(fields, wait_s):
    servers, errors = StubServers(), []
    servers.handlers["a:1"] = lambda path, body: None if "a:1 POST /v1/sql/write" in servers.seen else (200, {})
    AdminClient(Asker(servers, servers.clock), ["a:1"]).repair("DELETE FROM t", **fields).addErrback(errors.append)
    servers.pass_time(wait_s)
    assert errors == []
    servers.pass_time(11)
    assert [each.type for each in errors] == [CallUnknown]


def test_the_time_limit_lets_a_trial_outlast_query_timeout(site, monkeypatch):
    monkeypatch.setattr(query_timer, "QUERY_S", -1)
    site.node.slow_queries._limit_s = 4
    site.node.slow_queries._forker = SimpleNamespace(run=lambda job: deferLater(site.cluster.clock, 5, job, None))
    long = "(WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2000) SELECT max(i) FROM n)"
    words = "sql", "--write", f"UPDATE orders SET amount = {long}"
    assert "after 4 s (query_timeout)" in site.raftctl(*words)[2]
    assert site.raftctl(*words, "--time-limit", "600")[0] == 0
    assert site.amounts() == [[2000]] * 3
