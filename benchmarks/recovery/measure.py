"""
Measures how long a cluster needs to recover, depending on how much work it has done before.

    python -m benchmarks.recovery.measure [WORKLOAD ...] [--ages AGE ...] [--keep DIR] [--against DIR]
    python -m benchmarks.recovery.measure --events [EVENT ...] [--kinds KIND ...] [--work SECONDS] [--against DIR]

    bank       the README's bank
    quiet      the same, with a comparison of the replicas after each call, as when calls are seconds apart
    database   a bank in a `Database`, with three SQL statements in each command
    packs      the same, with 256 commands in flight, which travel in packs
    plugin     a bank as a plugin with digests
    kv         counters in the key-value store
    etcd       keys in etcd, with txraft's election timeout
    postgres   the statements of `database` in Postgres, with two standbys

First, a client "ages" three servers by filling their logs. Except in `packs`, it makes one call at a time, so that each
call has its own log entry, as with web workers. txraft has its default settings, apart from `fsync=no` during the
ageing.

An age is a number of calls, or `young` (100 calls), `tenth` or `full`. A full log is just below the size that triggers
a snapshot. It takes 950,000 single calls and about an hour, so use --keep. `quiet` is full after 76,000 calls, and
`packs` ends at 1.9 million. etcd and Postgres keep their own schedule of snapshots and checkpoints, so they replay only
a part of these calls.

With --quick, a full log of single calls takes minutes. The client makes only the first and the last 100 calls. The
others are copies, which get their own records in the logs of the stopped servers, and no comparisons between them.
etcd then gets 32 clients, and Postgres runs its transactions in a loop of its own.
txraft may have no timed snapshot of the copies, so this is its worst case. With --tail, real calls follow, and
cause the usual snapshots. The ageing prints how many entries are in no snapshot.

With --clients 64, all calls are real, and a full log takes about six minutes. Each call has its own entry, but many
entries share a record on disk, so they replay several times faster than those of one client.

The stop `kill` copies the files while all servers are suspended, which leaves the same data as `kill -9`. The stop
`clean` shuts all servers down at once. Each measurement starts a new copy, whose files are in the page cache.

A row shows the time from the start until a write is answered, and until all servers have caught up. Then follow the
CPU time and the memory of each server at that point, with its children, and the highest peak of a main process.
Afterwards, all balances must be as before the stop, and txraft's replicas must be equal.

With --against, both checkouts start the same data, in pairs. The other checkout ages it, so name the older one there.
Ratios below 1 mean that this checkout needs less. To compare the snapshots that two checkouts take while they work, run
each with --checkout and a --keep of its own.
"""

from __future__ import annotations

import argparse
import compileall
import contextlib
import itertools
import json
import os
import pathlib
import re
import shutil
import signal
import statistics
import sys
import time
from collections.abc import Iterable, Iterator, Sequence

import attrs
import psutil

from benchmarks.recovery import chart
from benchmarks.recovery.helpers import clusters, events
from benchmarks.recovery.helpers.clusters import Cluster
from benchmarks.support import postgres
from benchmarks.support.servers import ROOT, Server, checkout_in, scratch_directory
from benchmarks.support.turns import summary

WORKLOADS: dict[str, type[Cluster]] = {
    "bank": clusters.TypedBank,
    "quiet": clusters.QuietBank,
    "database": clusters.DatabaseBank,
    "packs": clusters.PackedDatabaseBank,
    "plugin": clusters.PluginBank,
    "kv": clusters.KeyValueBank,
    "etcd": clusters.Etcd,
    "postgres": clusters.Postgres,
}
AGES = "young", "tenth", "full"
STOPS = "kill", "clean"
YOUNG_CALLS = len(clusters.ACCOUNTS)


@attrs.frozen
class Case:
    """A cluster that has made `calls` and was then stopped. Its data is kept under `parent`."""

    parent: pathlib.Path
    workload: str
    calls: int
    stop: str

    @property
    def directory(self) -> pathlib.Path:
        return self.parent / f"{self.workload}-{self.calls}-{self.stop}"


@attrs.frozen
class Recovery:
    """The figures of one start. `cpu_s` and `memory_mib` have a value for each server, the highest first."""

    answered_s: float
    caught_up_s: float
    cpu_s: list[float]
    memory_mib: list[float]
    peak_mib: float


