"""A machine with each part, at a real server in a thread of this process."""

from __future__ import annotations

import asyncio
import contextlib
import pathlib
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import pytest

from tests.support.lone_parts import seconds
from tests.support.processes import DEADLINE_S, free_ports
from txraft import Machine, command, serve
from txraft.client import Remote
from txraft.core.log import EntryKind
from txraft.errors import Unavailable
from txraft.parts import Claimed, Jobs, Locks, Schedule, leases
from txraft.parts.jobs import working
from txraft.parts.locks import holding

SHORT = seconds(1)
"""A lease that tests can outlast."""
DAY = timedelta(days=1)


@dataclass
class Picky:
    """Can be made, but not decoded."""

    value: Any

    def __post_init__(self) -> None:
        if self.value == "refused":
            raise KeyError("not this one")


class OneAtATime(Jobs[str]):
    @command
    def claim(self, worker: str, lease: timedelta = SHORT, queue: str = "") -> Claimed[str] | None:
        is_busy = any(each.running for each in self.overview()) and self.job_of(worker) is None
        return None if is_busy else super().claim(worker, lease, queue)


class Shop(Machine):
    limited: OneAtATime
    picky: Jobs[Picky]
    orders: list[str]
    mails: Jobs[str]
    locks: Locks
    few: Jobs[str] = Jobs(max_jobs=1)
    schedule: Schedule

    @command
    def order(self, item: str) -> None:
        self.orders.append(item)
        self.mails.put(f"Thank you for ordering {item}")

    @command
    def careful_order(self, item: str, token: int) -> int:
        self.locks.require("orders", token)
        self.few.require_space()
        self.orders.append(item)
        return self.few.put(item)

    @command
    def put_a_number(self, queue: str) -> None:
        self.mails.put(17, queue=queue, attempts=1)

    @command
    def put_spoiled(self, queue: str, how: str, attempts: int = 1) -> None:
        payload = Picky(None)
        payload.value = {"half an emoji": "\ud83d", "large": "x" * 300_000, "an object": Ellipsis}.get(how, how)
        self.picky.put(payload, queue=queue, attempts=attempts, backoff=DAY)

    @command
    def sent(self, id: int, token: int) -> None:
        self.orders.append(self.mails.complete(id, token))

    @command
    def rob(self, name: str) -> None:
        self.locks.release(name, *self.locks._locks[name].holders)


class Server:
    """A cluster of one server, which tests can stop and start."""

    def __init__(self, directory: pathlib.Path) -> None:
        rpc_port, client_port = free_ports(2)
        self.address = f"127.0.0.1:{client_port}"
        self._settings = {"data_dir": directory, "rpc_port": rpc_port, "client_port": client_port}

    def start(self, machine: Any = Shop) -> None:
        async def run() -> None:
            async with serve(machine, http_server_port=None, **self._settings) as self.embedded:
                await self.embedded.call(machine.locks.size)
                self.loop, self._stopping = asyncio.get_running_loop(), asyncio.Event()
                is_up.set()
                await self._stopping.wait()

        is_up = threading.Event()
        self._thread = threading.Thread(target=asyncio.run, args=[run()], daemon=True)
        self._thread.start()
        assert is_up.wait(DEADLINE_S)

    def stop(self) -> None:
        self.loop.call_soon_threadsafe(self._stopping.set)
        self._thread.join(DEADLINE_S)

    @contextlib.contextmanager
    def down(self) -> Iterator[None]:
        self.stop()
        try:
            yield
        finally:
            self.start()

    @property
    def entries(self) -> int:
        """How many entries the log has, without the comparisons of the state, which come every few seconds."""
        log = self.embedded.node.raft.log
        return sum(log.kind(index) != EntryKind.CHECK for index in range(log.first_index, log.last_index + 1))


Run = Callable[[Callable[[Any], Awaitable[Any]]], Any]


def in_thread(work: Callable[[], object]) -> Future[object]:
    """Run `work` in a daemon thread, so that a wait that never ends only fails its test."""
    outcome: Future[object] = Future()

    def run() -> None:
        try:
            outcome.set_result(work())
        except Exception as error:
            outcome.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return outcome


def fill(shop: Shop, queue: str, count: int, **options: Any) -> None:
    for number in range(count):
        shop.mails.put(str(number), queue=queue, **options)


def counts(shop: Shop, queue: str) -> tuple[int, int, int]:
    """Return how many jobs wait, run and have failed."""
    found = [(each.waiting, each.running, each.failed) for each in shop.mails.overview(1000) if each.name == queue]
    return found[0] if found else (0, 0, 0)


def attempts(shop: Shop, queue: str) -> list[int]:
    """Return how many attempts each job has used."""
    return [each.attempt for each in shop.mails.listing(queue)]


def idle(server: Server, queue: str) -> int:
    found = server.embedded.node.machine.machine.mails._queues.get(queue)
    return len(found.idle) if found else 0


class SlowAnswers:
    """Stops the holders' clock at `now`. The answers to one command take `DELAY_S`, and other renewals fail."""

    DELAY_S = 40
    LEASE = seconds(100)

    def __init__(self, monkeypatch: pytest.MonkeyPatch, command: Callable[..., object]) -> None:
        self.now = 0.0
        real = Remote.call

        async def call(remote: Remote, method: Any, /, *args: object) -> object:
            called = method.method.__name__.rpartition(".")[2]
            if called == "renew" != command.__name__:
                raise Unavailable("no renewal")
            result = await real(remote, method, *args)
            self.now += self.DELAY_S * (called == command.__name__)
            return result

        monkeypatch.setattr(Remote, "call", call)
        for module in (leases, holding, working):
            monkeypatch.setattr(module, "clock", lambda: self.now)

    def held_at(self, is_held: Callable[[], bool], *times: float) -> list[bool]:
        found = []
        for self.now in times:
            found.append(is_held())
        return found


def spoil_calls(monkeypatch, spoil: Callable[[str], object]) -> None:
    """Let a function see the name of each method that a helper has called, before the helper gets the result."""
    real = Remote.call

    async def call(remote: Remote, method: Any, /, *args: object) -> object:
        result = await real(remote, method, *args)
        spoil(method.method.__name__.rpartition(".")[2])
        return result

    monkeypatch.setattr(Remote, "call", call)
