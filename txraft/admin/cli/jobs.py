"""`raftctl jobs`: show queues, locks and schedules, and list, retry or drop failed jobs."""

from __future__ import annotations

import argparse
import datetime
import shlex
from collections.abc import Iterator, Sequence

from txraft.admin.cli import connection, tables
from txraft.admin.cli.mistakes import WrongUsage
from txraft.admin.cli.screen import Screen
from txraft.admin.client import AdminClient, Answer

MAX_COLUMNS = 60
"""A table shows so much of a name, a payload or an error. `--json` shows more."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s [list | failed | retry ID ... | drop ID ...] [options]"
    parser.description = (
        "Show the queues, locks and schedules of state_machine=coordinator, or of your own machine with such parts. "
        "`failed` lists the jobs that have used up their attempts. `retry` queues them again, and `drop` deletes them."
    )
    parser.add_argument(
        "action", nargs="?", choices=("list", "failed", "retry", "drop"), default="list", help="(default: list)"
    )
    parser.add_argument("ids", nargs="*", type=int, metavar="ID", help="for retry and drop: failed jobs")
    parser.add_argument("--all", action="store_true", help="for retry and drop: all failed jobs")
    parser.add_argument("--part", help="only the failed jobs of this attribute of the machine, such as schedule.jobs")
    parser.add_argument("--queue", help="only the failed jobs of this queue; '' is the one without a name")
    parser.add_argument("--after", type=int, metavar="ID", help="for failed: only jobs with a higher id")
    parser.add_argument("--count", type=int, metavar="N", help="the most rows of a table, up to 1000 (default: 50)")
    connection.add_arguments(parser)


def parse_words(parser: argparse.ArgumentParser, words: Sequence[str]) -> argparse.Namespace:
    """Parse raftctl's command line. argparse alone would refuse ids after an option, as in `retry --server a 17`."""
    options, rest = parser.parse_known_args(words)
    if not all(map(str.isdecimal, rest)):
        return parser.parse_args(words)
    options.ids = [*options.ids, *map(int, rest)]
    return options


def run(options: argparse.Namespace) -> int:
    given = {name: getattr(options, name) for name in ("part", "queue", "after", "count", "ids", "all")}
    given = {name: value for name, value in given.items() if value is not None and value is not False and value != []}
    if problem := _misuse(options.action, given):
        raise WrongUsage(problem)

    async def work(client: AdminClient, screen: Screen) -> int:
        if options.action == "list":
            answer = await client.jobs(**given)
            screen.answer(answer, [*_overview(answer)])
        elif options.action == "failed":
            answer = await client.failed_jobs(**given)
            screen.answer(answer, [*_failed(answer)])
        else:
            answer = await client.settle_jobs(options.action, given)
            done = "Queued again" if options.action == "retry" else "Dropped"
            screen.answer(answer, [f"{done}: {answer['count']:,} failed job{'' if answer['count'] == 1 else 's'}."])
            if skipped := ", ".join(map(str, answer["skipped"])):
                other = ", or another job has its key now" if options.action == "retry" else ""
                screen.say(f"Skipped {skipped}: there is no such failed job{other}.")
                return 1
        return 0

    return connection.run(options, work)


def _misuse(action: str, given: Answer) -> str:
    """Return what is wrong with these options for this action, or an empty text."""
    taken = {"list": {"count"}, "failed": {"part", "queue", "after", "count"}}.get(action)
    if taken is None and ("ids" in given) == ("all" in given):
        return f"{action} needs either ids or --all; `raftctl jobs failed` lists the ids"
    extra = given.keys() - (taken or {"part", "ids"} | ({"all", "queue"} if "all" in given else set()))
    return f"{'an id' if 'ids' in extra else '--' + min(extra)} has no meaning here" if extra else ""


def _overview(answer: Answer) -> Iterator[str]:
    if not answer["parts"]:
        yield "This cluster has no locks, jobs or schedules. state_machine=coordinator has them."
    kinds = {*answer["parts"].values()}
    sections = (
        ("jobs", "queues", ("queue", "waiting", "ready", "running", "failed", "first job"), _queue),
        ("locks", "locks", ("lock", "held by", "token", "waiting"), _lock),
        ("schedule", "schedules", ("schedule", "when", "next slot (UTC)", "queue", "problem"), _schedule),
    )
    for number, (_, name, header, row) in enumerate(each for each in sections if each[0] in kinds):
        yield from [""] if number else []
        rows = [(each["part"] or None, _short(each["name"]), *row(each)) for each in answer[name]]
        yield from tables.table(("part", *header), rows) if rows else [f"No {name} are in use."]
        if name in answer["cut"]:
            yield f"There are more {name}; --count shows up to 1000."
    if any(queue["failed"] for queue in answer["queues"]):
        yield from ("", "`raftctl jobs failed` lists the failed jobs.")


def _queue(queue: Answer) -> tuple[object, ...]:
    due_s = queue["due_s"]
    first = None if due_s is None else f"due {'in' if due_s > 0 else 'for'} {tables.duration(abs(due_s))}"
    ready = f"{queue['ready']:,}+" if queue["is_ready_capped"] else queue["ready"]
    return queue["waiting"], ready, queue["running"], queue["failed"], first


def _lock(lock: Answer) -> tuple[object, ...]:
    first = lock["holders"][0]
    others = f" and {lock['held'] - 1:,} more" if lock["held"] > 1 else ""
    return f"{_short(first['owner']) or '-'}{others}", first["token"], lock["waiting"]


def _schedule(schedule: Answer) -> tuple[object, ...]:
    next_slot = None if schedule["next_s"] is None else _date(schedule["next_s"])
    when = f"{schedule['cron']} in {schedule['zone']}" if schedule["cron"] else f"every {_period(schedule['every_s'])}"
    dropped = f"{schedule['dropped']:,} slots found the queue full" if schedule["dropped"] else None
    return when, next_slot, _short(schedule["queue"]), schedule["problem"] or dropped


def _period(seconds: float) -> str:
    """Return an exact duration in the largest unit that divides it."""
    units = [(unit, length) for unit, length in (("d", 86_400), ("h", 3600), ("min", 60)) if not seconds % length]
    unit, length = units[0] if units else ("s", 1)
    return f"{seconds / length:.15g} {unit}"


def _failed(answer: Answer) -> Iterator[str]:
    jobs = answer["jobs"]
    header = ("part", "queue", "id", "failed at (UTC)", "attempts", "payload", "error")
    rows = [
        (
            *(job["part"] or None, _short(job["queue"]), str(job["id"]), _date(job["time_s"]), job["attempts"]),
            *(_short(job["payload"]), _short(job["error"])),
        )
        for job in jobs
    ]
    yield from tables.table(header, rows) if rows else ["There are no failed jobs."]
    if answer["is_cut"]:
        more = ["--part", jobs[-1]["part"], "--queue", jobs[-1]["queue"], "--after", str(jobs[-1]["id"])]
        yield tables.printable(f"There are more. The last queue goes on with {shlex.join(more)}")


def _short(text: str) -> str | None:
    return text[:MAX_COLUMNS] + "..." * (len(text) > MAX_COLUMNS) or None


def _date(time_s: float) -> str:
    return f"{datetime.datetime.fromtimestamp(time_s, datetime.UTC):%Y-%m-%d %H:%M:%S}"
