"""
Measures how three servers behave when they receive more work than they can do.

    python -m benchmarks.capacity.overload [SCENARIO ...]

A command takes 20 ms, so the capacity is 50 commands a second. It sleeps instead of computing. That blocks a server in
the same way, but leaves the cores to the other servers and to the clients, which all share one process.

In a spike and in the curve, commands arrive at random times, whether or not earlier ones are answered. Each caller
gives up after 3 s, or after 1 s in `short`. The goodput is the share of the capacity that is answered in time, while
the load lasts. Meanwhile, a quiet client sends a quick query five times a second.

The scenarios `plugin*` run `overload_plugin.py` instead, whose commands take 10 ms, or no time in `plugin-idle`.

Each scenario, and each point of the curve, gets a new cluster. With `--against`, the other checkout runs both the
servers and the clients.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import functools
import itertools
import json
import logging
import pathlib
import random
import statistics
import subprocess
import time
import urllib.request
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import timedelta
from typing import Any

import attrs
from overload_machine import COMMAND_S, QUERY_S, Mill

import txraft
from benchmarks.capacity.helpers import overload_plugin_clients as plugin_clients
from benchmarks.support import servers
from txraft.client import AsyncClient
from txraft.errors import OutcomeUnknown, Unavailable
from txraft.parts import JobLost, LockLost

CAPACITY = 1 / COMMAND_S
TIMEOUT_S = 3.0
LONG_TIMEOUT_S = 600.0
"""The timeout of a client that never gives up."""
LEASE = timedelta(seconds=10)
CLIENTS = 20
"""So many typed clients share the commands of a spike."""
LOADS = (0.5, 0.9, 1.2, 1.5, 2, 3, 4)
"""The points of the curve, as multiples of the capacity."""
ANSWERED = "answered"

Figures = dict[str, Any]
Send = Callable[[int], Awaitable[object]]
"""Sends the command with this number, and waits for its answer."""


class HttpError(Exception):
    """A response other than 200. The argument is its status."""


@attrs.frozen
class Outcome:
    """:ivar kind: `ANSWERED`, or the kind of failure."""

    number: int
    kind: str
    ended_at: float


class Cluster(contextlib.AsyncExitStack):
    """
    Three servers, their clients, and what an observer has seen.

    :ivar waits: the seconds that each query of the quiet client took.
    :ivar verdicts: how often each verdict was seen, with the codes of its problems.
    """

    def __init__(self, members: list[servers.Server]) -> None:
        super().__init__()
        self.members = members
        self.waits: list[float] = []
        self.verdicts: Counter[str] = Counter()
        self._numbers = itertools.count()

    async def client(self, timeout_s: float = LONG_TIMEOUT_S) -> Any:
        """Return a new client that is connected."""
        addresses = ",".join(f"{each.host}:{each.port}" for each in self.members)
        client = await self.enter_async_context(AsyncClient(Mill, addresses, timeout_s))
        await client.call(Mill.count)
        return client

    async def settle(self) -> None:
        """Wait until all servers are up."""
        async with asyncio.timeout(servers.DEADLINE_S):
            while (await self.health()).get("verdict", {}).get("state") != "healthy":
                await asyncio.sleep(0.1)

    async def health(self) -> Any:
        """Return the health as the first running server sees it; empty if that server doesn't answer."""
        server = next(each for each in self.members if each.process.poll() is None)
        return await asyncio.to_thread(_get, server, "/v1/health")

    async def leader(self) -> servers.Server:
        async with asyncio.timeout(servers.DEADLINE_S):
            for server in itertools.cycle(self.members):
                if (await asyncio.to_thread(_get, server, "/v1/status")).get("role") == "leader":
                    break
        return server

    @contextlib.asynccontextmanager
    async def observed(self) -> AsyncIterator[None]:
        """During the block, fill `waits` and `verdicts`. Then wait for the quiet client's last answer."""
        quiet = await self.client()

        async def ask() -> None:
            began = time.monotonic()
            await quiet.call(Mill.count)
            self.waits.append(time.monotonic() - began)

        async def keep_asking() -> None:
            while True:
                tasks.create_task(ask())
                await asyncio.sleep(0.2)

        async def keep_looking() -> None:
            while True:
                if verdict := (await self.health()).get("verdict"):
                    codes = sorted({problem["code"] for problem in verdict["problems"]})
                    self.verdicts[" ".join([verdict["state"], *codes])] += 1
                await asyncio.sleep(1)

        async with asyncio.TaskGroup() as tasks:
            loops = [tasks.create_task(keep_asking()), tasks.create_task(keep_looking())]
            yield
            for loop in loops:
                loop.cancel()

    async def offer(self, send: Send, load: float, seconds: float) -> list[asyncio.Task[Outcome]]:
        """Start commands for `seconds`, at `load` times the capacity. The last ones may still be pending."""
        chance = random.Random(0)
        began = time.monotonic()
        calls = []
        for offset_s in sorted(chance.uniform(0, seconds) for _ in range(round(load * CAPACITY * seconds))):
            await asyncio.sleep(began + offset_s - time.monotonic())
            calls.append(asyncio.create_task(_outcome(send, next(self._numbers))))
        return calls

    async def runs(self) -> Counter[int]:
        """Return how often each command has run, once the log is applied."""
        return Counter(await (await self.client()).call(Mill.ground))

    def observations(self) -> Figures:
        terms = sum((each.directory / "output").read_text().count("leader in term") for each in self.members)
        return {
            "quiet client's median wait, s": statistics.median(self.waits),
            "quiet client's longest wait, s": max(self.waits),
            "verdicts, once a second": self.verdicts,
            "elections": terms - 1,
        }


