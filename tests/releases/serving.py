"""Starts a real server with a frozen data directory."""

from __future__ import annotations

import json
import re
import sys
from importlib.metadata import version

import txraft
from tests.support.processes import DEADLINE_S, RAFTCTL, TWISTD, free_ports, run, started, wait_until
from tests.support.rollouts import LOGGED_ALARM
from txraft.client import connect
from txraft.deploy.texts import OTHER_LIBRARIES

NO_AGEING = "import txraft.server.history.service as s; s.History = lambda *a, new=s.History: new(*a[:-1], lambda: 0)"
"""Stops the history's clock, since the frozen files will outlive the highest `history_age`."""


class Kiosk(txraft.Machine):
    """What a client needs of the class in the archives."""

    @txraft.query
    def contents(self) -> list[int]: ...


def serve(directory, stack, server_id, machine, port_key="client_port", paths=(), **keys):
    """Start a server for which the frozen history isn't too old. Return the port for clients."""
    ports = dict(zip(["rpc_port", "http_server_port", port_key], free_ports(3), strict=True))
    settings = {"server_id": server_id, "data_dir": "data", "state_machine": machine, **ports, **keys}
    twistd = [*TWISTD[:-1], f"{NO_AGEING}; {TWISTD[-1]}"]
    (directory / "raft.conf").write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
    stack.enter_context(started([*twistd, "-n", "--pidfile=", "raftcore", "-c", "raft.conf"], directory, *paths))
    return ports[port_key]


def assert_verified(directory, snapshot_index, ends_with_digest=False, libraries=()):
    """
    Assert that the server has started from this snapshot, and that its replay has matched the evidence.

    Python 3.11 wrote the archives, and their servers were killed. Another Python may compute differently, as `sum` does
    from 3.12 on. So its server must warn about the commands that no digest covers, but find no difference in them.

    :param libraries: the names and versions of those that the archive's code imports. An update of one counts, too.
    """
    versions = [
        ("Python", f"3.{sys.version_info[1]}", "3.11"),
        *((name, version(name), old) for name, old in libraries),
    ]
    changes = {f"{name} {new} instead of {old}" for name, new, old in versions if new != old}
    must_warn = bool(changes) and not ends_with_digest
    verdict = "Degraded: The past may have changed" if must_warn else "Healthy"
    wait_until(lambda: run([*RAFTCTL, "health"], directory).stdout.startswith(verdict), verdict)
    output = (directory / "output").read_text()
    assert f"snapshot at {snapshot_index}," in output
    alarms = [*LOGGED_ALARM.findall(output), *(line for line in output.splitlines() if "#error" in line)]
    assert [line for line in alarms if not (must_warn and changes_in(line) == changes)] == []


def changes_in(alarm):
    """Return the updates of Python and of libraries that a logged alarm names as its cause."""
    found = re.search(rf"The code has changed \(in (.*)\)\. {re.escape(OTHER_LIBRARIES)}", alarm)
    return found and {*found[1].split(", ")}


def serve_kiosk(directory, stack, server_id):
    """Start a server with the package `kiosk`. Return a client."""
    port = serve(directory, stack, server_id, "kiosk.machine:Kiosk")
    return stack.enter_context(connect(Kiosk, f"127.0.0.1:{port}", timeout=DEADLINE_S))


def activations(directory):
    """Return how often the server's log activates code; 0 while the server doesn't answer yet."""
    # Without `--grep`, this would read the files of a server that is still starting, and hold its lock.
    return run([*RAFTCTL, "log", "--grep", "activate code"], directory).stdout.count("activate code")


def contents_of(directory, backup):
    """Return what the package `kiosk` in this directory finds in a backup."""
    program = f"import txraft, kiosk.machine as m; print(txraft.load_backup(m.Kiosk, {backup!r}).contents())"
    return json.loads(output_of(directory, sys.executable, "-c", program))


def output_of(directory, *command):
    done = run(command, directory)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr
