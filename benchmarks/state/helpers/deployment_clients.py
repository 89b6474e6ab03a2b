"""The clients of `deployments.py`. They order, read and hold a lock during a rollout, and verify their answers."""

from __future__ import annotations

import contextlib
import json
import threading
import time
import uuid
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import attrs

from benchmarks.support.servers import Server
from txraft.errors import LockLost, Refusal, Unavailable

INTERVAL_S = 0.1
TIMEOUT_S = 30.0
"""The default of a typed client."""


class PluginClient:
    """Gives the plugin the methods of `Shop`. Like a typed client, it tries each server in turn until its timeout."""

    def __init__(self, servers: Sequence[Server]) -> None:
        self._servers = deque(servers)

    def buy(self) -> tuple[int, str]:
        name = uuid.uuid4().hex
        return self._call(f"buy {name}"), name

    def count(self) -> int:
        return int(self._call("count"))

    def totals(self, first: int) -> dict[int, str]:
        """Return the orders' names, since they have no prices."""
        return dict(enumerate(self._call("names")[first:], first))

    def _call(self, line: str) -> Any:
        deadline = time.monotonic() + TIMEOUT_S
        while (left_s := deadline - time.monotonic()) > 0:
            with contextlib.suppress(OSError), self._servers[0].connected() as connection:
                connection.settimeout(left_s)
                connection.sendall(line.encode() + b"\r\n")
                reply = connection.makefile("rb").readline()
                if reply.endswith(b"\n") and not reply.startswith(b"ERROR"):
                    return json.loads(reply)
            self._servers.rotate()
            time.sleep(0.02)
        raise Unavailable(f"no server has answered within {TIMEOUT_S:.0f} s")


@attrs.define
class Caller:
    """Repeats one call. A wait lasts until a call succeeds, so it can be longer than the client's timeout."""

    name: str
    call: Callable[[], None]
    note: Callable[[str], None]
    longest_s: float = 0.0
    failures: list[str] = attrs.Factory(list)

    def run(self, is_over: threading.Event) -> None:
        waited_s = 0.0
        while not is_over.is_set():
            began = time.monotonic()
            has_succeeded = self._attempt()
            seconds = time.monotonic() - began
            self.longest_s = max(self.longest_s, waited_s + seconds)
            if waited_s + seconds > 0.5:
                self.note(f"a {self.name} has waited {waited_s + seconds:.2f} s")
            is_over.wait(INTERVAL_S - seconds)
            waited_s = 0.0 if has_succeeded else waited_s + time.monotonic() - began

    def _attempt(self) -> bool:
        try:
            self.call()
        except Refusal as error:
            self.failures.append(type(error).__name__)
            self.note(f"a {self.name} has failed: {error!r}")
            return False
        return True


class Customers:
    """One client that orders and one that reads, each ten times a second."""

    def __init__(self, buyer: Any, reader: Any, note: Callable[[str], None]) -> None:
        self.commands = Caller("command", self._buy, note)
        self.queries = Caller("query", self._read, note)
        self.acknowledged: list[tuple[int, str]] = []
        self._buyer = buyer
        self._reader = reader
        self._loaded = reader.count()
        self._last_count = self._loaded

    def _buy(self) -> None:
        self.acknowledged.append(self._buyer.buy())

    def _read(self) -> None:
        least = max(self._last_count, self._loaded + len(self.acknowledged))
        self._last_count = self._reader.count()
        if self._last_count < least:
            raise RuntimeError(f"a query has counted {self._last_count} orders, but there were already {least}")

    @contextlib.contextmanager
    def calling(self) -> Iterator[None]:
        is_over = threading.Event()
        with ThreadPoolExecutor() as pool:
            runs = [pool.submit(caller.run, is_over) for caller in (self.commands, self.queries)]
            try:
                yield
            finally:
                is_over.set()
                for run in runs:
                    run.result()

    def verify(self) -> None:
        """Raise an exception unless the cluster has each acknowledged order once, with the acknowledged total."""
        stored = self._reader.totals(self._loaded)
        if wrong := [number for number, total in self.acknowledged if stored.pop(number, None) != total]:
            raise RuntimeError(f"{len(wrong)} acknowledged orders are missing or changed, such as {wrong[:5]}")
        if len(stored) > len(self.commands.failures):
            raise RuntimeError(f"the cluster has {len(stored)} unacknowledged orders, which is more than have failed")


@contextlib.contextmanager
def holding_lock(shop: Any, report: Callable[[str], None]) -> Iterator[None]:
    """Hold a lock with a lease of 30 s, and then report whether it has lasted."""
    try:
        with shop.locks.hold("rollout", lease=timedelta(seconds=30)):
            yield
    except LockLost:
        report("lost")
    else:
        report("held throughout")
