"""Real servers: a disk goes back to an older copy, and two leaders write different histories. Pitfalls D22."""

from __future__ import annotations

import contextlib
import shutil
import signal
import subprocess

import pytest

from tests.support.processes import DEADLINE_S, RAFTCTL, ask, environment, wait_until
from tests.support.real_servers import Server, last_term_as_leader, leader_of, start_all, three_servers

pytestmark = pytest.mark.process


def write(server: Server, key: str, value: str) -> None:
    wait_until(lambda: ask(server.client_port, f"set {key} {value}").startswith("OK"), f"{key} is written")


def output(server: Server) -> str:
    return (server.directory / "output").read_text()


def fork(servers: list[Server], stack: contextlib.ExitStack, is_paused: bool) -> tuple[Server, Server, Server]:
    """Return a, which is away with a write that only it has, and b and c, which go on without that write."""
    c, (a, b) = start_all(servers, stack)
    write(c, "early", "in-both-histories")
    wait_until(lambda: all(each.has_on_disk(b"in-both-histories") for each in servers), "all have the first write")
    for server in servers:
        server.kill()
    data, copy = b.directory / "raft-data", b.directory / "copy"
    shutil.copytree(data, copy)
    start_all([a, b], stack)
    write(a, "key", "only-on-a")
    wait_until(lambda: ask(a.client_port, "get key") == "OK only-on-a", "a has applied the write")
    if is_paused:
        a.process.send_signal(signal.SIGSTOP)
    else:
        a.kill()
    b.kill()
    term = max(map(last_term_as_leader, (a, b)))
    shutil.rmtree(data)
    copy.rename(data)
    leader, _ = start_all([b, c], stack)
    if not is_paused and last_term_as_leader(leader) != term:
        pytest.skip("a split vote gave the histories different terms, and a restarted server can't tell these apart")
    for number in range(3):
        write(leader, f"later{number}", "only-on-b-and-c")
    # A paused server remembers what b had, and would refuse it as an old copy. In a later term, b has more.
    started_term = term if is_paused else term + 1
    while started_term <= term:
        started_term = last_term_as_leader(leader)
        b.kill()
        c.kill()
        leader, _ = start_all([b, c], stack)
    return a, b, c


@pytest.mark.full
@pytest.mark.parametrize("is_paused", [True, False], ids=["paused", "killed"])
def test_a_server_with_another_history_stops_and_keeps_its_files(tmp_path, is_paused):
    servers = three_servers(tmp_path)
    with contextlib.ExitStack() as stack:
        a, b, c = fork(servers, stack, is_paused)
        if is_paused:
            a.process.send_signal(signal.SIGCONT)
        else:
            a.start(stack)
        assert a.process.wait(DEADLINE_S) == 1
        assert "the history of this server differs from that of the leader" in output(a)
        assert "Traceback" not in output(a)
        # A supervisor starts it again.
        a.start(stack)
        assert a.process.wait(DEADLINE_S) == 1
        assert "DO_NOT_START.txt: this server doesn't start while this file exists" in output(a)
        assert a.has_on_disk(b"only-on-a") and not a.has_on_disk(b"only-on-b-and-c")
        write(leader_of([b, c]), "afterwards", "the-others-go-on")
        # The operator chooses the history of a.
        b.kill()
        c.kill()
        recover = [*RAFTCTL, "recover", "--config", "raft.conf"]
        subprocess.run(recover, cwd=a.directory, env=environment(), input=b"txraft\n", check=True, timeout=DEADLINE_S)
        a.start(stack)
        assert ask(leader_of([a]).client_port, "get key") == "OK only-on-a"
