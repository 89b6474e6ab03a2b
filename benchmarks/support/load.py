"""Sends many Redis requests to one server, over one or more connections."""

from __future__ import annotations

import concurrent.futures
import random
import select
import socket
import ssl
import time
from collections import deque
from collections.abc import Callable, Sequence

import attrs
import hiredis

VALUE = b"v" * 100
REPLY_S = 30
"""After this time, `for_a_time` counts a request as failed."""


@attrs.frozen
class Result:
    """
    `latencies` are in seconds, and sorted. `seconds` is the total time.

    `cpu_s` has the CPU time of each process, if that was measured. The first is the caller's, or else the leader's.
    `failures` has the error of each request that failed. Those don't count as operations.
    """

    operations: int
    seconds: float
    latencies: Sequence[float]
    cpu_s: Sequence[float] = ()
    failures: Sequence[str] = ()

    @property
    def rate(self) -> float:
        return self.operations / self.seconds

    def percentile_ms(self, percent: float) -> float:
        return 1000 * self.latencies[min(len(self.latencies) - 1, int(len(self.latencies) * percent / 100))]


def joined(results: Sequence[Result]) -> Result:
    """Return the result of all these measurements together."""
    return Result(
        sum(result.operations for result in results),
        sum(result.seconds for result in results),
        sorted(latency for result in results for latency in result.latencies),
        [sum(times) for times in zip(*(result.cpu_s for result in results), strict=True)],
        [failure for result in results for failure in result.failures],
    )


def set_request(number: int, value: bytes = VALUE) -> bytes:
    return b"*3\r\n$3\r\nSET\r\n$16\r\nkey:%012d\r\n$%d\r\n%b\r\n" % (number, len(value), value)


def get_request(number: int) -> bytes:
    return b"*2\r\n$3\r\nGET\r\n$16\r\nkey:%012d\r\n" % number


class _Connection:
    """One connection, with up to `in_flight` requests at a time."""

    def __init__(self, host: str, port: int, in_flight: int, encryption: ssl.SSLContext | None) -> None:
        plain = socket.create_connection((host, port))
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket = plain if encryption is None else encryption.wrap_socket(plain)
        self.in_flight = in_flight
        self._reader = hiredis.Reader()
        self._sent: deque[float] = deque()

    def send(self, requests: list[bytes]) -> None:
        if requests:
            self._sent.extend([time.perf_counter()] * len(requests))
            self.socket.sendall(b"".join(requests))

    def receive(self) -> list[float]:
        """Read all replies that have arrived. Return their latencies."""
        data = self.socket.recv(1 << 18)
        # TLS may have decrypted more, and the system doesn't know of that.
        while isinstance(self.socket, ssl.SSLSocket) and self.socket.pending():
            data += self.socket.recv(1 << 18)
        if not data:
            raise ConnectionError("the server closed the connection")
        self._reader.feed(data)
        now, latencies = time.perf_counter(), []
        while (answer := self._reader.gets()) is not False:
            latencies.append(now - self._sent.popleft())
            if isinstance(answer, Exception):
                raise answer
        return latencies

    def ask(self, request: bytes) -> float:
        """Send one request, and wait for its reply. Return its latency."""
        self.send([request])
        while not (latencies := self.receive()):
            pass
        return latencies[0]


def closed_loop(
    port: int,
    request: Callable[[int], bytes],
    operations: int,
    connections: int,
    in_flight: int,
    keys: int = 10_000,
    encryption: ssl.SSLContext | None = None,
    host: str = "127.0.0.1",
) -> Result:
    """Send `operations` requests for random keys. Each reply is followed by a new request."""
    rng = random.Random(1)
    requests = [request(number) for number in range(keys)]
    poll = select.epoll()
    by_fd = {}
    for _ in range(connections):
        connection = _Connection(host, port, in_flight, encryption)
        by_fd[connection.socket.fileno()] = connection
        poll.register(connection.socket, select.EPOLLIN)
    latencies: list[float] = []
    left = operations
    began = time.perf_counter()
    for connection in by_fd.values():
        count = min(left, in_flight)
        left -= count
        connection.send(rng.choices(requests, k=count))
    while len(latencies) < operations:
        for fd, _ in poll.poll():
            answered = by_fd[fd].receive()
            latencies += answered
            count = min(left, len(answered))
            left -= count
            by_fd[fd].send(rng.choices(requests, k=count) if count else [])
    seconds = time.perf_counter() - began
    for connection in by_fd.values():
        connection.socket.close()
    return Result(operations, seconds, sorted(latencies))


def for_a_time(
    host: str,
    port: int,
    request: Callable[[int], bytes],
    seconds: float,
    connections: int,
    keys: int,
    pause_s: float,
    encryption: ssl.SSLContext | None,
) -> Result:
    """
    Send one request after the other on each connection, with random pauses of up to `pause_s`. Count the failures.

    Each connection has a thread, since a large request on a slow link blocks its sender.
    """
    latencies: list[float] = []
    failures: list[str] = []

    def one_by_one(seed: int, connection: _Connection) -> None:
        rng = random.Random(seed)
        with connection.socket:
            connection.socket.settimeout(REPLY_S)
            while time.perf_counter() < began + seconds:
                time.sleep(rng.uniform(0, pause_s))
                try:
                    latencies.append(connection.ask(request(rng.randrange(keys))))
                except hiredis.ReplyError as error:
                    failures.append(str(error))
                except OSError as error:
                    failures.append(str(error))
                    return

    opened = [_Connection(host, port, 1, encryption) for _ in range(connections)]
    began = time.perf_counter()
    with concurrent.futures.ThreadPoolExecutor(connections) as pool:
        list(pool.map(one_by_one, range(connections), opened))
    return Result(len(latencies), time.perf_counter() - began, sorted(latencies), failures=failures)