@contextlib.contextmanager
def scratch_cluster(workload: str, checkout: pathlib.Path) -> Iterator[Cluster]:
    """Yield a cluster that has no files yet, and remove its files afterwards."""
    with scratch_directory() as name:
        # Postgres may run as another user.
        os.chmod(name, 0o755)
        yield WORKLOADS[workload](pathlib.Path(name, workload).absolute(), checkout)


# -- ageing


@attrs.frozen
class Ageing:
    """How a cluster gets its calls: the options --quick, --clients and --tail."""

    is_quick: bool
    clients: int
    tail: int

    def work(self, cluster: Cluster, numbers: range) -> None:
        bulk = numbers[: max(0, len(numbers) - self.tail)]
        if self.clients > 1:
            cluster.work_in_parallel(bulk, self.clients)
        elif bulk:
            (cluster.work_quickly if self.is_quick else cluster.work)(bulk)
        cluster.work(numbers[len(bulk) :])


def save(cluster: Cluster, case: Case, balances: list[int]) -> None:
    """Keep the cluster's files as the data of `case`, unless that exists. An interrupted copy is never used."""
    if case.directory.exists():
        return
    partial = case.directory.with_suffix(".partial")
    shutil.rmtree(partial, ignore_errors=True)
    clusters.copy(cluster.directory, partial)
    (partial / "balances.json").write_text(json.dumps(balances))
    partial.rename(case.directory)


def age(case: Case, earlier: Iterable[int], checkout: pathlib.Path, ageing: Ageing) -> None:
    """Age a new cluster, and keep its data for both stops. On the way, keep that for `kill` at the `earlier` calls."""
    with scratch_cluster(case.workload, checkout) as cluster:
        cluster.create()
        with cluster.running(is_ageing=True):
            done, began = 0, time.monotonic()
            for calls in sorted({*earlier, case.calls}):
                ageing.work(cluster, range(done, calls))
                done = calls
                balances = cluster.balances()
                # The sum may be higher, since a client without a session may repeat a call after an election.
                if sum(balances) < calls:
                    raise RuntimeError(f"after {calls} deposits, the balances add up to only {sum(balances)}")
                cluster.retry(cluster.require_caught_up)
                log = cluster.retry(cluster.describe_log)
                memory = " ".join(f"{server.rss_mib:.0f}" for server in cluster.servers)
                with cluster.frozen():
                    save(cluster, attrs.evolve(case, calls=calls, stop="kill"), balances)
                print(f"aged {case.workload} by {calls:,} calls in {time.monotonic() - began:.0f} s. {log}")
                print(f"    memory of the running servers: {memory} MiB", flush=True)
            # The suspension may have caused an election.
            cluster.verify(balances)
            statuses = cluster.stop(cluster.stop_signal)
            if not {*statuses} <= {0, -cluster.stop_signal}:
                raise RuntimeError(f"the clean stop has failed, with the exit statuses {statuses}")
            save(cluster, attrs.evolve(case, stop="clean"), balances)


def age_missing(cases: Sequence[Case], checkout: pathlib.Path, ageing: Ageing) -> None:
    """Write the data that these cases of one workload lack."""
    for case in sorted(cases, key=lambda case: case.calls, reverse=True):
        if not case.directory.exists():
            age(case, [each.calls for each in cases if each.calls < case.calls], checkout, ageing)


# -- measuring


def usage_of(server: Server) -> tuple[float, float, float]:
    """Return a server's CPU seconds, its MiB, and its peak MiB. A child adds only the memory that it doesn't share."""
    process = psutil.Process(server.process.pid)
    cpu_s, memory_mib = sum(process.cpu_times()[:4]), server.rss_mib
    for child in process.children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            cpu_s += sum(child.cpu_times()[:4])
            memory_mib += child.memory_full_info().uss / 2**20
    [peak_kib] = re.findall(r"VmHWM:\s*(\d+)", pathlib.Path(f"/proc/{process.pid}/status").read_text())
    return cpu_s, memory_mib, int(peak_kib) / 1024


