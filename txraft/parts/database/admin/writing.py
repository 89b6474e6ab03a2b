"""`raftctl sql --write`: run a statement, a script, or one statement per row selected from an SQLite file."""

from __future__ import annotations

import argparse
import base64
import json
import math
import sys
import tempfile
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from txraft.admin.cli import connection
from txraft.admin.cli.mistakes import WrongUsage
from txraft.admin.cli.screen import Screen
from txraft.admin.client.admin_client import AdminClient
from txraft.admin.client.asking import Answer, problem_in
from txraft.admin.problems import BadRequest
from txraft.errors import TxraftError
from txraft.util.text import decode

MAX_BYTES = 64 << 10
"""The maximum size of a script, measured as a JSON string."""
BATCH_ROWS = 1000
BATCH_BYTES = 48 << 10
"""The maximum size of a batch of rows. A single larger row is sent as its own batch."""
DRY_RUN_S = 600
"""The default time limit of a dry run. It pauses no server, and its purpose is to measure a long script."""

_ENVELOPE_BYTES = 100
"""An upper bound for the size of a log entry, excluding its statement and its rows."""
_MAY_HAVE_RUN = ("outcome_unknown", "failed", "internal_error")


def write(options: argparse.Namespace) -> int:
    """Run `raftctl sql --write`. Return the exit status."""
    text = options.statement if options.file is None else _read(options.file)
    if (size := len(json.dumps(text))) > MAX_BYTES:
        raise TxraftError(
            f"the script takes {size:,} bytes, and the limit is {MAX_BYTES:,}. To write many rows, put them into an "
            'SQLite file, and use --from FILE --select "SELECT ..."'
        )
    fields: Answer = {"dry_run": True} if options.dry_run else {}
    if options.time_limit or options.dry_run:
        fields["time_limit_ms"] = max(1, round((options.time_limit or DRY_RUN_S) * 1000))
    screen = Screen(sys.stdout, sys.stderr, options.json)
    screen.if_interrupted = "Interrupted." if options.dry_run else "Interrupted. The write may still happen."
    if options.source is None:
        return connection.run(options, lambda client, screen: _run_script(client, screen, text, fields), screen)
    batches = _Batches(_select(options.source, options.select))
    return connection.run(options, lambda client, screen: _run_batches(client, screen, text, fields, batches), screen)


def _read(path: str) -> str:
    name = "standard input" if path == "-" else path
    try:
        data = sys.stdin.buffer.read() if path == "-" else Path(path).read_bytes()
        if data.startswith(b"SQLite format 3\0"):
            raise WrongUsage(f"{name} is an SQLite file, not a script; read its rows with --from and --select")
        text = decode(data)
    except OSError as error:
        raise TxraftError(f"{name} can't be read: {error.strerror}") from None
    except ValueError as error:
        raise TxraftError(f"{name}: {error}") from None
    if not text.strip():
        raise TxraftError(f"{name} is empty; it needs at least one statement")
    # Normalize line endings, as Python does for source, so that a multi-line string means the same with each kind. But
    # in a file that has plain line feeds, such as a dump, a carriage return is part of a value.
    if text.count("\n") == text.count("\r\n"):
        text = text.replace("\r\n" if "\n" in text else "\r", "\n")
    return text


async def _run_script(client: AdminClient, screen: Screen, text: str, fields: Answer) -> int:
    answer, is_dry = await client.repair(text, **fields), "dry_run" in fields
    what = f"{'the schema and ' if answer['changes_schema'] else ''}{_rows(_all_changed(answer))}"
    if is_dry:
        line = f"Would change {what}, in about {answer['trial_ms']:,} ms. Nothing was changed."
    else:
        line = f"Changed {what}{_entries(answer['index'], answer['index'])}."
    # List the removed objects, because the row count excludes a dropped table's rows, and a replaced table silently
    # loses its indexes.
    verb = "Would drop or rename" if is_dry else "Dropped or renamed"
    removed = (f"{verb} the {name}." for name in answer["removed"])
    pause = _pause(answer["trial_ms"], "The script") if is_dry else ()
    screen.answer(answer, [line, *_by_table(answer, is_dry), *removed, *_skipped(answer, is_dry), *pause])
    return 0


