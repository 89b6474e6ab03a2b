"""The memory of a server whose state of 100 MB is overwritten five times: `python benchmarks/memory.py`."""

from __future__ import annotations

import pathlib
import sys

from servers import cluster, leader_of

KEYS, VALUE_BYTES, BATCH = 10_000, 10_000, 100


def main() -> None:
    with cluster(1, "\n".join(sys.argv[1:])) as servers, leader_of(servers).connected() as connection:
        connection.settimeout(60)
        replies = connection.makefile("rb")
        print(f"empty: {servers[0].rss_mib:.0f} MiB")
        for round_number in range(6):
            value = b"%d" % round_number * VALUE_BYTES
            for start in range(0, KEYS, BATCH):
                connection.sendall(b"".join(b"SET %d %b\r\n" % (key, value) for key in range(start, start + BATCH)))
                assert {replies.readline() for _ in range(BATCH)} == {b"+OK\r\n"}
            print(f"round {round_number}: {servers[0].rss_mib:.0f} MiB")
        status = pathlib.Path(f"/proc/{servers[0].process.pid}/status").read_text()
        print(f"peak: {int(status.partition('VmHWM:')[2].split()[0]) / 1024:.0f} MiB")


if __name__ == "__main__":
    main()