def _get(server: servers.Server, path: str) -> Any:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(f"http://{server.host}:{server.admin_port}{path}", timeout=servers.DEADLINE_S) as response:
            return json.load(response)
    except OSError:
        return {}


async def _outcome(send: Send, number: int) -> Outcome:
    try:
        await send(number)
        kind = ANSWERED
    except HttpError as error:
        kind = f"HTTP {error}"
    except (Unavailable, OutcomeUnknown, OSError) as error:
        kind = type(error).__name__
    return Outcome(number, kind, time.monotonic())


def _goodput(outcomes: list[Outcome], began: float, seconds: float) -> float:
    answered = sum(each.kind == ANSWERED and each.ended_at <= began + seconds for each in outcomes)
    return 100 * answered / (CAPACITY * seconds)


# -- the ways to send a command, and to give up


async def with_timeout(cluster: Cluster, timeout_s: float = TIMEOUT_S) -> Send:
    clients = [await cluster.client(timeout_s) for _ in range(CLIENTS)]
    return lambda number: clients[number % CLIENTS].call(Mill.grind, number)


async def with_wait_for(cluster: Cluster) -> Send:
    clients = [await cluster.client() for _ in range(CLIENTS)]
    return lambda number: asyncio.wait_for(clients[number % CLIENTS].call(Mill.grind, number), TIMEOUT_S)


async def over_http(cluster: Cluster) -> Send:
    return functools.partial(_post, [await cluster.leader()])


async def over_http_to_all(cluster: Cluster) -> Send:
    return functools.partial(_post, cluster.members)


async def _post(targets: list[servers.Server], number: int) -> None:
    """Send a command on a connection of its own, and close that after the response or the timeout."""
    server = targets[number % len(targets)]
    body = b'{"number": %d}' % number
    head = b"POST /call/grind HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n"
    async with asyncio.timeout(TIMEOUT_S):
        reader, writer = await asyncio.open_connection(server.host, server.api_port)
        with contextlib.closing(writer):
            writer.write(b"%bContent-Length: %d\r\n\r\n%b" % (head, len(body), body))
            status = (await reader.readline())[9:12].decode()
    if status != "200":
        raise HttpError(status or "without a response")


