"""
Measures how long txraft needs to start.

    python benchmarks/start.py [--keys N] [--log-keys N]

A cluster of one server gets the keys and takes a snapshot. More keys follow, which are only in its log. Then the server
is killed and started again, twice. The time ends with its first answer to a read: then it has all keys again.

    python benchmarks/start.py --loading [--against DIR] [--turns N]

This shows the CPU time of commands and of servers without data, with their children. It mostly goes into imports. The
first run of each row doesn't count, since it writes the bytecode and Twisted's cache of plugins into the checkout.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import os
import pathlib
import shutil
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence

from compare import checkout_in, summary
from servers import (
    DEADLINE_S,
    ROOT,
    TWISTD,
    Server,
    cluster,
    environment,
    free_ports,
    launch,
    leader_of,
    scratch_directory,
)

VALUE = b"v" * 80
BATCH = 1000

RAFTCTL = (sys.executable, "-c", "import sys; from txraft.admin.cli.raftctl import main; sys.exit(main())")
PROBES = {
    "kv": (b"get a\r\n", b"\r\n"),
    "counter": (b"?\n", b"0"),
    "registry": (b"GET /a HTTP/1.0\r\n\r\n", b" 404 "),
}
"""For each state machine, a read, and a part of the first line of its answer."""


def write(server: Server, start: int, stop: int) -> None:
    """Write the keys from `start` to `stop`, 1000 in each command. Keys have 12 bytes, values 80."""
    with socket.create_connection(("127.0.0.1", server.port)) as connection, connection.makefile("rb") as answers:
        for first in range(start, stop, BATCH):
            numbers = range(first, min(first + BATCH, stop))
            pairs = b"".join(b"$12\r\nkey-%08d\r\n$80\r\n%b\r\n" % (number, VALUE) for number in numbers)
            connection.sendall(b"*%d\r\n$4\r\nMSET\r\n%b" % (1 + 2 * len(numbers), pairs))
            answer = answers.readline()
            if answer != b"+OK\r\n":
                raise RuntimeError(f"the server answers {answer!r}")


def snapshots(server: Server) -> list[str]:
    return [path.name for path in (server.directory / "raft-data" / "snapshots").glob("*.snapshot")]


def restart(server: Server) -> float:
    """Kill the server and start it again. Return the seconds until its first answer."""
    server.process.kill()
    server.process.wait()
    began = time.monotonic()
    server.process = launch(server.directory)
    while not server.is_leader:
        time.sleep(0.01)
    return time.monotonic() - began


class Project:
    """A new directory with the raft.conf of one server, and with the example of that name, if there is one."""

    def __init__(self, parent: str, checkout: pathlib.Path, machine: str) -> None:
        self._port, rpc_port, admin_port = free_ports(3)
        self._directory, self._machine = pathlib.Path(parent, str(self._port)), machine
        self._directory.mkdir()
        if (example := ROOT / "examples" / machine).exists():
            shutil.copytree(example, self._directory, dirs_exist_ok=True)
        (self._directory / "raft.conf").write_text(
            f"servers=127.0.0.1\nstate_machine={machine}\n"
            f"{machine}_port={self._port}\nrpc_port={rpc_port}\nhttp_server_port={admin_port}\n"
        )
        self._environment = environment(checkout) | {"PYTHONDONTWRITEBYTECODE": ""}

    def run(self, *command: str) -> float:
        """Run a command to its end, and return its CPU time."""
        process = self._spawn(command)
        seconds = reap(process)
        if process.returncode:
            raise RuntimeError(f"{command} has failed: {(self._directory / 'output').read_text()[-1000:]}")
        return seconds

    def start(self, is_first: bool) -> float:
        """Start the server, and return its CPU time until the first answer."""
        if is_first:
            shutil.rmtree(self._directory / "raft-data", ignore_errors=True)
        with self.serving() as process:
            process.kill()
            return reap(process)

    @contextlib.contextmanager
    def serving(self) -> Iterator[subprocess.Popen[bytes]]:
        """Yield the server's process as soon as it answers."""
        process, deadline = self._spawn([*TWISTD, "-n", "--pidfile=", "raftcore"]), time.monotonic() + DEADLINE_S
        try:
            while not self._answers():
                if process.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError(f"the server doesn't answer: {(self._directory / 'output').read_text()[-1000:]}")
                time.sleep(0.02)
            yield process
        finally:
            process.kill()
            process.wait()

    def _spawn(self, command: Sequence[str]) -> subprocess.Popen[bytes]:
        with open(self._directory / "output", "ab") as output:
            return subprocess.Popen(command, cwd=self._directory, env=self._environment, stdout=output, stderr=output)

    def _answers(self) -> bool:
        request, expected = PROBES[self._machine]
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self._port), 5) as connection:
            connection.sendall(request)
            answer = connection.makefile("rb").readline()
            return expected in answer and b"ERR" not in answer
        return False