def _pause(trial_ms: int, what: str) -> Iterator[str]:
    """
    Yield advice on which `--time-limit` to use, unless the default of 1 s is enough.

    The advice allows for the next trial run taking twice as long as `trial_ms`.
    """
    if (limit_s := math.ceil(2 * trial_ms / 1000)) > 1:
        yield f"{what} would pause all servers for about {trial_ms / 1000:.1f} s. Run it with --time-limit {limit_s}."


def _all_changed(answer: Answer) -> int:
    """
    Return the number of changed rows. Those changed by triggers, foreign keys and REPLACE count only if `answer` has
    `tables`.
    """
    return int(sum(sum(counts.values()) for counts in answer.get("tables", {}).values()) or answer["changed"])


def _by_table(answer: Answer, is_dry: bool) -> Iterator[str]:
    """
    Yield the number of changed rows per table, or a note that indirect changes weren't counted.

    After a real run, the breakdown is shown only if more rows changed than the statements changed directly.
    """
    if "tables" not in answer:
        yield "Any rows that triggers, foreign keys or REPLACE change aren't counted."
    elif is_dry or _all_changed(answer) != answer["changed"]:
        for table, counts in answer["tables"].items():
            yield f"  {table}: {', '.join(f'{count:,} {how}' for how, count in counts.items())}"


def _skipped(answer: Answer, is_dry: bool) -> Iterator[str]:
    """
    Yield warnings about cascades that are skipped because foreign keys are off, one for each set of affected tables.
    """
    if answer["changes_schema"] and "skipped_cascades" not in answer:
        yield "The server hasn't checked whether the script skips a cascade while foreign keys are off."
    groups = defaultdict[str, list[Answer]](list)
    for each in answer.get("skipped_cascades", ()):
        groups[", ".join(each["tables"])].append(each)
    for tables, (first, *others) in groups.items():
        line = f" in line {first['line']}" if first["line"] else ""
        more = f" and {len(others):,} more" if others else ""
        yield (
            f"{'Would skip' if is_dry else 'Skipped'} the cascades to {tables}, since foreign keys are off for "
            f"`{first['sql']}`{line}{more}."
        )


def _rows(count: int) -> str:
    return f"{count:,} row{'' if count == 1 else 's'}"


def _entries(first: int | None, last: int | None) -> str:
    return "" if first is None else f" at entry {first}" if first == last else f" at entries {first} to {last}"


# -- rows from a file


def _select(path: str, select: str) -> Iterator[Any]:
    try:
        from txraft.parts.database import source_file
        from txraft.parts.database.engine import apsw
    except ModuleNotFoundError:
        raise TxraftError("--from needs apsw: pip install 'txraft[sql]'") from None
    with tempfile.TemporaryDirectory() as scratch, source_file.opened(path, scratch) as source:
        try:
            source.execute("PRAGMA query_only=ON")
            yield from source.execute(select)
        except (apsw.SQLError, apsw.ReadOnlyError, apsw.BindingsError, UnicodeError) as error:
            raise TxraftError(f"--select fails in {path}: {error}") from None


