"""
The memory of a server, and the time that it needs to start.

    python benchmarks/memory.py                # three servers: at the start, and after 200,000 small writes
    python benchmarks/memory.py --large        # one server, whose state of 100 MB is overwritten five times

RSS counts the pages of shared libraries in full. PSS divides them among the processes that use them.
"""

from __future__ import annotations

import argparse
import pathlib
import re
import time

import servers
from servers import Server, cluster, leader_of

BATCH = 100


def mib(server: Server, file: str, field: str) -> float:
    text = pathlib.Path(f"/proc/{server.process.pid}/{file}").read_text()
    return int(re.search(rf"^{field}: *\t* *(\d+)", text, re.MULTILINE)[1]) / 1024


def show(when: str, server: Server) -> None:
    rss, pss, peak = server.rss_mib, mib(server, "smaps_rollup", "Pss"), mib(server, "status", "VmHWM")
    print(f"{when}: RSS {rss:.1f} MiB, PSS {pss:.1f} MiB, peak RSS {peak:.1f} MiB")


def write(server: Server, writes: int, keys: int, value: bytes) -> None:
    with server.connected() as connection:
        connection.settimeout(60)
        replies = connection.makefile("rb")
        for start in range(0, writes, BATCH):
            numbers = range(start, min(writes, start + BATCH))
            connection.sendall(b"".join(b"SET key:%d %b\r\n" % (number % keys, value) for number in numbers))
            assert {replies.readline() for _ in numbers} == {b"+OK\r\n"}


def small(options: argparse.Namespace, settings: str) -> None:
    with cluster(1, settings, has_admin=options.admin, checkout=options.checkout) as (server,):
        began = time.monotonic()
        leader_of([server])
        print(f"start of a cluster of one: {time.monotonic() - began:.2f} s, {server.cpu_s:.2f} s of CPU time")
    with cluster(3, settings, encrypts=options.tls, has_admin=options.admin, checkout=options.checkout) as members:
        leader = leader_of(members)
        show("leader at the start", leader)
        write(leader, options.writes, options.keys, b"x" * 100)
        show(f"leader after {options.writes:,} writes of 100 bytes to {options.keys:,} keys", leader)
        show("a follower", next(member for member in members if member is not leader))


def large(options: argparse.Namespace, settings: str) -> None:
    with cluster(1, settings, checkout=options.checkout) as members:
        server = leader_of(members)
        show("empty", server)
        for round_number in range(6):
            write(server, 10_000, 10_000, b"%d" % round_number * 10_000)
            show(f"round {round_number}", server)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("settings", nargs="*", metavar="KEY=VALUE", help="more lines for raft.conf")
    parser.add_argument("--writes", type=int, default=200_000)
    parser.add_argument("--keys", type=int, default=1000, help="number of distinct keys (default: 1000)")
    parser.add_argument("--no-admin", dest="admin", action="store_false", help="turn the admin port off")
    parser.add_argument("--tls", action="store_true", help="encrypt the cluster of three")
    parser.add_argument("--large", action="store_true")
    parser.add_argument("--checkout", type=pathlib.Path, default=servers.ROOT, help="another version to measure")
    options = parser.parse_args()
    settings = "\n".join(options.settings)
    if options.large:
        large(options, settings)
    else:
        small(options, settings)


if __name__ == "__main__":
    main()
