"""Constraint kinds, named tuples and a migration's additions, on real servers that are upgraded from release 0.14."""

import contextlib
import sys

import pytest

from tests.support.deployed import Deployed, stop
from tests.support.processes import free_ports, run, started, wait_until
from tests.support.releases import check_out, post_with_key, server_command

OLD = """
from typing import NamedTuple

from txraft import Machine, command, migration, query
from txraft.parts import Database, DatabaseError

class User(NamedTuple):
    name: str

class Site(Machine):
    db: Database = Database("CREATE TABLE users (name TEXT UNIQUE); CREATE TABLE seen (what TEXT)")

    @command
    def add(self, name: str) -> None:
        self.db.execute("INSERT INTO users (name) VALUES (?), (?)", (name, name))

    @command
    def probe(self) -> list[str]:
        seen = []
        for sql in ("INSERT INTO users (name) VALUES ('x'), ('x')", "SELECT 'ann' AS name"):
            try:
                seen.append(repr(self.db.execute(sql, into=User)))
            except DatabaseError as error:
                seen.append(repr(vars(error)))
        self.db.execute("INSERT INTO seen VALUES (?)", (repr(seen),))
        return seen
"""
NEW = OLD.replace("class User", "import bank_v1\n\nclass User").replace("UNIQUE);", "UNIQUE, age DEFAULT 7);")
NEW += """
    version = 2

    @migration
    def convert(self, old: bank_v1.Site) -> None:
        self.db.execute("INSERT INTO users VALUES ('bob')")

    @query
    def ages(self) -> list[int]:
        return [age for (age,) in self.db.execute("SELECT age FROM users")]
"""
CLIENT = """
import sys, bank, txraft.client, txraft.parts
with txraft.client.connect(bank.Site, sys.argv[1]) as site:
    try:
        site.add("ann")
    except txraft.parts.ConstraintError as error:
        print(error.kind)
"""


@pytest.mark.full
def test_callers_get_the_kind_immediately_and_commands_with_a_migration(tmp_path):
    (old := tmp_path / "0.14").mkdir()
    check_out("0.14", old)
    ports = free_ports(12)
    with contextlib.ExitStack() as stack:
        servers = [Deployed(tmp_path / f"n{at}", stack, *ports[at:9:3]) for at in range(3)]
        api = dict(zip(servers, ports[9:], strict=True))
        for server in servers:
            server.directory.mkdir()
            (server.directory / "bank.py").write_text(OLD)
            (server.directory / "raft.conf").write_text(
                f"servers={','.join(each.server_id for each in servers)}\nrpc_port={server.rpc_port}\n"
                f"client_port={server.client_port}\nhttp_server_port={server.http_port}\napi_port={api[server]}\n"
                "state_machine=bank:Site\nmin_election_timeout=1000\nmax_election_timeout=2000\n"
            )
            server.process = stack.enter_context(started(server_command(old), server.directory))
        for server in servers:
            server.wait_until_ready()

        def restart(server, source):
            stop(server)
            server.start(source)
            server.wait_until_ready()

        def post(server, method, key, **arguments):
            wait_until(lambda: server.get("/readyz")[0] == 200, "the server is ready")
            return post_with_key(api[server], method, arguments, key, "attributes")

        def kind_at(server, *environment):
            command = ["env", *environment, sys.executable, "-c", CLIENT, f"127.0.0.1:{server.client_port}"]
            done = run(command, server.directory)
            assert done.returncode == 0, done.stderr
            return done.stdout.strip()

        def assert_equal():
            wait_until(lambda: "equal at entry" in first.raftctl("check").stdout, "the replicas are equal")

        first = servers[0]
        assert kind_at(first) == "None"
        assert post(first, "add", "0", name="ann") == (409, {})
        for server in servers:
            stop(server)
        for server in servers:
            server.start(OLD)
        assert post(first, "probe", "1") == (200, ["{}", "{}"])
        assert [post(each, "add", "2", name="ann") for each in servers] == [(409, {"kind": "unique"})] * 3
        assert post(first, "add", "0", name="ann") == (409, {}), "release 0.14 has stored this answer"
        assert_equal()

        for server in servers:
            (server.directory / "bank_v1.py").write_text(OLD)
            restart(server, NEW)
        first.wait_for("version 2 of Site is active")
        first.kill()
        first.start()
        assert post(first, "probe", "3") == (200, ["{'kind': 'unique'}", "[User(name='ann')]"])
        assert post(first, "add", "2", name="ann") == (409, {"kind": "unique"})
        assert post(first, "ages", "4") == (200, [7])
        assert kind_at(first) == kind_at(first, f"PYTHONPATH={old}") == "unique"
        assert_equal()