def reap(process: subprocess.Popen[bytes]) -> float:
    """Wait for the end of a process. Return its CPU time, with that of the children that it has waited for."""
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    return usage.ru_utime + usage.ru_stime


def loading_rows(parent: str, checkout: pathlib.Path, stack: contextlib.ExitStack) -> dict[str, Callable[[], float]]:
    """Return, by its title, the function that measures each row once."""
    kv, counter, registry = (Project(parent, checkout, machine) for machine in PROBES)
    stack.enter_context(kv.serving())
    check = (*TWISTD, "raftcore", "--check-config")
    return {
        "import InMemory": lambda: kv.run(sys.executable, "-c", "from txraft.testing import InMemory"),
        "--check-config, kv": lambda: kv.run(*check),
        "--check-config, counter": lambda: counter.run(*check),
        "raftctl status": lambda: kv.run(*RAFTCTL, "status"),
        "counter, first start": functools.partial(counter.start, is_first=True),
        "counter, restart": functools.partial(counter.start, is_first=False),
        "registry, first start": functools.partial(registry.start, is_first=True),
        "registry, restart": functools.partial(registry.start, is_first=False),
    }


def measure_loading(against: pathlib.Path | None, turns: int) -> None:
    with scratch_directory() as parent, contextlib.ExitStack() as stack:
        sides = [loading_rows(parent, checkout, stack) for checkout in (ROOT, against) if checkout]
        for title in sides[0]:
            _, *pairs = [[side[title]() for side in sides] for _ in range(1 + turns)]
            line = "".join(f"{statistics.median(each):6.2f} s" for each in zip(*pairs, strict=True))
            if against:
                line += f"   {summary([theirs / ours for ours, theirs in pairs], against.name)}"
            print(f"{title:25}{line}", flush=True)


def measure_keys(keys: int, log_keys: int) -> None:
    # So the server takes exactly one snapshot, when it has all keys.
    due = max(4096, keys * 96)
    with cluster(1, f"snapshot_log_bytes={due}\nsnapshot_ratio=1000") as servers:
        server = leader_of(servers)
        print(f"empty                     {restart(server):6.2f} s   load average {os.getloadavg()[0]:.1f}", flush=True)
        began = time.monotonic()
        write(server, 0, keys)
        while not snapshots(server):
            time.sleep(0.1)
        write(server, keys, keys + log_keys)
        print(f"written in                {time.monotonic() - began:6.2f} s   {server.rss_mib:.0f} MiB", flush=True)
        output = (server.directory / "output").read_text()
        print(*[line.partition("] ")[2] for line in output.splitlines() if "snapshot at " in line], sep="\n")
        for _ in range(2):
            seconds = restart(server)
            answer = server.ask(b"get key-%08d" % (keys + log_keys - 1))
            assert answer.rstrip().endswith(VALUE), answer
            what = f"{keys} + {log_keys}"
            print(
                f"{what:25} {seconds:6.2f} s   {server.rss_mib:.0f} MiB, {server.cpu_s:.2f} s of CPU, "
                f"load average {os.getloadavg()[0]:.1f}",
                flush=True,
            )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--keys", type=int, default=1_000_000, help="number of keys in the snapshot (default: 1000000)")
    add("--log-keys", type=int, default=100_000, help="number of keys that are only in the log (default: 100000)")
    add("--loading", action="store_true", help="measure the CPU time of commands, and of servers without data")
    add("--against", type=checkout_in, metavar="DIR", help="compare --loading with the txraft in this checkout")
    add("--turns", type=int, default=7, help="how many pairs --loading measures for each row (default: 7)")
    arguments = parser.parse_args()
    if arguments.turns < 1:
        parser.error(f"--turns is {arguments.turns}; use 1 or more")
    if arguments.loading:
        measure_loading(arguments.against, arguments.turns)
    elif arguments.against:
        parser.error("--against is for --loading; add that")
    else:
        measure_keys(arguments.keys, arguments.log_keys)


if __name__ == "__main__":
    main()
