"""Real servers join by themselves. `pytest -s` shows how long they need."""

import contextlib

import pytest

from tests.support.joining import Servers
from tests.support.processes import RAFTCTL, run
from tests.support.releases import PREVIOUS, check_out, server_command

pytestmark = pytest.mark.full


@pytest.fixture
def servers(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Servers(tmp_path, stack)


@pytest.mark.parametrize("has_tls", [True, False])
def test_a_new_and_a_wiped_server_become_voters(servers, has_tls):
    if has_tls:
        run([*RAFTCTL, "certs", *servers.ids], servers.path).check_returncode()
        assert [*servers.path.glob(f"certs/*{servers.ids[0][-5:]}")]
    for number in range(3):
        servers.start(number, "auto_join=yes")
    servers.logs(0, "all 3 voters are up")
    servers.start(4, "auto_join=yes", "cluster_name=staging")
    servers.join(3, "all 4 voters are up")
    servers.wipe(0)
    servers.join(0, "Degraded: .* has lost its data directory")
    assert "was replaced in the last ten minutes" in servers.raftctl(1, "health")
    servers.logs(4, "can't join a cluster: .* cluster_name isn't 'staging'")
    assert "cluster_name isn't 'staging'" in servers.raftctl(4, "health")


def test_a_server_joins_whichever_release_leads(servers, tmp_path_factory):
    old = server_command(check_out(PREVIOUS, tmp_path_factory.mktemp("old")))
    timeouts = "min_election_timeout=1000", "max_election_timeout=2000"
    servers.start(0, "auto_join=yes", *timeouts)
    for number in 1, 2:
        servers.start(number, "auto_join=yes", *timeouts, command=old)
    servers.logs(0, "all 3 voters are up")
    servers.raftctl(0, "transfer", servers.ids[1])
    servers.join(3, "all 4 voters are up")
    servers.raftctl(0, "transfer", servers.ids[0])
    servers.wipe(2)
    servers.start(2, "auto_join=yes", *timeouts, command=old)
    servers.logs(2, "Degraded: .* has lost its data directory")
    servers.logs(1, "was replaced in the last ten minutes")


@pytest.mark.parametrize("has_tls", [True, False])
def test_the_advice_of_remove_keeps_a_wiped_server_out(servers, has_tls):
    if has_tls:
        run([*RAFTCTL, "certs", *servers.ids], servers.path).check_returncode()
    for number in range(3):
        servers.start(number, "auto_join=yes")
    servers.logs(0, "all 3 voters are up")
    removed = servers.ids[2]
    assert f"list {removed} in refused.txt" in servers.raftctl(0, "remove", removed)
    servers.wipe(2)
    servers.join(2, "all 3 voters are up")

    servers.raftctl(0, "remove", removed)
    servers.wipe(2)
    for number in 0, 1:
        if has_tls:
            [tls_dir] = servers.path.glob(f"certs/*{servers.ids[number].partition(':')[2]}")
            (tls_dir / "refused.txt").write_text(removed)
            servers.logs(number, f"refused.txt locks out {removed}")
        else:
            servers.processes[number].kill()
            servers.processes[number].wait()
            servers.start(number, "auto_join=no")
    servers.join(2, "Unavailable: .*" + ("refuses our certificate" if has_tls else "the leader has auto_join=no"))
    members = servers.raftctl(0, "members")
    assert servers.ids[0] in members and removed not in members
