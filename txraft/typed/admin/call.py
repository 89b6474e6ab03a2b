"""`raftctl call` and `raftctl show`: call the methods of a typed machine, and print its state."""

from __future__ import annotations

import argparse
import contextlib
import json
import re
import shutil
import textwrap
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
from twisted.internet.defer import CancelledError

from txraft.admin.cli import connection
from txraft.admin.cli.screen import Screen
from txraft.admin.client.admin_client import AdminClient
from txraft.admin.client.asking import Answer, problem_in
from txraft.admin.problems import BadArgument, CallUnknown
from txraft.errors import TxraftError
from txraft.typed.json.description import quoted, suggestion
from txraft.typed.json.json_values import printable

_NAMED = re.compile(r"([^\W\d]\w*)(:?=)(.*)", re.DOTALL)
_NEGATIVE = re.compile(r"-\.?[0-9]")
_MASK = "\0"
"""A prefix that stops argparse from treating a word as an option. It can't occur in a real command line."""


def add_call_arguments(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s [options] [METHOD [VALUE ...] [NAME=VALUE ...]]"
    parser.description = (
        "Run a command or a query of the cluster's typed class, and print the result as JSON. A command runs at most "
        "once. Without METHOD, list the methods. The parameter's type decides what a VALUE means; write lists, dicts "
        "and records as JSON. NAME:=JSON is always JSON. After `--`, each word is a VALUE."
    )
    parser.epilog = "Examples: raftctl call deposit ann 20; raftctl call mails.put hello delay=5m"
    parser.add_argument(
        "words", nargs="*", metavar="METHOD", help="a method and its arguments; add --help to read its docstring"
    )
    parser.add_argument("--watch", action="store_true", help="print a query's result again whenever it changes")
    connection.add_arguments(parser)


def add_show_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Print the state of the cluster's typed class as JSON. The state is consistent as of a single log entry, and "
        "includes every write that was acknowledged before the command started."
    )
    parser.epilog = "Example: raftctl show guests 2 name"
    parser.add_argument(
        "words",
        nargs="*",
        metavar="STEP",
        help="print only the value at this path of attributes, keys, indexes and fields",
    )
    connection.add_arguments(parser)


def parse_words(parser: argparse.ArgumentParser, words: Sequence[str]) -> argparse.Namespace:
    """
    Parse raftctl's command line. argparse alone would reject values such as `-5m`, and positionals after an option.
    """
    end = words.index("--") if "--" in words else len(words)
    masked = [_MASK + word if _NEGATIVE.match(word) else word for word in words[:end]]
    plain = [word for word in masked if word not in ("-h", "--help")]
    options, rest = parser.parse_known_args(plain)
    options.explains, options.literal = plain != masked, [*words[end + 1 :]]
    if options.explains and not (options.run is call and options.words + rest):
        parser.parse_known_args(masked)
    for word in rest:
        if word.startswith("-") and word != "-" and " " not in word:
            named = "an argument as NAME=VALUE, and " if options.run is call else ""
            parser.error(f"unknown option {word}; write {named}a text that begins with a hyphen after `--`")
    options.words = [word.removeprefix(_MASK) for word in (*options.words, *rest)]
    return options


def _print(screen: Screen, data: bytes | bytearray, may_indent: bool = True) -> None:
    """Print JSON on one line, or indented if `may_indent` is true and it is too wide for the terminal."""
    with contextlib.suppress(RecursionError, msgspec.DecodeError):
        is_long = may_indent and screen.is_terminal and len(data) > shutil.get_terminal_size().columns * 0.8
        data = msgspec.json.format(data, indent=2 if is_long else 0)
    screen.long_line(data.decode(errors="replace"), lambda piece, is_ascii: printable(piece, "\n", is_ascii))


# -- call


def call(options: argparse.Namespace) -> int:
    """Run `raftctl call`. Return the exit status: 1 if the method raised, 2 for a bad method name or argument."""

    async def work(client: AdminClient, screen: Screen) -> int:
        try:
            return await _call(client, screen, options)
        except TxraftError as error:
            problem = problem_in(error)
            if problem.code not in ("bad_argument", "raised"):
                raise
            screen.failed(error)
            notes: Any = problem.facts.get("notes", ())
            for note in notes:
                screen.say(note)
            return 1 if problem.code == "raised" else 2

    return connection.run(options, work)


async def _call(client: AdminClient, screen: Screen, options: argparse.Namespace) -> int:
    about = await client.methods()
    words, literal = (options.words, options.literal) if options.words else (options.literal[:1], options.literal[1:])
    methods = {each["name"]: each for each in about["methods"]}
    name = words[0] if words else ""
    if not words or (name in about["parts"] and len(words) == 1):
        listed = [each for each in about["methods"] if not name or f"{each['part']}.".startswith(f"{name}.")]
        lines = [*(_overview(about) if screen.is_terminal and not name else _listing(about, listed, name))]
        screen.answer(about | {"methods": listed}, [*map(printable, lines)])
        return 0
    if name not in methods:
        raise BadArgument(f"{about['name']} has no command or query {quoted(name)}{suggestion(name, methods)}", "")
    method = methods[name]
    if options.explains:
        lines = [f"{method['kind']} {method['signature']}", *_indented(method["doc"]), *_records(about, method)]
        screen.answer(method, [*map(printable, lines)])
        return 0
    request = _request(method, words[1:], literal)
    if options.watch:
        return await _watch(client, screen, method, request)
    try:
        answer = await client.call(request, method["kind"] == "command")
    except CancelledError:
        if method["kind"] == "command":
            raise CallUnknown(TxraftError("interrupted")) from None
        return 1
    _print(screen, answer["result_json"].encode())
    return 0


