"""Commands of raftctl that run for long outlast the replacement of the authority, as docs/certificates.md has it."""

from __future__ import annotations

import signal

import pytest

from tests.support.processes import DEADLINE_S, RAFTCTL, free_ports, started, wait_until
from tests.support.real_servers import Server
from txraft.admin.cli.certs import write_certificates
from txraft.client import connect
from txraft.parts import Coordinator

pytestmark = pytest.mark.process

JOB = "sh", "-c", "touch begun; until [ -e finish ]; do sleep 0.05; done"


@pytest.mark.full
def test_a_lock_is_released_and_the_log_is_followed_with_the_certificates_of_a_new_authority(tmp_path, stack):
    client_port, rpc_port, http_port = free_ports(3)
    server_id = f"127.0.0.1:{rpc_port}"
    for name in ("certs", "new"):
        write_certificates(str(tmp_path / name), [server_id], operators=["olga"])
    lines = [f"servers={server_id}", f"rpc_port={rpc_port}", f"client_port={client_port}"]
    lines += [f"http_server_port={http_port}", "state_machine=coordinator", f"tls_dir=certs/{server_id}", ""]
    (tmp_path / "raft.conf").write_text("\n".join(lines))
    server, own = Server(tmp_path, client_port, rpc_port), str(tmp_path / "certs" / "olga")
    server.start(stack)
    locks = stack.enter_context(connect(Coordinator, f"127.0.0.1:{client_port}", DEADLINE_S, own)).locks
    assert locks.size() == 0

    def start(name, *words):
        (tmp_path / name).mkdir()
        return stack.enter_context(started([*RAFTCTL, *words], tmp_path / name))

    def output(name):
        return (tmp_path / name / "output").read_text()

    def replace(texts):
        """Do one step of the manual, for the operator and for the server."""
        for owner in ("olga", server_id):
            for name, text in texts(tmp_path / "new" / owner).items():
                (tmp_path / "certs" / owner / name).write_text(text)
        before = output("").count("reloaded")
        server.process.send_signal(signal.SIGHUP)
        wait_until(lambda: output("").count("reloaded") > before, "the server to read its files")

    admin = ["--server", f"127.0.0.1:{http_port}", "--tls-dir", own]
    start("log", "log", "--follow", *admin)
    holder = start("lock", "lock", "nightly", "--lease", "1h", *admin, "--", *JOB)
    wait_until(lambda: (tmp_path / "lock" / "begun").exists() and "nightly" in output("log"), "the command to begin")

    old_authority = (tmp_path / "certs" / "ca.pem").read_text()
    replace(lambda new: {"ca.pem": old_authority + (new / "ca.pem").read_text()})
    replace(lambda new: {each.name: each.read_text() for each in new.iterdir() if each.name != "ca.pem"})
    replace(lambda new: {"ca.pem": (new / "ca.pem").read_text()})

    (tmp_path / "lock" / "finish").touch()
    assert (holder.wait(DEADLINE_S), output("lock"), locks.size()) == (0, "", 0)
    wait_until(lambda: "release" in output("log"), "the log to show the release")
