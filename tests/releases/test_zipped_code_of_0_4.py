"""A program of release 0.4 whose code is in a zip file keeps its data through a crash and the upgrade."""

import zipfile

import pytest

from tests.support.processes import DEADLINE_S, ROOT, free_ports, started
from tests.support.releases import check_out, server_command
from txraft import Machine, command
from txraft.client import connect

pytestmark = pytest.mark.process

PROGRAM = """
from txraft import Machine, command


class Sums(Machine):
    total: int

    @command
    def add(self, n: int) -> int:
        import rates

        self.total += n * rates.FACTOR
        return self.total
"""


class Sums(Machine):
    @command
    def add(self, n: int) -> int: ...


@pytest.mark.full
def test_a_package_that_a_command_imports_reads_its_data_from_the_zip(tmp_path, tmp_path_factory, stack):
    old, ports = check_out("0.4", tmp_path_factory.mktemp("release")), free_ports(3)
    settings = "servers=127.0.0.1\nstate_machine=sums:Sums\nclient_port={}\nrpc_port={}\nhttp_server_port={}\n"
    (tmp_path / "raft.conf").write_text(settings.format(*ports))
    with zipfile.ZipFile(tmp_path / "app.zip", "w") as archive:
        archive.writestr("sums.py", PROGRAM)
        archive.writestr("rates/__init__.py", "import pkgutil\nFACTOR = int(pkgutil.get_data('rates', 'factor'))\n")
        archive.writestr("rates/factor", "2")
    sums = stack.enter_context(connect(Sums, f"127.0.0.1:{ports[0]}", timeout=DEADLINE_S))
    for release, total in [(old, 4), (ROOT, 8)]:
        env, path, *rest = server_command(release)
        with started([env, f"{path}:{tmp_path / 'app.zip'}", *rest], tmp_path) as server:
            assert sums.add(2) == total
            server.kill()