def _request(method: Answer, words: Sequence[str], literal: Sequence[str]) -> Answer:
    """
    Build the `/v1/call` request body from the command-line arguments. `literal` holds the words after `--`.

    The values are sent as strings, and the server converts them because it knows the parameter types.
    """
    names = [each["name"] for each in method["parameters"]]
    request: Answer = {"method": method["name"], "positional": [], "texts": {}, "json_texts": {}}
    for word in words:
        found = _NAMED.fullmatch(word)
        # A word that only ends in "=" and names no parameter is a positional value, such as Base64.
        if found is None or (found[1] not in names and not found[3].strip("=")):
            request["positional"].append(word)
            continue
        name, sign, text = found.groups()
        if name not in names:
            why = f"{method['name']} has no parameter {quoted(name)} (a value with = must follow `--`)"
            raise BadArgument(why + suggestion(name, names), name)
        if name in request["texts"] or name in request["json_texts"]:
            raise BadArgument(f"{name} is given twice", name)
        request["texts" if sign == "=" else "json_texts"][name] = text
    request["positional"] += literal
    places = [each["name"] for each in method["parameters"] if not each["is_keyword"]]
    named = dict(zip(places, request["positional"], strict=False))
    # Name the values, since a deployment may reorder the parameters during a watch. The server explains any mistake.
    if len(named) == len(request["positional"]) and named.keys().isdisjoint(request["texts"]):
        request |= {"positional": [], "texts": named | request["texts"]}
    return request


async def _watch(client: AdminClient, screen: Screen, method: Answer, request: Answer) -> int:
    if method["kind"] == "command":
        raise BadArgument(f"{method['name']} is a command; only a query can be watched", "")
    seen = ""
    with contextlib.suppress(CancelledError):
        while True:
            answer = await client.watch(request, seen)
            seen = answer["digest"]
            _print(screen, answer["result_json"].encode(), may_indent=False)
    return 0


def _overview(about: Answer) -> Iterator[str]:
    """
    Yield the lines that list a class's methods. For a part, only the method names are listed, to keep the output short.
    """
    yield from _listing(about, [each for each in about["methods"] if not each["part"]], "")
    for path, kind in about["parts"].items():
        if names := [each["name"].rpartition(".")[2] for each in about["methods"] if each["part"] == path]:
            yield from ("", f"The part {path} ({kind}): see `raftctl call {path}`")
            yield from _indented(textwrap.fill(", ".join(names), max(30, shutil.get_terminal_size().columns - 11)))


def _records(about: Answer, method: Answer) -> Iterator[str]:
    """Yield a help line for each record class used in a method's parameters, listing the record's fields."""
    waiting, seen = [each["schema"] for each in method["parameters"]], set()
    for schema in waiting:
        for name in re.findall(r'"\$ref": "#/\$defs/([\w-]+)"', json.dumps(schema)):
            if name not in seen and (record := about["$defs"].get(name)):
                seen.add(name)
                waiting.append(record)
                fields = record.get("properties", {})
                texts = [each if each in record.get("required", ()) else f"{each} (optional)" for each in fields]
                form = f"an object with {', '.join(texts)}" if fields else _form_without_fields(record)
                yield f"{name.removesuffix('-Input')} is {form}."


def _form_without_fields(schema: Answer) -> str:
    """Describe a row, or what else pydantic defines by name: an enum, or the value of a `RootModel`."""
    if "enum" in schema:
        return f"one of {', '.join(map(json.dumps, schema['enum']))}"
    kind = schema.get("type", "value")
    return f"{'an' if kind[0] in 'aio' else 'a'} {kind}"


def _listing(about: Answer, methods: Sequence[Answer], part: str) -> Iterator[str]:
    if not part:
        yield f"{about['name']}, version {about['version']}"
        yield from _indented(about["doc"].partition("\n\n")[0])
    for number, method in enumerate(methods):
        if not number or method["part"] != methods[number - 1]["part"]:
            yield from [""] if number or not part else []
            yield from [f"The part {method['part']} ({about['parts'][method['part']]})"] if method["part"] else []
        yield f"{method['kind']:7} {method['signature']}"
        yield from _indented(method["doc"].partition("\n\n")[0])


def _indented(doc: str) -> list[str]:
    return [f"{'':10}{line}".rstrip() for line in doc.splitlines()]


# -- show


def show(options: argparse.Namespace) -> int:
    """Run `raftctl show`, which prints the state only once all of it has arrived. Return the exit status."""

    async def work(client: AdminClient, screen: Screen) -> int:
        download = _Download(screen)
        try:
            await client.state([*options.words, *options.literal], download, download.show)
        except CancelledError:
            return 1
        finally:
            screen.progress.end()
        _print(screen, download.data)
        return 0

    return connection.run(options, work)


class _Download:
    """
    Buffers the downloaded state in memory. It shows a progress bar while the server encodes the state, and a second one
    if the download is large.
    """

    def __init__(self, screen: Screen) -> None:
        self.data = bytearray()
        self.received = 0
        self.size: int | None = None
        self._progress = screen.progress

    def show(self, progress: Answer) -> None:
        if self.size is None and (showing := progress.get("showing")):
            self._progress.show_bar(showing["done"], showing["total"], "items")

    def begin(self, size: int) -> None:
        self._progress.end()
        self.data, self.received, self.size = bytearray(), 0, size

    def write(self, data: bytes) -> None:
        self.data += data
        self.received += len(data)
        if self.size and self.size > 1 << 20:
            self._progress.show_bar(self.received, self.size)