# -- the scenarios


async def _gather(cluster: Cluster, method: Any, count: int, each_s: float) -> Figures:
    client = await cluster.client()
    async with cluster.observed():
        began = time.monotonic()
        await asyncio.gather(*(client.call(method, number) for number in range(count)))
        rate = count / (time.monotonic() - began)
    return {"calls": count, "batch's rate, calls/s": rate, "batch's rate, % of the capacity": 100 * rate * each_s}


async def batch(cluster: Cluster, seconds: float) -> Figures:
    return await _gather(cluster, Mill.grind, round(30 * seconds), COMMAND_S)


async def queries(cluster: Cluster, seconds: float) -> Figures:
    return await _gather(cluster, Mill.weigh, round(100 * seconds), QUERY_S)


async def spike(connect: Callable[[Cluster], Awaitable[Send]], cluster: Cluster, seconds: float) -> Figures:
    send = await connect(cluster)
    async with cluster.observed():
        began = time.monotonic()
        first = await cluster.offer(send, 2, seconds)
        second = await cluster.offer(send, 0.5, seconds / 2)
        during = await asyncio.gather(*first)
        afterwards = await asyncio.gather(*second)
    failed = [each for each in (*during, *afterwards) if each.kind != ANSWERED]
    runs = await cluster.runs()
    return {
        "goodput, % of the capacity": _goodput(during, began, seconds),
        "answered afterwards, %": 100 * statistics.mean(each.kind == ANSWERED for each in afterwards),
        "failures": Counter(each.kind for each in failed),
        "commands that ran for nobody": sum(runs[each.number] for each in failed),
        "of these, after Unavailable": sum(runs[each.number] for each in failed if each.kind == "Unavailable"),
    }


async def leases(cluster: Cluster, seconds: float) -> Figures:
    holder = await cluster.client()
    worker = await cluster.client()
    await worker.call(Mill.jobs.put, "job")
    job = await anext(aiter(worker.part(Mill.jobs).work(lease=LEASE)))
    all_hold = asyncio.Barrier(3)
    is_over = asyncio.Event()

    async def keep(lease: Any) -> str:
        try:
            async with lease as held:
                await all_hold.wait()
                await is_over.wait()
                was_held = held.is_held
        except (LockLost, JobLost):
            return "lost"
        return "kept" if was_held else "lost"

    keeping = asyncio.gather(keep(holder.part(Mill.locks).hold("lock", lease=LEASE)), keep(job))
    await all_hold.wait()
    figures = await spike(with_timeout, cluster, seconds)
    is_over.set()
    return dict(zip(("the lock", "the job's lease"), await keeping, strict=True)) | figures


async def kill(cluster: Cluster, seconds: float) -> Figures:
    count = round(40 * seconds)
    asyncio.get_running_loop().call_later(seconds / 10, (await cluster.leader()).process.kill)
    figures = await _gather(cluster, Mill.grind, count, COMMAND_S)
    runs = await cluster.runs()
    return figures | {"commands that ran once": sum(runs[number] == 1 for number in range(count))}


async def loops(cluster: Cluster, seconds: float) -> Figures:
    clients = [await cluster.client() for _ in range(8)]

    async def loop(client: Any) -> None:
        while time.monotonic() < began + seconds:
            await client.call(Mill.grind, 0)

    async with cluster.observed():
        began = time.monotonic()
        await asyncio.gather(*map(loop, clients))
        rate = (await cluster.runs()).total() / (time.monotonic() - began)
    return {"rate, % of the capacity": 100 * rate / CAPACITY}


