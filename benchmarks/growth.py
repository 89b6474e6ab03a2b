"""How the CPU time of each command grows with the size of its collection: `python benchmarks/growth.py [SIZE...]`."""

from __future__ import annotations

import itertools
import statistics
import sys
import time
from types import GeneratorType

from txraft.kv.store.commands import COMMANDS, Kind, Limits
from txraft.kv.store.machine import KeyValueMachine

LIMITS = Limits(1 << 14, 1 << 19)
QUICK = """
get N | set N 1 | set N 1 ex 9999 | expire N 9999 | ttl N | incr N | dbsize | scan 0 | randomkey | memory usage z
object encoding s | hget h N | hset h N 1 | hincrby h N 1 | hlen h | hrandfield h | hrandfield h 5 | hdel h N
sadd s xN | sismember s N | srandmember s | srandmember s -5 | sinter s few | sinterstore new s few | sdiff few s
sintercard 2 s few | smove s other N | spop s | spop s 5 | srem s xN | zadd z N xN | zincrby z 1 N | zscore z N
zrank z N | zcount z N +inf | zlexcount z [N + | zrange z N N | zrangebyscore z N +inf limit 99 5 | zrem z xN
zpopmin z | zpopmax z | zremrangebyrank z 99 99 | zremrangebyscore z N N
"""
"""Redis documents O(1) or O(log n) for these. N is another member each time."""
WHOLE = """
hgetall h | hscan h 0 | smembers s | sscan s 0 | sunion s few | zrange z 0 -1 | zscan z 0 | keys *9 | copy h h2
copy s s2 | copy z z2 | sunionstore new s few | zremrangebyrank z2 1 -1 | del h | del s | del z | flushall
"""
"""These handle a whole collection, and run once."""


def longest_step_s(machine: KeyValueMachine, arguments: list[bytes]) -> float:
    """Return the CPU time of a command, or of its longest step if it runs in slices."""
    command = COMMANDS[arguments[0]]
    request = command.handler(LIMITS, arguments)
    times = [time.process_time()]
    result = machine.apply(2, [request], 0)[0] if command.kind is Kind.WRITE else machine.query(request)
    times.append(time.process_time())
    if isinstance(result, GeneratorType):
        times += (time.process_time() for _ in result)
        times.append(time.process_time())
    return max(later - earlier for earlier, later in itertools.pairwise(times))


def measure(size: int) -> dict[str, float]:
    machine = KeyValueMachine()
    machine.apply(1, [machine.upgrade], 0)
    longest_step_s(machine, b"sadd few 1 2 3".split())
    for start in range(0, size, 1000):
        members = [b"%d" % number for number in range(start, start + 1000)]
        pairs = [member for member in members for _ in range(2)]
        for arguments in ([b"mset", *pairs], [b"hset", b"h", *pairs], [b"zadd", b"z", *pairs]):
            longest_step_s(machine, arguments)
        longest_step_s(machine, [b"sadd", b"s", *members])
    found = {}
    for table, repeats in ((QUICK, 200), (WHOLE, 1)):
        for line in table.strip().replace("\n", " | ").split(" | "):
            lines = [line.replace("N", str(number * 7919 % size)) for number in range(repeats)]
            found[line] = statistics.median(longest_step_s(machine, each.encode().split()) for each in lines)
    return found


def main() -> None:
    sizes = [int(text) for text in sys.argv[1:]] or [20_000, 200_000]
    results = [measure(size) for size in sizes]
    print(f"{'longest step in µs':36}", *(f"{size:>10,}" for size in sizes), "    growth")
    for line in results[0]:
        times = [result[line] for result in results]
        print(f"{line:36}", *(f"{seconds * 1e6:10,.0f}" for seconds in times), f"{times[-1] / times[0]:10.1f}")


if __name__ == "__main__":
    main()
