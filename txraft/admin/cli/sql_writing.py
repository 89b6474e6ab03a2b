"""`raftctl sql --write`: a statement, a script, or a statement for each row of an SQLite file."""

from __future__ import annotations

import argparse
import base64
import codecs
import json
import sys
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO, Any

import msgspec

from txraft.admin.cli import connection
from txraft.admin.cli.mistakes import WrongUsage
from txraft.admin.cli.screen import Screen
from txraft.admin.client.admin_client import AdminClient
from txraft.admin.client.asking import Answer, ErrorResponse
from txraft.admin.problems import BadRequest
from txraft.errors import TxraftError

MAX_BYTES = 63 << 10
"""The most SQL and rows in one request, as JSON. The admin port takes 64 KiB."""
BATCH_ROWS = 1000

_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_OF_0_5 = (
    "unknown field; expected sql",
    "this is more than one statement",
    "only a @migration can change the schema",
    "each command is a transaction already",
)
"""What a server of release 0.5 says to a script."""


def write(options: argparse.Namespace) -> int:
    """Return the exit status."""
    text = options.statement if options.file is None else _read(options.file)
    if (size := len(json.dumps(text))) > MAX_BYTES:
        raise TxraftError(
            f"the script takes {size:,} bytes, and the limit is {MAX_BYTES:,}. To write many rows, put them into an "
            'SQLite file, and use --from FILE --select "SELECT ..."'
        )
    # A server of release 0.5 refuses each further field.
    fields: Answer = {"dry_run": True} if options.dry_run else {}
    if options.time_limit is not None:
        fields["time_limit_ms"] = max(1, round(options.time_limit * 1000))
    if options.source is None:
        return connection.run(options, lambda client, screen: _run_script(client, screen, text, fields))
    batches, total = _stored(_batches(_select(options.source, options.select), (MAX_BYTES - size) * 3 // 4))
    return connection.run(options, lambda client, screen: _run_batches(client, screen, text, fields, batches, total))


def _read(path: str) -> str:
    name = "standard input" if path == "-" else path
    try:
        data = sys.stdin.buffer.read() if path == "-" else Path(path).read_bytes()
        if data.startswith(b"SQLite format 3\0"):
            raise WrongUsage(f"{name} is an SQLite file, and no script; read its rows with --from and --select")
        text = data.decode(next((_MARKS[mark] for mark in _MARKS if data.startswith(mark)), "utf-8-sig"))
    except OSError as error:
        raise TxraftError(f"{name} can't be read: {error.strerror}") from None
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise TxraftError(f"line {line} of {name} isn't UTF-8; save the script as UTF-8") from None
    if not text.strip():
        raise TxraftError(f"{name} is empty; it needs at least one statement")
    # As in Python's source, a text of several lines means the same with each kind of line end.
    return text.replace("\r\n" if "\n" in text else "\r", "\n").removesuffix("\x1a")


async def _send(client: AdminClient, text: str, fields: Answer) -> Answer:
    try:
        return await client.repair(text, **fields)
    except ErrorResponse as error:
        if any(each in str(error) for each in _OF_0_5):
            raise BadRequest(
                f"scripts need txraft 0.6 on all members, and {client.last_asked} has an earlier release. Until the "
                "upgrade, --write takes one INSERT, UPDATE or DELETE, without further flags"
            ) from None
        raise


async def _run_script(client: AdminClient, screen: Screen, text: str, fields: Answer) -> int:
    answer = await _send(client, text, fields)
    what = f"{'the schema and ' if answer.get('changes_schema') else ''}{_rows(answer['changed'])}"
    if "dry_run" in fields:
        line = f"Would change {what}, in about {answer['trial_ms']:,} ms. Nothing was changed."
    else:
        line = f"Changed {what}{_entries(answer.get('index'), answer.get('index'))}."
    screen.answer(answer, [line])
    return 0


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


def _batches(rows: Iterable[Any], max_bytes: int) -> Iterator[list[msgspec.Raw]]:
    batch: list[msgspec.Raw] = []
    size = 0
    for number, row in enumerate(map(msgspec.msgpack.encode, rows), 1):
        if len(row) > max_bytes:
            raise TxraftError(
                f"row {number} of --select has {len(row):,} bytes, and the limit is {max_bytes:,}. Leave it out, and "
                "write it with a command of your class. Nothing was done"
            )
        if size + len(row) > max_bytes or len(batch) == BATCH_ROWS:
            yield batch
            batch, size = [], 0
        batch.append(msgspec.Raw(row))
        size += len(row)
    if batch:
        yield batch


def _stored(batches: Iterable[list[msgspec.Raw]]) -> tuple[IO[bytes], int]:
    """Return a file with a line for each batch, and the number of rows. So a bad source fails before any write."""
    file, total = tempfile.TemporaryFile(), 0  # noqa: SIM115
    try:
        for batch in batches:
            file.write(b"%d %s\n" % (len(batch), base64.b64encode(msgspec.msgpack.encode(batch))))
            total += len(batch)
        file.seek(0)
    except BaseException:
        file.close()
        raise
    return file, total


async def _run_batches(
    client: AdminClient, screen: Screen, text: str, fields: Answer, batches: IO[bytes], total: int
) -> int:
    bar, changed, first, last = screen.bar(total, "rows"), 0, None, None
    try:
        for count, rows in map(bytes.split, batches):
            answer = await _send(client, text, fields | {"rows": rows.decode(), "first_row": bar.done + 1})
            changed, first, last = changed + answer["changed"], first or answer["index"], answer["index"]
            bar.add(int(count))
    finally:
        batches.close()
        bar.clear()
        if first is not None and bar.done < total:
            screen.say(
                f"The first {bar.done:,} of {_rows(total)} are written{_entries(first, last)}, and stay. To go on "
                f"after them, end --select with `LIMIT -1 OFFSET {bar.done}`. The next batch has ended like this:"
            )
    what = f"{_rows(changed)}{_entries(first, last)}{'' if changed == total > 0 else f', for {total:,} selected'}"
    line = f"Would change {what}. Nothing was changed." if "dry_run" in fields else f"Changed {what}."
    screen.answer({"changed": changed, "selected": total, "index": first, "last_index": last}, [line])
    return 0
