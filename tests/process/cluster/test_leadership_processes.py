"""Real servers: the leadership goes to a server that is ready, and to the highest `leader_priority`."""

from __future__ import annotations

import contextlib
import re
import signal
import time

import pytest

from tests.support.processes import RAFTCTL, ask, connected, free_ports, leads, run, terminate, wait_until
from tests.support.real_servers import Writer, assert_all_is_there, last_term_as_leader, start_all, three_servers
from txraft.node.leadership import STEADY_S

pytestmark = [pytest.mark.process, pytest.mark.full]

SLOW_REPLAY = """
import os, time
from txraft.node.machine.state import State

def apply(self, run, *others, apply=State.apply):
    if os.path.exists("slow"):
        time.sleep(0.01 * len(run.commands))
    return apply(self, run, *others)

State.apply = apply
"""

OLD_WRITES = 20_000
"""A replay of these takes minutes while the file `slow` exists."""


def servers_with_priorities(directory, *priorities):
    # On a busy machine, shorter timeouts would cause elections of their own.
    servers = three_servers(directory, "min_election_timeout=1000", "max_election_timeout=2000")
    for server, priority, port in zip(servers, priorities, free_ports(3), strict=True):
        path = server.directory / "raft.conf"
        path.write_text(path.read_text().replace("_port=off", f"_port={port}") + f"leader_priority={priority}\n")
    return servers


def raftctl(server, *arguments):
    return run([*RAFTCTL, *arguments, "--config", "raft.conf"], server.directory)


def output(server):
    return (server.directory / "output").read_text()


def test_a_rolling_restart_neither_passes_nor_chooses_a_follower_that_replays(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(SLOW_REPLAY)
    first, replaying, ready = servers = servers_with_priorities(tmp_path, 2, 2, 1)
    replaying.paths = (tmp_path,)
    with contextlib.ExitStack() as stack:
        start_all(servers, stack)
        assert raftctl(first, "transfer", f"127.0.0.1:{first.rpc_port}").returncode == 0
        with connected(first.client_port) as connection, connection.makefile("rb") as file:
            for _ in range(OLD_WRITES // 1000):
                connection.sendall(b"set old value\r\n" * 1000)
                assert all(file.readline().startswith(b"OK") for _ in range(1000))
        writer = Writer([first, ready])
        stack.callback(writer.stop)

        # A clean stop may take a snapshot, which would leave nothing to replay.
        replaying.kill()
        (replaying.directory / "slow").touch()
        replaying.start(stack)
        wait_until(lambda: "replaying the log" in raftctl(first, "health").stdout, "the cluster tells of the replay")
        assert [raftctl(server, "health").returncode for server in servers] == [1, 1, 1]

        term = last_term_as_leader(replaying)
        terminate(first.process)
        assert f"transferring the leadership to 127.0.0.1:{ready.rpc_port} before the stop" in output(first)
        writer.has_gone_on()
        first.start(stack)
        assert last_term_as_leader(replaying) == term
        assert "state machine needs" not in output(first) + output(ready)

        (replaying.directory / "slow").unlink()
        wait_until(lambda: raftctl(ready, "health").returncode == 0, "the cluster is healthy")
        assert_all_is_there(servers, writer.stop())


def test_the_highest_priority_takes_over_after_its_restart_but_not_from_an_operators_choice(tmp_path):
    low, middle, high = servers = servers_with_priorities(tmp_path, 0, 1, 5)
    with contextlib.ExitStack() as stack:
        start_all(servers, stack)
        writer = Writer(servers)
        stack.callback(writer.stop)
        wait_until(lambda: leads(high.client_port), "the highest priority leads")
        wait_until(lambda: raftctl(high, "health").returncode == 0, "the cluster is healthy")
        terminate(high.process)
        assert leads(middle.client_port)

        high.start(stack)
        wait_until(lambda: leads(high.client_port), "it leads again")
        assert "because that server has leader_priority=5, and this one 1" in output(middle)

        assert "takes over again in 10 minutes" in raftctl(high, "transfer", f"127.0.0.1:{low.rpc_port}").stdout
        ends = time.monotonic() + 1.5 * STEADY_S
        while time.monotonic() < ends:
            assert ask(low.client_port, "set key value").startswith("OK")
            assert leads(low.client_port)
        assert_all_is_there(servers, writer.stop())


def test_a_frozen_leader_with_a_lease_gives_no_old_value_when_it_goes_on(tmp_path):
    # The old leader goes on for long, and its successor is elected well within its lease.
    servers = servers_with_priorities(tmp_path, 1, 1, 1)
    old, *others = servers
    for server in servers:
        timeouts = (1000, 5000) if server is old else (150, 300)
        path = server.directory / "raft.conf"
        text = path.read_text().replace("=1000\n", f"={timeouts[0]}\n").replace("=2000\n", f"={timeouts[1]}\n")
        path.write_text(text + "read_lease=500ms\n")
    with contextlib.ExitStack() as stack:
        start_all(servers, stack)
        assert raftctl(old, "transfer", f"127.0.0.1:{old.rpc_port}").returncode == 0
        wait_until(lambda: re.search(r"read lease +500 ms", raftctl(old, "status").stdout), "the lease is on")
        connection = stack.enter_context(connected(old.client_port))
        file = stack.enter_context(connection.makefile("rb"))
        connection.sendall(b"set key old\r\nget key\r\n")
        assert b"old" in file.readline() + file.readline()
        frozen_at = time.monotonic()
        old.process.send_signal(signal.SIGSTOP)
        stack.callback(old.process.send_signal, signal.SIGCONT)
        # This read arrives first when the process goes on, before the messages of the new leader.
        connection.sendall(b"get key\r\n")
        wait_until(lambda: any(leads(each.client_port) for each in others), "another server leads")
        wait_until(lambda: ask(others[0].client_port, "set key new").startswith("OK"), "the write succeeds")
        assert time.monotonic() - frozen_at > 0.625
        old.process.send_signal(signal.SIGCONT)
        assert b"new" in file.readline()
