"""`raftctl sql` and its routes, on simulated servers. tests/process/test_hotel.py has `raftctl export`."""

import io
import json
from types import SimpleNamespace

import pytest
from twisted.internet.defer import succeed

from tests.support.admin_stub import SimulatedServers
from tests.support.http import Admin
from tests.support.stored import Shop
from txraft.admin.cli import connection, raftctl
from txraft.admin.cli.screen import Screen
from txraft.errors import ProtocolError
from txraft.parts import Coordinator
from txraft.parts.database import store
from txraft.parts.database.operators import repair_entry
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import encode_call
from txraft.typed.calls.wire import Command
from txraft.typed.model.parts import layout_of
from txraft.typed.port import _entries
from txraft.typed.state_machine import TypedStateMachine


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
        self.admin = Admin(self.cluster, self.node)
        monkeypatch.setattr(connection, "run", self._run)

    def _run(self, options, work):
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
    assert site.raftctl("sql", "--write", statement) == (0, "Changed 1 row.\n", "")
    assert site.amounts() == [[21]] * 3


def test_no_client_can_send_a_repair(site):
    entry = repair_entry(site.node.machine, "DELETE FROM orders")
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
    monkeypatch.setattr(store, "QUERY_S", -1)
    slow = site.node.slow_queries
    slow._forker = SimpleNamespace(run=lambda job: succeed(job(None)))
    counting = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 5000) SELECT {} FROM n"
    assert site.admin.post("/v1/sql", {"sql": counting.format("max(i)")}).json["rows_json"] == "[[5000]]"
    assert "Integer overflow" in site.raftctl("sql", counting.format("sum(i << 42)"))[2]
    slow._limit_s = 0
    assert "query_timeout" in site.raftctl("sql", counting.format("max(i)"))[2]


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
        (["--write", "DROP TABLE orders"], "can change the schema"),
        (["--write", "DROP INDEX by_customer"], "can change the schema"),
        (["--write", "ALTER TABLE orders ADD COLUMN x"], "can change the schema"),
        (["--write", "CREATE INDEX i ON orders (amount)"], "can change the schema"),
        (["--write", "DELETE FROM sqlite_schema"], "Nothing was done"),
        (["--write", "DELETE FROM orders; DROP TABLE orders"], "statement"),
        (["--write", "PRAGMA foreign_keys = OFF"], "Nothing was done"),
    ]:
        status, out, err = site.raftctl("sql", *words)
        assert (status, out) == (1, "") and message.lower() in err.lower() and "Nothing was done" in err, (words, err)
    assert [site.begin("sql", *words) for words in (["--write"], [" "], ["SELECT '\udcff'"])] == [2, 2, 2]
    assert (site.leader.raft.log.last_index, site.amounts()) == (before, [[20]] * 3)


def test_a_machine_without_a_database_says_so(monkeypatch):
    site = Site(monkeypatch, Coordinator)
    assert site.admin.post("/v1/sql/tables", {}).json == {"part": None, "tables": []}
    for words in (["SELECT 1"], ["--write", "DELETE FROM a"]):
        status, _, err = site.raftctl("sql", *words)
        assert (status, "has no Database" in err) == (1, True)