class _Batches:
    """
    The selected rows, split into batches and spooled to a temporary file, so that a bad source fails before any write.

    :ivar file: has one line per batch: the row count, and the rows encoded as for a request.
    :ivar longest: the size in bytes and the row number of the largest row.
    """

    def __init__(self, rows: Iterable[Any]) -> None:
        self.file, self.total, self.longest = tempfile.TemporaryFile(), 0, (0, 0)  # noqa: SIM115
        try:
            for batch in self._split(rows):
                self.file.write(b"%d %s\n" % (len(batch), base64.b64encode(msgspec.msgpack.encode(batch))))
            self.file.seek(0)
        except BaseException:
            self.file.close()
            raise

    def _split(self, rows: Iterable[Any]) -> Iterator[list[msgspec.Raw]]:
        batch, size = list[msgspec.Raw](), 0
        for row in map(msgspec.msgpack.encode, rows):
            if batch and (size + len(row) > BATCH_BYTES or len(batch) == BATCH_ROWS):
                yield batch
                batch, size = [], 0
            batch.append(msgspec.Raw(row))
            size, self.total = size + len(row), self.total + 1
            self.longest = max(self.longest, (len(row), self.total))
        if batch:
            yield batch


async def _require_fit(client: AdminClient, text: str, size: int, number: int) -> None:
    """Raise `BadRequest` if row `number`, of `size` bytes, can't fit in a log entry."""
    limit = (await client.tables())["max_command_bytes"] if size > BATCH_BYTES else math.inf
    if (needed := size + len(text.encode()) + _ENVELOPE_BYTES) > limit:
        raise BadRequest(
            f"row {number} of --select needs {needed:,} bytes, and max_command_bytes is {limit:,}. Raise that key on "
            "all servers, or leave the row out"
        )


async def _run_batches(client: AdminClient, screen: Screen, text: str, fields: Answer, batches: _Batches) -> int:
    total, is_dry = batches.total, "dry_run" in fields
    done, changed, first, last, pending = 0, 0, None, None, 0
    tables, is_counted = defaultdict[str, Counter[str]](Counter), True
    longest_ms = 0
    try:
        await _require_fit(client, text, *batches.longest)
        for count, rows in map(bytes.split, batches.file):
            pending = int(count)
            answer = await client.repair(text, **fields | {"rows": rows.decode(), "first_row": done + 1})
            changed, first, last = changed + answer["changed"], first or answer["index"], answer["index"]
            is_counted &= "tables" in answer
            longest_ms = max(longest_ms, answer["trial_ms"])
            for table, counts in answer.get("tables", {}).items():
                tables[table].update(counts)
            done += pending
            screen.progress.show_bar(done, total, "rows")
    except Exception as error:
        may_have_run = not isinstance(error, TxraftError) or problem_in(error).code in _MAY_HAVE_RUN
        for line in () if is_dry else _resume_advice(done, pending * may_have_run, total, _entries(first, last)):
            screen.say(line)
        raise
    finally:
        batches.file.close()
    answer = {"changed": changed, "selected": total, "index": first, "last_index": last}
    if is_counted:
        answer["tables"] = tables
    changed = _all_changed(answer)
    what = f"{_rows(changed)}{_entries(first, last)}{'' if changed == total > 0 else f', for {total:,} selected'}"
    line = f"Would change {what}. Nothing was changed." if is_dry else f"Changed {what}."
    pause = _pause(longest_ms, "The slowest batch") if is_dry else ()
    screen.answer(answer, [line, *_by_table(answer, is_dry), *pause])
    return 0


def _resume_advice(done: int, unsure: int, total: int, entries: str) -> Iterator[str]:
    """
    Yield messages that explain, after a batch has failed, which rows were written and how to resume.

    `unsure` is the number of rows in the failed batch if that batch may have been applied, or else 0.
    """
    if done:
        yield f"The first {done:,} of {_rows(total)} are written{entries}, and stay."
    if unsure:
        yield f"Rows {done + 1:,} to {done + unsure:,} may be written (all or none), even if not visible yet."
    if done or unsure:
        skip = f"`LIMIT -1 OFFSET {done + unsure}` once you see them"
        either = f" if they are safe to write twice, as with unique ids, or with {skip}" if unsure else ""
        yield (
            f"To resume, end --select with `LIMIT -1 OFFSET {done}`{either}. If --select already has an OFFSET, add "
            "the two numbers."
        )
        yield "The last batch ended with this error:"
