"""`raftctl jobs`: show queues, locks, last runs and schedules; put, list, cancel, retry and drop jobs."""

from __future__ import annotations

import argparse
import contextlib
import datetime
import os
import shlex
import sys
from collections.abc import Iterator, Sequence
from typing import Any

from txraft.admin import tables
from txraft.admin.cli import connection
from txraft.admin.cli.connection import duration
from txraft.admin.cli.mistakes import WrongUsage
from txraft.admin.cli.screen import Screen
from txraft.admin.client.asking import Answer, problem_in
from txraft.errors import TxraftError
from txraft.parts.admin import client_port
from txraft.parts.jobs.admin.cancel_all import cancel_all

MAX_COLUMNS = 60
"""The maximum number of characters of a name, payload or error in a table cell. `--json` shows more."""

_LISTING = {"part", "queue", "after", "count"}
_TAKES = {
    "list": {"count"},
    "waiting": _LISTING,
    "running": _LISTING,
    "failed": _LISTING,
    "put": {"payload", "part", "queue", "key", "delay", "attempts", "backoff", "connect"},
    "cancel": {"ids", "part", "key", "all", "queue"},
    "retry": {"ids", "part", "all", "queue"},
    "drop": {"ids", "part", "all", "queue", "force"},
}
"""The options that each action accepts."""

