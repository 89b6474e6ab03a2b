"""
Measures how long a Lua script or a Redis transaction blocks a server if it uses up its budget.

    python -m benchmarks.capacity.budget [STEPS ...]

Each argument is a value of `kv_max_script_steps`, from 1000000 to 130000000.
"""

from __future__ import annotations

import sys
import time
from hashlib import sha1

from txraft.kv.store.budget import MAX_WORK, WORK_OF_VERSION_3
from txraft.kv.store.entries import Op, pack_fields, pack_max_steps, pack_transaction
from txraft.kv.store.machine import KeyValueMachine

CONTEXT = b"16384 524288 0"
INCR = b"return redis.call('INCR', KEYS[1])"


def script(source: str) -> bytes:
    return pack_fields(Op.CALL, [b"eval", CONTEXT, source.encode(), b"0"])


_BY_NAME = pack_fields(Op.CALL, [b"evalsha", CONTEXT, sha1(INCR).hexdigest().encode(), b"1", b"n"])
ENTRIES = {
    "a transaction of 4,000 short scripts": pack_transaction({}, [(True, _BY_NAME)] * 4000),
    "a script with 25,000 SETs": script("for i = 1, 25000 do redis.call('SET', 'k' .. i, i) end"),
    "a script with 60,000 SETs": script("for i = 1, 60000 do redis.call('SET', 'k' .. i, i) end"),
    "an endless empty loop": script("while true do end"),
    "endless SETs": script("for i = 1, 1e9 do redis.call('SET', 'k' .. i, i) end"),
    "endless HSETs of new keys": script("for i = 1, 1e9 do redis.call('HSET', 'h' .. i, i, i) end"),
    "endless new strings": script("for i = 1, 1e9 do local text = 'k' .. i end"),
}


def cpu_s(entry: bytes, steps: int) -> float:
    machine = KeyValueMachine()
    machine.apply(1, [machine.upgrade, pack_max_steps(steps), pack_fields(Op.CALL, [b"script", b"load", INCR])], 0)
    began = time.process_time()
    machine.apply(4, [entry], 0)
    return time.process_time() - began


def main() -> None:
    budgets = [*map(int, sys.argv[1:])] or [MAX_WORK, WORK_OF_VERSION_3]
    print(f"{'CPU seconds, the median of 3':40}", *(f"{steps:>12,}" for steps in budgets))
    for name, entry in ENTRIES.items():
        print(f"{name:40}", *(f"{sorted(cpu_s(entry, steps) for _ in range(3))[1]:12.2f}" for steps in budgets))


if __name__ == "__main__":
    main()
