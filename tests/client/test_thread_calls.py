"""A call from another thread gets an outcome, whenever its driver closes."""

import asyncio
from queue import Empty

import pytest

from txraft import Machine, command
from txraft.client.driver import Driver
from txraft.client.protocol import ClientSettings
from txraft.client.threads import ThreadCall
from txraft.errors import Unavailable


class Bank(Machine):
    @command
    def deposit(self, amount: int) -> None:
        pass


class Never:
    def cancel(self):
        pass


@pytest.fixture
def driver():
    """A driver whose timers never fire, and whose server never answers."""
    return Driver(
        Bank, ClientSettings("127.0.0.1:1"), lambda: 0.0, lambda *_: Never(), lambda _: Never(), lambda *_: None
    )


def deposit(driver, call_from_thread, amount=1):
    return ThreadCall(driver, call_from_thread, Bank.deposit, (amount,), {})


def test_a_call_that_the_loop_never_begins_ends_with_the_driver(driver):
    outcome = deposit(driver, lambda step: driver.close("the end")).block(limit_s=0)
    assert (type(outcome), str(outcome)) == (Unavailable, "the end")


def test_a_call_after_the_end_of_the_driver_and_its_loop_fails_at_once(driver):
    loop = asyncio.new_event_loop()
    driver.close("the end")
    loop.close()
    assert isinstance(deposit(driver, loop.call_soon_threadsafe).block(limit_s=0), Unavailable)
    assert isinstance(asyncio.run(deposit(driver, loop.call_soon_threadsafe).outcome()), Unavailable)


def test_a_call_that_has_failed_does_not_begin_later(driver):
    steps = []
    with pytest.raises(Empty):
        deposit(driver, steps.append).block(limit_s=0)
    for step in steps:
        step()
    assert not driver.protocol.calls.by_id
    assert not driver.close_callbacks


def test_a_cancelled_task_gives_up_its_call(driver):
    async def main():
        task = asyncio.create_task(deposit(driver, lambda step: step()).outcome())
        await asyncio.sleep(0)
        assert driver.protocol.calls.by_id
        task.cancel()
        await asyncio.wait([task])

    asyncio.run(main())
    assert not driver.protocol.calls.by_id


def test_wrong_arguments_are_the_outcome(driver):
    assert isinstance(deposit(driver, lambda step: step(), "ten").block(limit_s=0), TypeError)
