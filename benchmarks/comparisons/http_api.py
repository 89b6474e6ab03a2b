"""
Compares txraft's HTTP API with FastAPI in front of an `AsyncClient`, on one cluster of three servers.

    python -m benchmarks.comparisons.http_api [--pairs N]

The two are measured alternately, and each ratio is the median of these pairs. Both talk to the leader. Each connection
has one request in flight. The CPU time includes the three servers and uvicorn, but not the load generator.
FastAPI has no idempotency keys, so its calls ignore the header.

uvicorn runs with one worker and without an access log. For its best rate, `pip install httptools uvloop`.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import itertools
import os
import re
import select
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence

from benchmarks.support.servers import BANK, DEADLINE_S, ROOT, Server, cluster, free_ports

_numbers = itertools.count()


def deposit(headers: bytes = b"") -> bytes:
    body = b'{"account": "account%d", "amount": 20}' % (next(_numbers) % 1000)
    head = b"POST /call/deposit HTTP/1.1\r\nHost: 127.0.0.1\r\nAccept: */*\r\nContent-Type: application/json\r\n"
    return b"%b%bContent-Length: %d\r\n\r\n%b" % (head, headers, len(body), body)


def keyed_deposit() -> bytes:
    return deposit(b"Idempotency-Key: order-%d\r\n" % next(_numbers))


def balance() -> bytes:
    target = b"/call/balance?account=account%d" % (next(_numbers) % 1000)
    return b"GET %b HTTP/1.1\r\nHost: 127.0.0.1\r\nAccept: */*\r\n\r\n" % target


CASES = (
    ("deposit", deposit, 64),
    ("deposit with a key", keyed_deposit, 64),
    ("balance", balance, 64),
    ("deposit", deposit, 1),
    ("balance", balance, 1),
)


def load(port: int, request: Callable[[], bytes], connections: int, seconds: float) -> int:
    """Return how many calls were answered. :raises ConnectionError: one of them has failed."""
    with contextlib.ExitStack() as stack:
        poll, count = stack.enter_context(select.epoll()), 0
        sockets = [stack.enter_context(socket.create_connection(("127.0.0.1", port))) for _ in range(connections)]
        waiting = {each.fileno(): (each, bytearray()) for each in sockets}
        deadline = time.monotonic() + seconds
        for each in sockets:
            poll.register(each, select.EPOLLIN)
            each.sendall(request())
        while waiting:
            for descriptor, _ in poll.poll():
                connection, response = waiting[descriptor]
                if not (data := connection.recv(65536)):
                    raise ConnectionError("the server has closed the connection")
                response += data
                # Each result is a number, which comes in one piece.
                if response.partition(b"\r\n\r\n")[2]:
                    if not response.startswith(b"HTTP/1.1 200"):
                        raise ConnectionError(response.decode())
                    count += 1
                    response.clear()
                    if time.monotonic() < deadline:
                        connection.sendall(request())
                    else:
                        del waiting[descriptor]
    return count


def wait_for(port: int) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while True:
        try:
            load(port, deposit, 1, 0)
            return
        except ConnectionError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


@contextlib.contextmanager
def fastapi(servers: Sequence[Server]) -> Iterator[Server]:
    [port] = free_ports(1)
    paths = os.pathsep.join(map(str, [ROOT, BANK, *sys.path[1:]]))
    variables = {"BANK_SERVERS": ",".join(f"127.0.0.1:{each.port}" for each in servers), "PYTHONPATH": paths}
    app = "benchmarks.comparisons.helpers.fastapi_bank:app"
    command = [sys.executable, "-m", "uvicorn", app, f"--port={port}", "--log-level=warning"]
    with subprocess.Popen([*command, "--no-access-log"], env=os.environ | variables) as process:
        try:
            wait_for(port)
            yield Server(port, ROOT, process)
        finally:
            process.kill()


def leader_of(servers: Sequence[Server]) -> Server:
    """Return the server whose log has the highest term as a leader."""

    def last_term(server: Server) -> int:
        return max(map(int, re.findall(r"leader in term (\d+)", (server.directory / "output").read_text())), default=0)

    return max(servers, key=last_term)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0, help="of each measurement")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a line for raft.conf")
    options = parser.parse_args()
    settings = "\n".join(["state_machine=bank:Bank", *options.set])
    print("uvicorn has", [name for name in ("httptools", "uvloop") if importlib.util.find_spec(name)] or "h11 only")
    with cluster(3, settings, "client_port", has_api=True) as servers, fastapi(servers) as front:

        def measure(port: int, request: Callable[[], bytes], connections: int) -> tuple[float, float]:
            """Return calls per second, and microseconds of CPU for each."""
            cpu_s, began = sum(each.cpu_s for each in [*servers, front]), time.perf_counter()
            count = load(port, request, connections, options.seconds)
            seconds = time.perf_counter() - began
            return count / seconds, 1e6 * (sum(each.cpu_s for each in [*servers, front]) - cpu_s) / count

        print("| call | connections | api_port, calls/s | FastAPI, calls/s | ratio | CPU per call, µs |")
        print("|---|---|---|---|---|---|")
        for name, request, connections in CASES:
            pairs = [
                (
                    *measure(leader_of(servers).api_port, request, connections),
                    *measure(front.port, request, connections),
                )
                for _ in range(options.pairs)
            ]
            ours, our_cpu, theirs, their_cpu = map(statistics.median, zip(*pairs, strict=True))
            ratio = statistics.median(pair[0] / pair[2] for pair in pairs)
            figures = f"{ours:,.0f} | {theirs:,.0f} | {ratio:.1f} | {our_cpu:.0f} and {their_cpu:.0f}"
            print(f"| {name} | {connections} | {figures} |", flush=True)


if __name__ == "__main__":
    main()
