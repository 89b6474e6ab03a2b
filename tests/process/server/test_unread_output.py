"""A server whose output nobody reads serves on, stops in time, and says what it has dropped."""

from __future__ import annotations

import os
import pty
import re
import select
import signal
import socket
import subprocess
import sys
import termios

import pytest

from tests.support.processes import (
    DEADLINE_S,
    RAFTCTL,
    TWISTD,
    environment,
    free_base_port,
    free_ports,
    terminate,
    wait_until,
)
from txraft import Machine, command
from txraft.client import connect
from txraft.server.process.outlets import MAX_BACKLOG

pytestmark = [pytest.mark.process, pytest.mark.full]

SOURCE = """
import logging
from txraft import Machine, command

logging.getLogger("own").addHandler(logging.StreamHandler())
WAYS = {"print": print, "logging": logging.getLogger("shop").warning, "handler": logging.getLogger("own").warning}

class Talker(Machine):
    @command
    def talk(self, way: str, count: int) -> int:
        for number in range(count):
            WAYS[way](f"line {number} of the talk")
        return count
"""
FAKE_SYSLOG = """
import os
from twisted.python.syslog import SyslogObserver
SyslogObserver.openlog = lambda *_: None
SyslogObserver.syslog = lambda self, priority, line: os.write(1, f"{line}\\n".encode())
"""
TOO_MANY = MAX_BACKLOG + 5000
DROPPED = rb"(\d+) lines were dropped, because nobody read"


class Talker(Machine):
    @command
    def talk(self, way: str, count: int) -> int: ...


def ends_of(kind, directory):
    """Return the descriptors of the reader and of the server."""
    if kind == "terminal":
        return pty.openpty()
    if kind == "socket":
        return [each.detach() for each in socket.socketpair()]
    if kind == "log file":
        os.mkfifo(directory / "log")
        return None, os.open(os.devnull, os.O_WRONLY)
    return os.pipe()


class Talking:
    """A server, a client of it, and the reading end of its output."""

    def __init__(self, kind, directory, stack):
        (directory / "talker.py").write_text(SOURCE)
        self.reader, self.writer = ends_of(kind, directory)
        self._directory, self._stack = directory, stack
        stack.callback(os.close, self.writer)
        if self.reader is not None:
            stack.callback(os.close, self.reader)
        if kind == "dev":
            port = free_base_port(1)
            command = [*RAFTCTL, "dev", "--nodes=1", f"--base-port={port}", "--machine=talker:Talker", "--verbose"]
        else:
            rpc_port, port = free_ports(2)
            ports = f"rpc_port={rpc_port}\nclient_port={port}\nhttp_server_port=off\n"
            (directory / "raft.conf").write_text(f"servers=127.0.0.1\nstate_machine=talker:Talker\n{ports}")
            prelude, options = {"syslog": (FAKE_SYSLOG, ["--syslog"]), "log file": ("", ["-l", "log"])}.get(
                kind, ("", [])
            )
            command = [sys.executable, "-c", prelude + TWISTD[-1], "-n", "--pidfile=", *options, "raftcore"]
        streams = {"stdin": subprocess.DEVNULL, "stdout": self.writer, "stderr": self.writer}
        self.process = stack.enter_context(subprocess.Popen(command, cwd=directory, env=environment(), **streams))
        stack.callback(self.process.kill)
        self.talk = stack.enter_context(connect(Talker, f"127.0.0.1:{port}", timeout=DEADLINE_S)).talk

    def read_until(self, pattern):
        if self.reader is None:
            self.reader = self._stack.enter_context(open(self._directory / "log", "rb")).fileno()  # noqa: SIM115
        text = b""
        while not re.search(pattern, text[-100_000:]):
            assert select.select([self.reader], [], [], DEADLINE_S)[0], text[-1000:]
            text += os.read(self.reader, 1 << 16)
        return text


def numbers_in(text):
    return [int(each) for each in re.findall(rb"line (\d+) of the talk", text)]


@pytest.mark.parametrize(
    ("kind", "way"),
    [
        ("pipe", "print"),
        ("terminal", "handler"),
        ("pipe", "handler"),
        ("socket", "logging"),
        ("log file", "print"),
        ("syslog", "logging"),
    ],
)
def test_a_server_serves_on_counts_what_it_drops_and_stops(tmp_path, stack, kind, way):
    server = Talking(kind, tmp_path, stack)
    server.talk(way, 0)
    if kind == "terminal":
        termios.tcflow(server.writer, termios.TCOOFF)
    if kind == "log file":
        server.process.send_signal(signal.SIGUSR1)
    assert server.talk(way, TOO_MANY) == TOO_MANY
    if kind == "terminal":
        termios.tcflow(server.writer, termios.TCOON)
    text = server.read_until(DROPPED)
    kept = numbers_in(text)
    first = next(place for place, number in enumerate(kept) if place != number)
    assert kept == [*range(first), *range(kept[first], TOO_MANY)]
    # The server's own lines, such as one about the slow command, count too.
    assert 0 <= len(kept) + int(re.search(DROPPED, text)[1]) - TOO_MANY < 5
    assert server.talk(way, 5000) == 5000
    assert terminate(server.process) == -signal.SIGTERM


def test_a_reader_that_returns_during_the_stop_gets_the_last_lines(tmp_path, stack):
    server = Talking("pipe", tmp_path, stack)
    server.talk("print", 5000)
    server.process.terminate()
    wait_until(lambda: any(tmp_path.glob("raft-data/**/*.snapshot")), "the last snapshot")
    assert numbers_in(server.read_until(b"Server Shut Down")) == [*range(5000)]


def test_raftctl_dev_serves_on_and_stops(tmp_path, stack):
    server = Talking("dev", tmp_path, stack)
    # More than the backlogs of both processes hold. Otherwise the call could end before raftctl has dropped a line.
    assert server.talk("print", 2 * TOO_MANY) == 2 * TOO_MANY
    server.read_until(b"raftctl: " + DROPPED)
    server.talk("print", 5000)
    assert terminate(server.process) == 0