def recover(case: Case, checkout: pathlib.Path) -> Recovery:
    """Start a copy of the aged cluster, measure its recovery, and verify its state."""
    with scratch_cluster(case.workload, checkout) as cluster:
        clusters.copy(case.directory, cluster.directory)
        # Otherwise, the servers' first syncs would have to write the copy.
        os.sync()
        began = time.monotonic()
        with cluster.running():
            cluster.retry(cluster.deposit, "probe")
            answered_s = time.monotonic() - began
            cluster.retry(cluster.require_caught_up)
            caught_up_s = time.monotonic() - began
            cpu_s, memory_mib, peak_mib = zip(*map(usage_of, cluster.servers), strict=True)
            cluster.verify(json.loads((case.directory / "balances.json").read_text()))
    return Recovery(
        answered_s, caught_up_s, sorted(cpu_s, reverse=True), sorted(memory_mib, reverse=True), max(peak_mib)
    )


def row(turns: Sequence[Recovery]) -> str:
    """Return the medians of these turns as a line."""
    median = statistics.median
    answered_s, caught_up_s, cpu_s, memory_mib, peak_mib = zip(*map(attrs.astuple, turns), strict=True)
    cpu = " ".join(f"{median(each):6.2f}" for each in zip(*cpu_s, strict=True))
    memory = " ".join(f"{median(each):4.0f}" for each in zip(*memory_mib, strict=True))
    return (
        f"answered {median(answered_s):6.2f} s   caught up {median(caught_up_s):6.2f} s   "
        f"CPU {cpu} s   memory {memory} MiB, peak {median(peak_mib):.0f}"
    )


def measure(case: Case, checkout: pathlib.Path, against: pathlib.Path | None, turns: int) -> list[Recovery]:
    """Print the row of a case, and return the turns of `checkout`."""
    title = f"{case.workload:9}{case.calls:9,} {case.stop:7}"
    if against is None or not issubclass(WORKLOADS[case.workload], clusters.Txraft):
        recoveries = [recover(case, checkout) for _ in range(turns)]
        print(title + row(recoveries), flush=True)
        return recoveries
    pairs = [(recover(case, checkout), recover(case, against)) for _ in range(turns)]
    print(title + row([ours for ours, _ in pairs]))
    print(f"    {against.name} ".ljust(len(title)) + row([theirs for _, theirs in pairs]))
    ratios = {
        "answered": [ours.answered_s / theirs.answered_s for ours, theirs in pairs],
        "CPU": [sum(ours.cpu_s) / sum(theirs.cpu_s) for ours, theirs in pairs],
        "memory": [sum(ours.memory_mib) / sum(theirs.memory_mib) for ours, theirs in pairs],
    }
    for name, values in ratios.items():
        print(f"    {name}: {summary(values, against.name)}", flush=True)
    return [ours for ours, _ in pairs]


def record(path: pathlib.Path, label: str, case: Case, turns: Sequence[Recovery]) -> None:
    """Keep the medians of these turns for the chart. The CPU time is that of the median server."""
    answered_s = statistics.median(each.answered_s for each in turns)
    cpu_s = statistics.median(statistics.median(each.cpu_s) for each in turns)
    chart.record(path, label, case.calls, answered_s, cpu_s)


# -- the command line