async def beside_loops(is_http: bool, cluster: Cluster, seconds: float) -> Figures:
    """Let a batch with the default timeout, or 40 HTTP callers, compete with four clients that call in a loop."""
    clients = [await cluster.client() for _ in range(4)]
    if is_http:
        send = await over_http(cluster)
    else:
        send = functools.partial((await cluster.client(1.5 * seconds)).call, Mill.grind)
    callers, calls_each = (40, 3) if is_http else (round(25 * seconds), 1)
    kinds: Counter[str] = Counter()
    waits = []

    async def call() -> None:
        for _ in range(calls_each):
            kinds.update([(await _outcome(send, 0)).kind])

    async def loop(client: Any) -> None:
        while kinds.total() < callers * calls_each:
            began = time.monotonic()
            await client.call(Mill.grind, 0)
            waits.append(time.monotonic() - began)

    await clients[0].call(Mill.grind, 0)
    async with cluster.observed():
        await asyncio.gather(*map(loop, clients), *(call() for _ in range(callers)))
    return {"outcomes": kinds, "longest command of a loop, s": max(waits)}


async def point(load: float, cluster: Cluster, seconds: float) -> Figures:
    send = await with_timeout(cluster)
    async with cluster.observed():
        began = time.monotonic()
        calls = await cluster.offer(send, load, seconds)
    return {"goodput, % of the capacity": _goodput(await asyncio.gather(*calls), began, seconds)}


SCENARIOS: dict[str, tuple[str, Callable[[Cluster, float], Awaitable[Figures]]]] = {
    "batch": ("one client gathers commands", batch),
    "queries": ("one client gathers queries of 5 ms", queries),
    "spike": ("twice the capacity, then half of it, with timeout=3", functools.partial(spike, with_timeout)),
    "short": ("the spike, with timeout=1", functools.partial(spike, functools.partial(with_timeout, timeout_s=1))),
    "wait-for": ("the spike, with asyncio.wait_for", functools.partial(spike, with_wait_for)),
    "http": ("the spike, over HTTP to the leader", functools.partial(spike, over_http)),
    "http-all": ("the spike, over HTTP to all servers in turn", functools.partial(spike, over_http_to_all)),
    "leases": ("a lock and a job with leases of 10 s, during the spike", leases),
    "kill": ("kill -9 of the leader during a batch", kill),
    "loops": ("eight clients call in a loop", loops),
    "batch-loops": ("a batch, beside four clients in a loop", functools.partial(beside_loops, False)),
    "http-loops": ("40 HTTP callers, beside four clients in a loop", functools.partial(beside_loops, True)),
}
CURVE = {f"curve-{load}": (f"{load} times the capacity", functools.partial(point, load)) for load in LOADS}
PLUGIN: dict[str, tuple[str, Callable[[Any, float], Awaitable[Figures]]]] = {
    "plugin": ("three times a plugin's capacity, with timeout=1", functools.partial(plugin_clients.spike, b"timeout")),
    "plugin-unqueued": ("the same, with addTimeout", functools.partial(plugin_clients.spike, b"addTimeout")),
    "plugin-idle": ("the throughput with a timeout, relative to that without, by callers", plugin_clients.idle),
}
"""These scenarios get the leader instead of the cluster."""
SCENARIOS |= CURVE | PLUGIN


async def measure(name: str, seconds: float) -> Figures:
    """Run a scenario with the txraft that this process has imported."""
    checkout = pathlib.Path(txraft.__file__).parents[1]
    is_typed = name not in PLUGIN
    machine, key = ("overload_machine:Mill", "client_port") if is_typed else ("overload_plugin:plugin", "tickets_port")
    settings = f"state_machine={machine}"
    with servers.cluster(3, settings, key, has_admin=True, has_api=is_typed, checkout=checkout) as members:
        async with Cluster(members) as cluster:
            await cluster.settle()
            if not is_typed:
                return await PLUGIN[name][1](await cluster.leader(), seconds)
            return await SCENARIOS[name][1](cluster, seconds) | cluster.observations()


