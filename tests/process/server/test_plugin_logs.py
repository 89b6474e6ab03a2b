"""However a plugin sets up logging, each of its records reaches the server's log once."""

import contextlib
import json
import os
import signal

import pytest

from tests.support.developer import Developer
from tests.support.processes import ROOT, TWISTD, connected, free_ports, is_gone, run, started, terminate, wait_until

pytestmark = [pytest.mark.process, pytest.mark.full]

TWIST = (*TWISTD[:2], "from twisted.application.twist._twist import Twist; Twist.main()")
HEAD = """
import logging, sys
from twisted.logger import Logger, globalLogBeginner, globalLogPublisher, textFileLogObserver
from twisted.python import log
held = sys.stdout
"""
SAYS = """
            logging.getLogger("shop").error("record %d", self.last)
            Logger("shop").error("event {n}", n=self.last)
            print("printed", self.last)
            print("held", self.last, file=held, flush=True)"""
PLACES = {
    "import": "tickets = TicketsPlugin()",
    "build": "return Tickets()",
    "service": "factory.node = node",
    "running": "ticket = self.factory",
}
SETUPS = [
    ("import", "logging.basicConfig()"),
    ("build", "logging.getLogger('shop').addHandler(logging.StreamHandler(sys.stdout))"),
    ("import", "log.startLogging(sys.stdout); logging.basicConfig()"),
    ("service", "log.startLogging(sys.stderr, setStdout=False)"),
    ("build", "globalLogBeginner.beginLoggingTo([textFileLogObserver(sys.stdout)])"),
    ("running", "globalLogPublisher.addObserver(textFileLogObserver(sys.stdout))"),
    ("running", "logging.basicConfig(); log.PythonLoggingObserver().start()"),
    ("import", "log.PythonLoggingObserver().start()"),
]


def prepare(directory, place, setup, *settings):
    """Write the README's plugin with this setup, and its raft.conf. Return its port."""
    source = (ROOT / "examples/tickets/twisted/plugins/tickets_plugin.py").read_text()
    source = source.replace(PLACES[place], f"{setup}; {PLACES[place]}").replace("+= 1", f"+= 1{SAYS}")
    (directory / "twisted/plugins").mkdir(parents=True)
    (directory / "twisted/plugins/tickets_plugin.py").write_text(HEAD + source)
    port, rpc_port = free_ports(2)
    ports = f"tickets_port={port}", f"rpc_port={rpc_port}", "http_server_port=off"
    (directory / "raft.conf").write_text("\n".join(["servers=127.0.0.1", "state_machine=tickets", *ports, *settings]))
    return port


def ticket(port):
    with contextlib.suppress(ConnectionRefusedError), connected(port) as client:
        return client.recv(100)


def counts(text, number=1):
    return [text.count(f"{word} {number}") for word in ("record", "event", "printed", "held")]


@pytest.mark.parametrize(
    ("place", "setup"),
    [
        *SETUPS,
        ("service", "logging.basicConfig(); log.PythonLoggingObserver().start()"),
        ("import", "log.addObserver(lambda event: print(log.textFromEventDict(event), file=held))"),
    ],
)
def test_a_daemon_logs_each_record_once_as_json_also_after_sighup(tmp_path, stack, place, setup):
    port, path = prepare(tmp_path, place, setup, "log_format=json"), tmp_path / "twistd.log"
    assert run([*TWISTD, "raftcore"], tmp_path).returncode == 0
    pid = int((tmp_path / "twistd.pid").read_text())
    stack.callback(lambda: is_gone(pid) or os.kill(pid, signal.SIGKILL))
    assert ticket(port) == b"1\r\n"
    rotated = path.rename(tmp_path / "rotated")
    os.kill(pid, signal.SIGHUP)
    wait_until(lambda: path.exists() and "reloaded from" in path.read_text(), "the reload")
    assert ticket(port) == b"2\r\n"
    assert counts(rotated.read_text()) == counts(path.read_text(), 2) == [1, 1, 1, 1]
    [record] = [each for each in map(json.loads, path.read_text().splitlines()) if "record 2" in each["message"]]
    assert (record["level"], record["logger"]) == ("error", "shop")


@pytest.mark.parametrize(
    ("runner", "place", "setup"), [*(((*TWISTD, "-n"), *each) for each in SETUPS), (TWIST, *SETUPS[2])]
)
def test_a_server_in_the_foreground_logs_each_record_once(tmp_path, runner, place, setup):
    port = prepare(tmp_path, place, setup, "log_format=text")
    with started([*runner, "raftcore"], tmp_path) as process:
        wait_until(lambda: ticket(port), "a ticket")
        terminate(process)
    assert counts((tmp_path / "output").read_text()) == [1, 1, 1, 1]


def test_raftctl_dev_shows_each_record_once_and_keeps_its_own_output(tmp_path, stack):
    prepare(tmp_path, "import", "log.startLogging(sys.stderr)")
    dev = Developer(tmp_path, stack, machine="tickets")
    dev.start()
    ticket(dev.port)
    dev.sees("held 1")
    assert dev.stop() == 0 and counts(dev.output) == [1, 1, 1, 1]
    assert dev.output.startswith("Starting the servers")


def test_a_plugins_own_log_file_gets_each_event_too(tmp_path):
    port = prepare(tmp_path, "import", "log.startLogging(open('own.log', 'a'))")
    with started([*TWISTD, "-n", "raftcore"], tmp_path) as process:
        wait_until(lambda: ticket(port), "a ticket")
        terminate(process)
    assert [(tmp_path / name).read_text().count("event 1") for name in ("output", "own.log")] == [1, 1]
