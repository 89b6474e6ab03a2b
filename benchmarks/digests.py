"""Measures the processor time of a key-value store's digest, by which the comparison of replicas is paced."""

from __future__ import annotations

import gc
import time
from itertools import pairwise

from txraft.deploy.replicas.digests import INLINE_VALUES
from txraft.kv.store.entries import pack_set
from txraft.kv.store.machine import KeyValueMachine


def store(count: int) -> KeyValueMachine:
    machine = KeyValueMachine()
    machine.apply(
        1, [machine.upgrade, *(pack_set(b"key%d" % (number * 7919 % count), bytes(100)) for number in range(count))], 0
    )
    return machine


def measure(machine: KeyValueMachine) -> tuple[float, float]:
    """Return the processor time of a digest, and the longest part of it without progress."""
    times = [time.process_time()]
    left = INLINE_VALUES

    def progress(count: int) -> None:
        nonlocal left
        if (left := left - count) < 0:
            left = INLINE_VALUES
            times.append(time.process_time())

    machine.digest(progress)
    times.append(time.process_time())
    return times[-1] - times[0], max(after - before for before, after in pairwise(times))


if __name__ == "__main__":
    gc.disable()  # As in the child that digests a large state.
    for count in (1000, 1_000_000):
        seconds, silent_s = measure(store(count))
        print(
            f"{count:>9,} keys of 100 bytes: {seconds * 1000:8.1f} ms, at most {silent_s * 1000:.0f} ms without "
            f"progress, a check every {max(2, 50 * seconds):.0f} s"
        )
