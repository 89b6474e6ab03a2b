"""raftctl behind a real HAProxy, on a host whose packets to the servers' own addresses are dropped."""

from __future__ import annotations

import json
import pathlib
import shutil
import signal
import subprocess

import pytest

from tests.support.hosts import Hosts, why_not_possible
from tests.support.processes import DEADLINE_S, RAFTCTL, ROOT, environment, wait_until
from tests.support.releases import PREVIOUS, check_out, server_command

pytestmark = pytest.mark.skipif(not shutil.which("haproxy"), reason="haproxy is not installed")

HOSTS = ["10.78.0.11", "10.78.0.12", "10.78.0.13"]
"""Further addresses of host 1. The wire knows no such hosts, and drops the packets."""

# Without health checks, so that a frozen server stays on offer.
HAPROXY = "listen admin\n bind :8000\n mode tcp\n balance roundrobin\n" + "".join(
    f" server {host} {host}:29998\n" for host in HOSTS
)


@pytest.mark.full
@pytest.mark.parametrize("release", ["this", pytest.param(PREVIOUS, id="last")])
def test_requests_reach_their_member_and_pass_a_frozen_one(tmp_path: pathlib.Path, release: str) -> None:
    if why := why_not_possible():
        pytest.skip(why)
    # Not in raftctl's working directory, from which it would import the release.
    (old := tmp_path / "release").mkdir()
    command = server_command(ROOT if release == "this" else check_out(release, old))
    (tmp_path / "token").touch(0o600)
    (tmp_path / "token").write_text("0123456789abcdef")
    (tmp_path / "haproxy.cfg").write_text(HAPROXY)
    common = [f"servers={','.join(HOSTS)}", f"admin_token_file={tmp_path}/token", "accept_no_tls=yes"]
    common += ["state_machine=coordinator", "min_election_timeout=1000", "max_election_timeout=2000"]

    def raftctl(line: str) -> str:
        words = [*RAFTCTL, *line.split(), "--server", "10.78.0.1:8000", "--token-file", "token"]
        return hosts.run(2, words, DEADLINE_S, cwd=tmp_path, env=environment())

    def has_history(host: str) -> bool:
        return any(path.is_file() and b"pear" in path.read_bytes() for path in (tmp_path / host).rglob("raft.log.0*"))

    with Hosts(2, round_trip_ms=1) as hosts:
        servers = {}
        for host in HOSTS:
            hosts.run(1, ["ip", "addr", "add", f"{host}/32", "dev", "lo"])
            (own := tmp_path / host).mkdir()
            (own / "raft.conf").write_text("\n".join([*common, f"interface={host}", f"http_bind_ip={host}", ""]))
            servers[host] = hosts.start(1, command, cwd=own, env=environment(), stdout=subprocess.DEVNULL)
        hosts.start(1, ["haproxy", "-f", "haproxy.cfg"], cwd=tmp_path, stderr=subprocess.DEVNULL)
        wait_until(lambda: raftctl("health").startswith("Healthy"), "the cluster is healthy")
        raftctl("jobs put pear")
        wait_until(lambda: all(map(has_history, HOSTS)), "all have the job")

        assert f"{HOSTS[1]}:29922: purged" in raftctl(f"snapshot --purge {HOSTS[1]}")
        assert [*map(has_history, HOSTS)] == [True, False, True]

        index = json.loads(raftctl("status --json"))["commit_index"]
        assert "earlier has everything up to" in raftctl(f"backup earlier {HOSTS[0]} --before {index}")

        servers[HOSTS[2]].send_signal(signal.SIGSTOP)
        # One of three connections reaches the frozen server.
        assert HOSTS[2] + ":29922" not in [json.loads(raftctl("status --json"))["server_id"] for _ in range(3)]