def measure_in(checkout: pathlib.Path, name: str, seconds: float) -> Figures:
    """Run a scenario in a process that imports the txraft of `checkout`."""
    command = [*servers.python_command(__file__), "--child", f"--seconds={seconds}", name]
    return dict(json.loads(subprocess.check_output(command, env=servers.environment(checkout))))


def shown(value: object) -> str:
    if isinstance(value, dict):
        return ", ".join(f"{count:,} {kind}" for kind, count in value.items()) or "none"
    if isinstance(value, float):
        return f"{value:.2f}" if value < 10 else f"{value:.0f}"
    return str(value)


def draw(curves: dict[str, list[Figures]], path: pathlib.Path) -> None:
    """Draw the goodput and the quiet client's wait, with a line for each checkout."""
    import matplotlib.figure

    titles = {
        "goodput, % of the capacity": "Answered in time, in % of the capacity",
        "quiet client's median wait, s": "A quiet client's median wait, in s",
    }
    with matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": "txraft", "font.family": "sans-serif"}):
        figure = matplotlib.figure.Figure(figsize=(7.5, 3), layout="constrained")
        goodput, wait = panels = figure.subplots(1, 2)
        for axes, (key, title) in zip(panels, titles.items(), strict=True):
            for (name, points), colour in zip(curves.items(), ("#2f6f9f", "#c8742b"), strict=False):
                axes.plot(LOADS, [each[key] for each in points], marker="o", markersize=4, color=colour, label=name)
            axes.set_title(title, loc="left", fontsize="medium", fontweight="bold")
            axes.set_xlabel("load, as a multiple of the capacity")
            axes.spines[["top", "right"]].set_visible(False)
        goodput.set_ylim(0, 100)
        goodput.legend(frameon=False)
        wait.set_yscale("log")
        wait.yaxis.set_major_formatter("{x:g}")
        figure.savefig(path, metadata={"Date": None, "Creator": None})


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("scenario", nargs="*", help=f"any of {', '.join(SCENARIOS)}, or curve for all its points; default: all")
    add("--seconds", type=float, default=20.0, help="how long a load lasts; batches grow in proportion; default: 20")
    add("--checkout", type=servers.checkout_in, metavar="DIR", default=servers.ROOT, help="measure this checkout")
    add("--against", type=servers.checkout_in, metavar="DIR", help="also measure the txraft in this checkout")
    add("--chart", type=pathlib.Path, metavar="FILE", help="draw the curve, such as in docs/overload.svg")
    add("--child", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    names = options.scenario or SCENARIOS
    options.scenario = [each for name in names for each in (CURVE if name == "curve" else [name])]
    if unknown := [name for name in options.scenario if name not in SCENARIOS]:
        parser.error(f"there is no scenario {unknown[0]}; use curve, or any of {', '.join(SCENARIOS)}")
    if not 1 <= options.seconds <= 120:
        parser.error(f"--seconds is {options.seconds}; use 1 to 120")
    if options.chart and not CURVE.keys() <= {*options.scenario}:
        parser.error("--chart draws the curve; add the scenario curve")
    return options


def main() -> None:
    options = _options()
    if options.child:
        # The clients would warn of the failures that the figures count.
        logging.disable(logging.WARNING)
        print(json.dumps(asyncio.run(measure(options.scenario[0], options.seconds))))
        return
    checkouts = {"txraft": options.checkout}
    if options.against:
        checkouts[f"txraft {options.against.name}"] = options.against
    results: dict[tuple[str, str], Figures] = {}
    for name in options.scenario:
        print(f"{name}: {SCENARIOS[name][0]}", flush=True)
        for label, checkout in checkouts.items():
            results[label, name] = measure_in(checkout, name, options.seconds)
            print(f"    {label}")
            for key, value in results[label, name].items():
                print(f"        {key:34}{shown(value)}", flush=True)
    if options.chart:
        draw({label: [results[label, name] for name in CURVE] for label in checkouts}, options.chart)


if __name__ == "__main__":
    main()
