"""Real servers for tests: twistd processes on ports and in directories of their own."""

from __future__ import annotations

import collections
import contextlib
import os
import pathlib
import random
import signal
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence

import psutil

ROOT = pathlib.Path(__file__).parents[2]
DEADLINE_S = 60.0
"""How long to wait for what must happen; generous, since the machine may be busy."""
TWISTD = (sys.executable, "-c", "import sys; from twisted.scripts.twistd import run; sys.exit(run())")
RAFTCTL = (sys.executable, "-m", "txraft.admin.cli.raftctl")
RECONFIGURE = (sys.executable, "-m", "txraft.admin.cli.reconfigure")


def _our_ports() -> list[int]:
    """
    The ports of this process. A port looks free until its server has started, and again while that restarts.

    So the workers of pytest-xdist have different ones: of each hundred, every worker has twenty.
    """
    # Below the range from which the system takes the ports of outgoing connections: one of those may take any port
    # there at any time, also one that was free a moment ago.
    ports = range(10_000, 32_000)
    worker = os.environ.get("PYTEST_XDIST_WORKER", "").removeprefix("gw")
    return [port for port in ports if not worker or port // 20 % 5 == int(worker) % 5]


_OUR_PORTS = _our_ports()
_given: collections.deque[int] = collections.deque(maxlen=500)
"""The ports that were given out last. The servers that got them may have yet to start."""


def _take(offsets: Sequence[int]) -> int:
    """Return a port from which the ports at these offsets are ours and free."""
    while True:
        first = random.SystemRandom().choice(_OUR_PORTS)
        ports = [first + offset for offset in offsets]
        if all(port in _OUR_PORTS and port not in _given for port in ports) and _are_free(ports):
            _given.extend(ports)
            return first


def free_ports(count: int) -> list[int]:
    """Ports that nobody uses now."""
    return [_take([0]) for _ in range(count)]


def free_base_port(servers: int = 3, calls_over_http: bool = False) -> int:
    """A port for `raftctl dev --base-port`: it takes some from there on, 100 and 200 above that, and 300 for HTTP."""
    steps = (0, 100, 200, 300) if calls_over_http else (0, 100, 200)
    return _take([more + number for more in steps for number in range(servers)])


def _are_free(ports: Sequence[int]) -> bool:
    if any(port in ENCRYPTION for port in ports):
        # An earlier test has used this port, and `connected` would still use TLS for it.
        return False
    with contextlib.ExitStack() as stack:
        try:
            for port in ports:
                stack.enter_context(socket.create_server(("127.0.0.1", port)))
        except OSError:
            return False
    return True


def environment(*extra_paths: os.PathLike[str] | str, root: pathlib.Path = ROOT) -> dict[str, str]:
    """In which this checkout is found, or `root`, and `extra_paths` too. An imitation of macOS is passed on."""
    paths = [root, *extra_paths, *filter(None, [os.environ.get("TXRAFT_TEST_MACOS")])]
    return os.environ | {"PYTHONPATH": os.pathsep.join(map(os.fspath, paths))}


def run(command: Sequence[str], cwd: os.PathLike[str], *extra_paths: str) -> subprocess.CompletedProcess[str]:
    """Run a command to its end."""
    return subprocess.run(
        command, cwd=cwd, env=environment(*extra_paths), capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )


@contextlib.contextmanager
def started(
    command: Sequence[str], cwd: os.PathLike[str], *extra_paths: os.PathLike[str] | str
) -> Iterator[subprocess.Popen[bytes]]:
    """A process that is killed at the end, if it still runs. Its output is in `cwd`, in the file `output`."""
    with open(pathlib.Path(cwd) / "output", "ab") as output:
        process = subprocess.Popen(
            command,
            cwd=cwd,
            env=environment(*extra_paths),
            stdout=output,
            stderr=output,
            stdin=subprocess.DEVNULL,
            preexec_fn=_listen_to_ctrl_c if signal.getsignal(signal.SIGINT) is signal.SIG_IGN else None,
        )
        try:
            yield process
        finally:
            process.kill()
            process.wait()


def _listen_to_ctrl_c() -> None:
    """A shell makes what it runs in the background ignore it, and the tests may run so."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)


def children(pid: int | None = None) -> set[int]:
    """The processes that `pid` or this process has started and that are there yet; those of earlier tests, too."""
    return {each.pid for each in psutil.Process(pid).children()}


def is_gone(pid: int) -> bool:
    """Return whether a process has exited, even if nobody has reaped it yet."""
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def wait_until(condition: Callable[[], object], what: str, deadline_s: float = DEADLINE_S) -> None:
    """Poll `condition` until it is true; fails with `what` after the deadline."""
    deadline = time.monotonic() + deadline_s
    while not condition():
        assert time.monotonic() < deadline, f"not within {deadline_s} s: {what}"
        time.sleep(0.05)


ENCRYPTION: dict[int, ssl.SSLContext] = {}
"""How to connect to ports that need TLS. Tests add those of their servers."""


def connected(port: int, host: str = "127.0.0.1", timeout: float = 10) -> socket.socket:
    """Return a connection to a client's port, with TLS if it is in `ENCRYPTION`."""
    connection = socket.create_connection((host, port), timeout=timeout)
    return ENCRYPTION[port].wrap_socket(connection) if port in ENCRYPTION else connection


def converse(port: int, lines: Sequence[str], host: str = "127.0.0.1") -> list[str]:
    """Send lines to a server, one after the other's answer. Empty if nobody listens or the connection breaks."""
    answers = []
    try:
        with connected(port, host) as connection, connection.makefile("rb") as file:
            for line in lines:
                connection.sendall(line.encode() + b"\r\n")
                answers.append(file.readline().decode().rstrip("\r\n"))
    except OSError:
        return []
    return answers


def ask(port: int, line: str, host: str = "127.0.0.1") -> str:
    """The answer to one line; empty if there is none."""
    return "".join(converse(port, [line], host))


def leads(port: int) -> bool:
    """Whether the kv server at this port says that it is the leader."""
    try:
        with connected(port) as connection, connection.makefile("rb") as file:
            connection.sendall(b"info replication\r\nquit\r\n")
            return b"raft_role:leader" in file.read()
    except OSError:
        return False


def terminate(process: subprocess.Popen[bytes]) -> int:
    """Tell a process to stop, and return how it ended: minus the signal, or its status."""
    process.send_signal(signal.SIGTERM)
    return process.wait(DEADLINE_S)
