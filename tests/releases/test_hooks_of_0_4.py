"""Release 0.4 ran `apsw.connection_hooks`. A program that relied on that loses no data at the upgrade."""

import pytest

from tests.support.processes import DEADLINE_S, ROOT, free_ports, started, terminate
from tests.support.releases import check_out, server_command
from txraft import Machine, command
from txraft.client import connect

pytestmark = pytest.mark.process

PROGRAM = """
import apsw
from txraft import Machine, command
from txraft.parts import Database

apsw.connection_hooks.append(lambda connection: connection.create_scalar_function("twice", lambda n: 2 * n))


class Sums(Machine):
    db: Database = Database("CREATE TABLE t (n)")

    @command
    def add(self, n: int) -> int:
        self.db.execute("INSERT INTO t VALUES (twice(?))", (n,))
        return self.db.execute("SELECT sum(n) FROM t")[0][0]
"""


class Sums(Machine):
    @command
    def add(self, n: int) -> int: ...


@pytest.mark.full
def test_a_server_refuses_to_replay_without_the_hook_and_its_advice_works(tmp_path, tmp_path_factory, stack):
    old, ports = check_out("0.4", tmp_path_factory.mktemp("release")), free_ports(3)
    settings = "servers=127.0.0.1\nstate_machine=sums:Sums\nclient_port={}\nrpc_port={}\nhttp_server_port={}\n"
    (tmp_path / "raft.conf").write_text(settings.format(*ports))
    (tmp_path / "sums.py").write_text(PROGRAM)
    sums = stack.enter_context(connect(Sums, f"127.0.0.1:{ports[0]}", timeout=DEADLINE_S))
    with started(server_command(old), tmp_path):
        assert sums.add(2) == 4
    with started(server_command(ROOT), tmp_path) as server:
        assert server.wait(DEADLINE_S) > 0
    assert "gets twice from apsw.connection_hooks" in (tmp_path / "output").read_text()

    for release, total in [(old, 6), (old, 8), (ROOT, 10)]:
        with started(server_command(release), tmp_path) as server:
            assert sums.add(1) == total
            terminate(server)
        (tmp_path / "sums.py").write_text(PROGRAM.replace("twice(?)", "2 * ?"))
