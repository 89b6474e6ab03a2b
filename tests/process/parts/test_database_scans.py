"""Real servers tell damaged rows of a `Database` from a wrong running sum, and from other pages."""

import contextlib
import pathlib

import pytest

from tests.support import faulty_rows
from tests.support.deployed import deploy, stop
from tests.support.processes import DEADLINE_S, wait_until
from txraft.client import connect
from txraft.deploy.replicas.digests import INLINE_VALUES

pytestmark = pytest.mark.full

SOURCE = pathlib.Path(faulty_rows.__file__).read_text()
SETTINGS = "state_machine=bank:Stock", "min_election_timeout=1000", "max_election_timeout=2000"
ROWS = 2 * INLINE_VALUES
"""So many rows are scanned by a forked child, and adding them is a bulk command."""
MISFIT = "don't match their running checksum"


@contextlib.contextmanager
def cluster(directory, *settings):
    """Yield three servers that know the sum of their rows, and a client."""
    with contextlib.ExitStack() as stack:
        servers = deploy(directory, stack, source=SOURCE, settings=SETTINGS + settings)
        addresses = ",".join(f"127.0.0.1:{server.client_port}" for server in servers)
        stock = stack.enter_context(connect(faulty_rows.Stock, addresses, timeout=DEADLINE_S))
        stock.add(ROWS)
        assert_equal(servers)
        yield servers, stock


def assert_equal(servers):
    wait_until(lambda: "equal at entry" in servers[0].raftctl("check").stdout, "a scan finds no difference")
    assert not any("differs" in server.output for server in servers)


def restart_from_faulty_snapshot(servers, stock, fault):
    """Put the fault into the first server's snapshot. Then start all servers with regular checks."""
    stock.cause(fault, servers[0].process.pid)
    assert servers[0].raftctl("backup", "applied.backup").returncode == 0
    stop(servers[0])
    stop(*servers[1:])
    for server in servers:
        config = server.directory / "raft.conf"
        config.write_text(config.read_text().replace("check_percent=0", ""))
        server.start()


def test_a_damaged_working_file_stops_its_server_and_a_start_repairs_it(tmp_path):
    with cluster(tmp_path) as (servers, stock):
        damaged = servers[0]
        stock.cause("damaged file", damaged.process.pid)
        assert damaged.process.wait(DEADLINE_S) and "is damaged" in damaged.output
        damaged.start()
        assert_equal(servers)


def test_a_wrong_row_in_an_intact_snapshot_is_quarantined_without_an_operator(tmp_path):
    with cluster(tmp_path, "check_percent=0") as (servers, stock):
        restart_from_faulty_snapshot(servers, stock, "wrong row")
        servers[1].wait_for(f"The state of {servers[0].server_id} differs from the majority's in db items")
        assert MISFIT in servers[0].output


def test_a_wrong_sum_in_a_snapshot_quarantines_nobody(tmp_path):
    with cluster(tmp_path, "check_percent=0") as (servers, stock):
        restart_from_faulty_snapshot(servers, stock, "wrong sum")
        servers[0].wait_for("only the running checksum was wrong")
        assert [MISFIT in server.output for server in servers] == [True, False, False]
        assert_equal(servers)


def test_sums_are_learned_under_writes_and_other_pages_raise_no_alarm(tmp_path):
    with cluster(tmp_path) as (servers, stock):

        def write_and_look():
            for _ in range(100):
                stock.add(1)
            return not stock.unknown_sums()

        stock.add(2 * ROWS)
        wait_until(write_and_look, "a child has found the sum")
        stock.cause("other pages", servers[0].process.pid)
        assert_equal(servers)
        assert not any(MISFIT in server.output for server in servers)
