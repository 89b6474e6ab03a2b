"""
The programs that use the mill of `mill_site.py`: `python mill_programs.py KIND NAME ADDRESSES`. Each release runs them.

A program prints a line of JSON for each call. When its standard input ends, it finishes its calls and exits.
"""

import asyncio
import contextlib
import itertools
import json
import sys
import threading

from mill.machine import Mill

from txraft.client import AsyncClient, connect
from txraft.errors import OutcomeUnknown, Unavailable

KIND, NAME, ADDRESSES = sys.argv[1:]
TLS_DIR = "certs/client"
BATCH_SIZE = 400
REST_S = 4
"""The pause after a batch. A server that was away catches up only while the others have time to spare."""

stopping = threading.Event()


def report(sack, outcome, **details):
    print(json.dumps({"sack": sack, "outcome": outcome} | details), flush=True)


async def grind(client, batch, number):
    sack = f"{NAME} {batch} {number}"
    try:
        report(sack, "done", batch=batch, place=await client.call(Mill.grind, sack))
    except (Unavailable, OutcomeUnknown) as error:
        report(sack, type(error).__name__, batch=batch, error=str(error))


async def gather_batches(**options):
    async with AsyncClient(Mill, ADDRESSES, tls_dir=TLS_DIR, **options) as client:
        for batch in itertools.count():
            await asyncio.gather(*(grind(client, batch, number) for number in range(BATCH_SIZE)))
            if await asyncio.to_thread(stopping.wait, REST_S):
                return


def sacks():
    for number in itertools.count():
        yield f"{NAME} {number}"
        if stopping.wait(0.1):
            return


def call_quietly():
    """The balancer takes the servers in turn, so one of the three connections leads to the leader."""
    with contextlib.ExitStack() as stack:
        mills = [stack.enter_context(connect(Mill, ADDRESSES, tls_dir=TLS_DIR)) for _ in range(3)]
        for sack, mill in zip(sacks(), itertools.cycle(mills)):
            report(sack, "done", place=mill.grind(sack))


def hold_the_lock():
    with connect(Mill, ADDRESSES, tls_dir=TLS_DIR) as mill, mill.locks.hold("wheel") as lock:
        for sack in sacks():
            report(sack, "done", place=mill.grind_with_lock(sack, lock.token))


def stop_at_end_of_input():
    sys.stdin.read()
    stopping.set()


PROGRAMS = {
    "batches": lambda: asyncio.run(gather_batches()),
    # The servers need 2 s for a batch, so some of its calls must time out.
    "hasty": lambda: asyncio.run(gather_batches(timeout=1.5)),
    "quiet": call_quietly,
    "holder": hold_the_lock,
}

if __name__ == "__main__":
    threading.Thread(target=stop_at_end_of_input, daemon=True).start()
    PROGRAMS[KIND]()
