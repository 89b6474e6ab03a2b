"""Wherever an exception ends a loop, nothing renews its job's lease, and a single attempt is never given back."""

from __future__ import annotations

import contextlib
import gc
import sys
from types import FrameType

import pytest

from tests.support.interruptions import Interrupted, interruptions
from tests.support.served_parts import DAY, Run, Shop
from txraft.client import Remote
from txraft.parts import leases, statements

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")


def is_of_with(frame: FrameType) -> bool:
    code = frame.f_code
    return code.co_filename == statements.__file__ or code.co_qualname.startswith(("Job._", "_Loop.end", "use"))


def use(job) -> None:
    with job:
        pass


async def use_async(job) -> None:
    async with job:
        pass


@pytest.mark.full
def test_an_exception_anywhere_in_with_job_ends_the_renewals(shop: Shop, name: str) -> None:
    def work() -> None:
        with contextlib.closing(iter(shop.mails.work(queue, lease=DAY))) as jobs:
            use(next(jobs))

    for number, interruption in enumerate(interruptions(is_of_with, each_bytecode=False)):
        shop.mails.put("a", queue=(queue := f"{name} {number}"))
        interruption.run(work)
        assert not leases.Keeper.of(Remote.of(shop.mails)).kept, interruption.error
    gc.collect()


@pytest.mark.gate
def test_an_exception_anywhere_in_with_job_never_repeats_a_single_attempt(shop: Shop, name: str) -> None:
    def work() -> None:
        with contextlib.closing(iter(shop.mails.work(queue, lease=DAY))) as jobs, next(jobs):
            begun.add(queue)

    begun: set[str] = set()
    for number, interruption in enumerate(interruptions(is_of_with, each_bytecode=False)):
        shop.mails.put("a", queue=(queue := f"{name} {number}"), attempts=1)
        interruption.run(work)
        assert not (queue in begun and shop.mails.listing(queue, "waiting")), interruption.error
    gc.collect()


@pytest.mark.full
def test_an_exception_anywhere_in_async_with_job_ends_the_renewals(shop: Shop, run: Run, name: str) -> None:
    async def work(client) -> None:
        mails = client.part(Shop.mails)
        for number, interruption in enumerate(interruptions(is_of_with, each_bytecode=False)):
            await client.call(Shop.mails.put, "a", queue=f"{name} {number}")
            async with contextlib.aclosing(aiter(mails.work(f"{name} {number}", lease=DAY))) as jobs:
                job = await anext(jobs)
                with contextlib.suppress(Interrupted):
                    interruption.arm()
                    await use_async(job)
                sys.settrace(None)
            if str(interruption.error).startswith(("_watch,", "_WatchedExit._call,")):
                # These frames have the watched coroutine in a variable.
                interruption.error.__traceback__ = None
            assert not leases.Keeper.of(Remote.of(mails)).kept, interruption.error
        gc.collect()

    run(work)