_DONE = {"retry": "Queued again", "drop": "Dropped", "cancel": "Cancelled"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.usage = (
        "%(prog)s [list | waiting | running | failed | put PAYLOAD | cancel ID ... | retry ID ... | drop ID ...] "
        "[options]"
    )
    parser.description = (
        "Show the queues, locks, last runs and schedules of state_machine=coordinator, or of your own machine with "
        "such parts. `waiting`, `running` and `failed` list jobs. `put` queues a job and prints its id. `cancel` "
        "deletes waiting jobs. `retry` queues failed jobs again, and `drop` deletes them."
    )
    add = parser.add_argument
    add("action", nargs="?", choices=[*_TAKES], default="list", help="(default: list)")
    add("words", nargs="*", metavar="ID | PAYLOAD", help="a payload is JSON or plain text; - reads standard input")
    add(
        "--all", action="store_true", help="for retry and drop: all failed jobs. For cancel: all currently waiting jobs"
    )
    add("--force", action="store_true", help="for drop: also delete waiting and running jobs")
    add("--part", help="the attribute path of the Jobs part, such as schedule.jobs")
    add("--queue", help="the name of the queue; '' is the unnamed queue")
    add(
        "--key",
        help="for put: do nothing if a job with this key is waiting or, without --delay, running. For cancel: select "
        "by key, not id",
    )
    add(
        "--delay", type=duration(0), metavar="TIME", help="for put: the job waits at least this long, such as 90s or 1h"
    )
    add("--attempts", type=int, metavar="N", help="for put: give up after this many attempts (default: 10)")
    add("--backoff", type=duration(0), metavar="TIME", help="for put: the first retry delay (default: 1s)")
    add("--after", type=int, metavar="ID", help="list only jobs with a higher id")
    add("--count", type=int, metavar="N", help="rows to show in each table, up to 1000 (default: 50)")
    client_port.add_arguments(parser, "for put: ")
    connection.add_arguments(parser)


def parse_words(parser: argparse.ArgumentParser, words: Sequence[str]) -> argparse.Namespace:
    """Parse raftctl's command line. argparse alone would reject ids after an option, as in `retry --server a 17`."""
    end = words.index("--") if "--" in words else len(words)
    options, rest = parser.parse_known_args(words[:end])
    if any(word.startswith("-") and word != "-" and not word[1].isdigit() for word in rest):
        return parser.parse_args(words)
    options.words = [*options.words, *rest, *words[end + 1 :]]
    return options


def run(options: argparse.Namespace) -> int:
    action, given = options.action, _given(options)

    async def work(client: Any, screen: Screen) -> int:
        try:
            return await _do(client, screen, action, given)
        except TxraftError as error:
            code = problem_in(error).code
            if code not in ("no_answer", "outcome_unknown") or action not in ("put", "cancel") or options.json:
                raise
            screen.say(f"It is unknown whether this has happened: {error}. It may still happen.")
            if action == "put":
                screen.say("Another put may add a second job, unless both have the same --key and the job still waits.")
            return 1

    return client_port.run(options, work)


async def _do(client: Any, screen: Screen, action: str, given: Answer) -> int:
    if action == "list":
        answer = await client.jobs(**given)
        screen.answer(answer, [*_overview(answer)])
    elif action == "put":
        answer = await client.put_job(given)
        screen.answer(answer, [str(answer["id"])])
    elif action == "cancel" and "all" in given:
        return await cancel_all(client, screen, given.get("part"), given.get("queue"))
    elif action not in _DONE:
        answer = await client.list_jobs(action, **given)
        screen.answer(answer, [*_listing(action, answer)])
    else:
        answer = await (client.cancel_jobs(given) if action == "cancel" else client.settle_jobs(action, given))
        state = "waiting " if action == "cancel" else "" if "force" in given else "failed "
        screen.answer(answer, [f"{_DONE[action]}: {answer['count']:,} {state}job{'s' * (answer['count'] != 1)}."])
        if skipped := ", ".join(map(str, answer["skipped"])):
            screen.say(f"Skipped {skipped}: there is no such {state}job{_other_reason(action, given)}.")
            return 1
        if "key" in given and not answer["count"]:
            screen.say(f"No job with the key {given['key']!r} waits in the queue {given.get('queue', '')!r}.")
            return 1
        if action == "retry" and "all" in given:
            await _mention_remaining(client, screen, given)
    return 0


async def _mention_remaining(client: Any, screen: Screen, given: Answer) -> None:
    """After `retry --all`, report if failed jobs remain, because a queue accepts only one job for each key."""
    scope = {name: given[name] for name in ("part", "queue") if name in given}
    # The retry has succeeded, so a failure of this query must not change the exit status.
    with contextlib.suppress(TxraftError):
        if (await client.list_jobs("failed", **scope, count=1))["jobs"]:
            screen.say(
                "Some jobs are still failed, because other jobs have their keys, or because they have failed again. "
                "`raftctl jobs failed` lists them."
            )


def _other_reason(action: str, given: Answer) -> str:
    if action == "retry":
        return ", or another job has its key now"
    return "" if "force" in given else ". `drop --force` deletes a job in any state"


def _given(options: argparse.Namespace) -> Answer:
    """
    Build the request fields from the command-line options.

    :raises WrongUsage: the options aren't valid for the action.
    """
    action, words = options.action, options.words
    given: Answer = {name: getattr(options, name, None) for name in sorted(set().union(*_TAKES.values()))}
    given = {name: value for name, value in given.items() if value is not None and value is not False}
    if action == "put":
        if len(words) != 1:
            raise WrongUsage("""put needs one payload, as in: raftctl jobs put '{"to": "ann"}' --queue mails""")
        given["payload"] = words[0]
    elif words:
        if wrong := [word for word in words if not (word.isascii() and word.isdecimal() and len(word) < 20)]:
            raise WrongUsage(f"{wrong[0][:40]!r} is not the id of a job")
        given["ids"] = [*map(int, words)]
    if problem := _misuse(action, given):
        raise WrongUsage(problem)
    given.pop("connect", None)
    if given.get("payload") == "-":
        text = sys.stdin.buffer.read().decode(errors="surrogateescape")
        given["payload"] = text.removesuffix(os.linesep if text.endswith(os.linesep) else "\n")
    return given | {f"{name}_ms": round(given.pop(name) * 1000) for name in ("delay", "backoff") if name in given}


def _misuse(action: str, given: Answer) -> str:
    """Return an error message if the `given` options aren't valid for this action, or else an empty string."""
    taken = _TAKES[action]
    if action in _DONE:
        other, state = ("--key or --all", "waiting") if action == "cancel" else ("--all", "failed")
        if len({"ids", "key", "all"} & taken & given.keys()) != 1:
            return f"{action} needs either ids or {other}; `raftctl jobs {state}` lists the ids"
        taken = taken - {"queue" if "ids" in given else "force"}
    extra = given.keys() - taken
    if "connect" in extra:
        return f"--connect is only for put; {action} needs the admin port, --server"
    return f"{'an id' if 'ids' in extra else '--' + min(extra)} has no meaning here" if extra else ""


def _overview(answer: Answer) -> Iterator[str]:
    if not answer["parts"]:
        yield "This cluster has no locks, jobs or schedules. state_machine=coordinator has them."
    # Most clusters have no runs.
    kinds = {*answer["parts"].values(), *["runs"] * bool(answer["runs"])}
    sections = (
        ("jobs", "queues", ("queue", "waiting", "running", "failed", "first job"), _queue),
        ("locks", "locks", ("lock", "held by", "since (UTC)", "token", "waiting"), _lock),
        ("runs", "runs", ("once per", "period", "last run (UTC)", "on", "took", "result", "last success (UTC)"), _run),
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
    waiting, ready = queue["waiting"], queue["ready"]
    due = (
        f"{ready:,}+" if queue["is_ready_capped"] else "all" if ready == waiting else f"{ready:,}" if ready else "none"
    )
    return f"{waiting:,} ({due} due)" if waiting else "0", queue["running"], queue["failed"], _due(queue["due_s"])


def _due(due_s: float | None) -> str | None:
    return None if due_s is None else f"due {'in' if due_s > 0 else 'for'} {tables.duration(abs(due_s))}"


def _lock(lock: Answer) -> tuple[object, ...]:
    first = lock["holders"][0]
    others = f" and {lock['held'] - 1:,} more" if lock["held"] > 1 else ""
    return f"{_short(first['owner']) or '-'}{others}", _date(first.get("since_s")), str(first["token"]), lock["waiting"]


def _run(run: Answer) -> tuple[object, ...]:
    took = None if run["ended_s"] is None else tables.duration(run["ended_s"] - run["started_s"])
    if run["status"] is None:
        result = "running" if run["is_running"] else "no end recorded"
    else:
        result = f"failed: status {run['status']}" if run["status"] else "ok"
    where = _short(run["owner"])
    return _period(run["period_s"]), _date(run["started_s"]), where, took, result, _date(run["succeeded_s"])


def _schedule(schedule: Answer) -> tuple[object, ...]:
    when = f"{schedule['cron']} in {schedule['zone']}" if schedule["cron"] else f"every {_period(schedule['every_s'])}"
    lost = {"found the queue full": schedule["dropped"], "found the last job unfinished": schedule.get("skipped")}
    notes = "; ".join(f"{count:,} slot{'s' * (count > 1)} {why}" for why, count in lost.items() if count)
    return when, _date(schedule["next_s"]), _short(schedule["queue"]), schedule["problem"] or notes or None


def _period(seconds: float) -> str:
    """Format a duration exactly, in the largest unit that divides it evenly."""
    units = [(unit, length) for unit, length in (("d", 86_400), ("h", 3600), ("min", 60)) if not seconds % length]
    unit, length = units[0] if units else ("s", 1)
    return f"{seconds / length:.15g} {unit}"


def _listing(state: str, answer: Answer) -> Iterator[str]:
    jobs = answer["jobs"]
    header = {
        "waiting": ("when", "attempts used", "key", "payload"),
        "running": ("worker", "attempt", "key", "payload"),
        "failed": ("failed at (UTC)", "attempts", "payload", "error"),
    }[state]
    rows = [(job["part"] or None, _short(job["queue"]), str(job["id"]), *_job(state, job)) for job in jobs]
    yield from tables.table(("part", "queue", "id", *header), rows) if rows else [f"There are no {state} jobs."]
    if answer["is_cut"]:
        queue = ["--queue", jobs[-1]["queue"]] if state == "failed" else []
        more = shlex.join(["--part", jobs[-1]["part"], *queue, "--after", str(jobs[-1]["id"])])
        yield tables.printable(
            f"There are more. To list the rest of the last {'queue' if queue else 'part'}, use {more}"
        )


def _job(state: str, job: Answer) -> tuple[object, ...]:
    if state == "failed":
        return _date(job["time_s"]), job["attempts"], _short(job["payload"]), _short(job["error"])
    first = _due(job["due_s"]) if state == "waiting" else _short(job["worker"])
    return first, f"{job['attempt']:,} of {job['attempts']:,}", _short(job["key"] or ""), _short(job["payload"])


def _short(text: str) -> str | None:
    return text[:MAX_COLUMNS] + "..." * (len(text) > MAX_COLUMNS) or None


def _date(time_s: float | None) -> str | None:
    return None if time_s is None else f"{datetime.datetime.fromtimestamp(time_s, datetime.UTC):%Y-%m-%d %H:%M:%S}"