def calls_at(age: str, workload: str) -> int:
    tenth = WORKLOADS[workload].tenth_calls
    # Leave a margin, because a snapshot would empty the log. A slow ageing has more comparisons, which take space, too.
    full = int(9.5 * tenth)
    return {"young": YOUNG_CALLS, "tenth": tenth, "full": full}[age] if age in AGES else int(age)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=f"{__doc__}{events.__doc__}", formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("workloads", nargs="*", metavar="WORKLOAD", help="(default: all)")
    add("--ages", nargs="+", default=AGES[:2], metavar="AGE", help="(default: young tenth)")
    add("--stops", nargs="+", choices=STOPS, default=STOPS, help="(default: both)")
    add("--keep", type=pathlib.Path, metavar="DIR", help="keep aged data here, and reuse it, whichever txraft wrote it")
    add("--quick", action="store_true", help="age by writing most of the single calls straight into txraft's logs")
    add("--clients", type=int, default=1, help="age with this many clients at once (default: 1)")
    add("--tail", type=int, default=0, metavar="CALLS", help="end each age with this many real calls of one client")
    add("--age-only", action="store_true", help="write the data for --keep, and measure nothing")
    add("--checkout", type=checkout_in, default=ROOT, metavar="DIR", help="measure the txraft in this checkout")
    add("--against", type=checkout_in, metavar="DIR", help="compare with the txraft in this checkout")
    add("--turns", type=int, default=3, help="how many starts or pairs to measure for each row (default: 3)")
    add("--figures", type=pathlib.Path, metavar="FILE", help="add the rows of `kill` here, for chart.py")
    add("--label", help="the name of these rows in the chart (default: the workload)")
    add = parser.add_argument_group("events").add_argument
    add(
        "--events",
        nargs="*",
        choices=events.EVENTS,
        metavar="EVENT",
        help="run these events once; all if none is named",
    )
    add("--kinds", nargs="+", choices=events.KINDS, default=["typed"], metavar="KIND", help="(default: typed)")
    add("--work", type=float, default=60, metavar="SECONDS", help="how long the cluster works first (default: 60)")
    add("--limit", type=float, default=150, metavar="SECONDS", help="when to give up on an event (default: 150)")
    add("--records", type=int, default=1_000_000, help="the size of large-typed (default: 1000000)")
    add("--mib", type=int, default=1024, help="the size of large-database (default: 1024)")
    add("--logs", type=pathlib.Path, metavar="DIR", help="keep the servers' output here")
    arguments = parser.parse_args()
    if arguments.events is None:
        arguments.workloads = arguments.workloads or [*WORKLOADS]
    elif arguments.workloads:
        parser.error(f"an event has no workload such as {arguments.workloads[0]}; use --kinds")
    if arguments.clients > 1 and (arguments.quick or {"quiet", "packs"} & {*arguments.workloads}):
        parser.error("--quick, quiet and packs make their calls in their own way; leave out --clients")
    if arguments.label and len(arguments.workloads) != 1:
        parser.error("--label names one line of the chart; name one workload")
    for workload in arguments.workloads:
        if workload not in WORKLOADS:
            parser.error(f"{workload} is not a workload; use {', '.join(WORKLOADS)}")
    for text in arguments.ages:
        if text not in AGES and not (text.isdecimal() and int(text) >= YOUNG_CALLS):
            parser.error(f"{text} is not an age; use {', '.join(AGES)}, or a number of calls from {YOUNG_CALLS} on")
    if arguments.turns < 1:
        parser.error(f"--turns is {arguments.turns}; use 1 or more")
    if arguments.age_only and not arguments.keep:
        parser.error("--age-only needs a place for the data; add --keep")
    return arguments


def exit_with_cleanup(signal_number: int, frame: object) -> None:
    """Exit by an exception, which stops the servers and removes their files. A second signal can't interrupt that."""
    signal.signal(signal_number, signal.SIG_IGN)
    sys.exit(128 + signal_number)


def main() -> None:
    arguments = parse_arguments()
    if "etcd" in arguments.workloads and not shutil.which("etcd"):
        raise SystemExit("etcd is missing. On Debian: apt-get install etcd-server")
    if "postgres" in arguments.workloads:
        postgres.programs()
    signal.signal(signal.SIGTERM, exit_with_cleanup)
    checkout, against = arguments.checkout.resolve(), arguments.against
    for each in filter(None, (checkout, against)):
        # Otherwise, a start would pay for the bytecode.
        compileall.compile_dir(each / "txraft", quiet=1)
    if arguments.events is not None:
        options = events.Options(arguments.work, arguments.limit, arguments.records, arguments.mib, arguments.logs)
        for kind, event in itertools.product(arguments.kinds, arguments.events or events.EVENTS):
            for each in filter(None, (checkout, against)):
                events.measure(event, kind, each, options)
        return
    with scratch_directory() as scratch:
        parent = arguments.keep or pathlib.Path(scratch)
        parent.mkdir(parents=True, exist_ok=True)
        for workload in arguments.workloads:
            ages = [calls_at(text, workload) for text in arguments.ages]
            cases = [Case(parent, workload, calls, stop) for calls in ages for stop in arguments.stops]
            age_missing(cases, against or checkout, Ageing(arguments.quick, arguments.clients, arguments.tail))
            if not arguments.age_only:
                for case in cases:
                    turns = measure(case, checkout, against, arguments.turns)
                    if arguments.figures and case.stop == "kill":
                        record(arguments.figures, arguments.label or workload, case, turns)


if __name__ == "__main__":
    main()
