"""
Writes the reference of raftctl from its parsers, and that of raft.conf from its keys: `python docs/generate.py`.

The pages are committed, so that they can be read without the website. tests/project/test_docs.py fails if one is stale.
"""

from __future__ import annotations

import argparse
import collections
import pathlib
import re
from collections.abc import Iterable, Iterator, Mapping

from txraft.admin.cli.raftctl import Group, commands_in, make_parser
from txraft.config.keys import KEYS
from txraft.config.plugins import declared_keys, find_state_machine

NOTICE = "<!-- Written by `python docs/generate.py`. Change the text in {source}, and run that again. -->"

RAFTCTL = """\
# raftctl commands

`raftctl` is the command line for a cluster. This page has each command with its options, as `raftctl COMMAND --help`
prints them. The exit status is 0 for success, 1 for a failure and 2 for a wrong command line, unless a command says
otherwise.
"""

CONNECTION = """\
## Connection options

`[connection]` in a synopsis stands for these options, which say which server to ask, and how. `--json` prints the
answer as JSON, for programs.
"""

CONF = """\
# raft.conf keys

This page has each setting of a server, with its default. [Configuration](configure.md) explains where to write a key,
and the syntax of its value. If a key shows no default, it isn't set by default.

Unless a key says otherwise, a port is from 1 to 65535, a time is from 1ms to 1h, and a size is at most 1024 GiB.
Without a unit, a time is in milliseconds, and a size in bytes. A relative path starts at the directory of `raft.conf`.
"""

RELATIVE = " A relative path starts at the directory of this file."
"""The end of many keys' help. The page says it once."""

USUAL_RANGE = re.compile(r" from 1 to 65535| from 1ms to 1h\b| (from 0 )?to 1024 GiB")
"""The ranges that the page's introduction gives."""

COMMON = 10
"""An option that so many commands share, with the same help, is explained only once."""

LONG = 40
"""A positional argument with more characters of help is also explained only for the first command that has it."""

Row = tuple[str, str]
"""An argument's name and its meaning, as Markdown."""


def pages() -> dict[str, str]:
    """Return the text of each generated page, by its file name in docs/."""
    return {"raftctl.md": "\n".join(raftctl_page()), "keys.md": "\n".join(keys_page())}


def raftctl_page() -> Iterator[str]:
    """Yield the paragraphs of the page with all commands."""
    commands = dict(commands_of(make_parser(), "raftctl"))
    counts = collections.Counter(row(each) for parser in commands.values() for each in arguments_of(parser))
    common = [each for each, count in counts.items() if count >= COMMON]
    yield NOTICE.format(source="the command's module") + "\n"
    yield RAFTCTL
    yield table(("to …", "use"), [(group.value, links_to(commands_in(group))) for group in Group])
    yield CONNECTION
    connection = [each for each in common if each[0] != "`--json`"]
    yield table(("option", "meaning"), connection)
    explained: dict[Row, str] = {}
    for name, parser in commands.items():
        rows = [row(each) for each in arguments_of(parser)]
        implied = common if set(connection) <= set(rows) else []
        own = [each for each in rows if each not in common]
        shared = [*explained_above(own, explained), *(each[0] for each in rows if each in common and not implied)]
        yield f"{'#' * len(name.split())} {name}\n"
        yield f"```text\n{usage(name, parser, implied)}\n```\n"
        yield from command_section(parser, [each for each in own if each not in explained], shared)
        explained = {each: name for each in own if each[0].startswith("`--") or len(each[1]) > LONG} | explained


def links_to(commands: Iterable[str]) -> str:
    """Return a link to the section of each of these commands."""
    return ", ".join(f"[`{name}`](#raftctl-{name})" for name in commands)


def explained_above(rows: list[Row], explained: Mapping[Row, str]) -> Iterator[str]:
    """
    Yield phrases that name those of a command's options which an earlier command has, too.

    :param explained: for each option of an earlier command, the first command that has it.
    """
    for other in dict.fromkeys(explained[each] for each in rows if each in explained):
        options = ", ".join(each[0] for each in rows if explained.get(each) == other)
        yield f"{options} as for [`{other.removeprefix('raftctl ')}`](#{other.replace(' ', '-')})"


def command_section(parser: argparse.ArgumentParser, rows: list[Row], shared: list[str]) -> Iterator[str]:
    """Yield the paragraphs about one command, such as `raftctl user add`. The `shared` options are only named."""
    if parser.description:
        yield prose(parser.description) + "\n"
    if rows := [each for each in rows if each[1]]:
        yield table(("argument", "meaning"), rows)
    if shared:
        yield f"{'Also' if rows else 'Arguments'}: {'; '.join(shared)}.\n"
    if parser.epilog:
        yield epilog(parser.epilog) + "\n"


def commands_of(parser: argparse.ArgumentParser, name: str) -> Iterator[tuple[str, argparse.ArgumentParser]]:
    """Yield the full name and the parser of each command below `parser`, at any depth."""
    for word, child in subcommands_of(parser).items():
        yield f"{name} {word}", child
        yield from commands_of(child, f"{name} {word}")


def subcommands_of(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    """Return the parser of each command directly below `parser`, by its name."""
    groups = [action for action in parser._actions if isinstance(action, argparse._SubParsersAction)]
    return {word: child for group in groups for word, child in group.choices.items()}


def arguments_of(parser: argparse.ArgumentParser) -> list[argparse.Action]:
    """Return the arguments that `--help` shows, the positional ones first."""
    others = (argparse._HelpAction, argparse._SubParsersAction)
    shown = [each for each in parser._actions if not isinstance(each, others) and each.help != argparse.SUPPRESS]
    return sorted(shown, key=lambda each: bool(each.option_strings))


def usage(name: str, parser: argparse.ArgumentParser, implied: list[Row]) -> str:
    """
    Return the synopsis. That of argparse depends on the terminal, and on the version of Python.

    :param implied: the connection options and `--json`, if the command has all connection options.
    """
    arguments = arguments_of(parser)
    optional = [row(each) for each in arguments if each.option_strings and not each.required]
    shown = {
        "[connection]": bool(implied),
        "[--json]": any(each in implied and each[0] == "`--json`" for each in optional),
        "[options]": any(each not in implied for each in optional),
    }
    options = [word for word, is_shown in shown.items() if is_shown]
    if parser.usage:
        return (parser.usage % {"prog": name}).replace("[options]", " ".join(options))
    words = [name, *(["ACTION ..."] if subcommands_of(parser) else []), *options]
    return " ".join([*words, *(spelling(each) for each in arguments if each.required or not each.option_strings)])


def spelling(argument: argparse.Action) -> str:
    """Return an argument as the user types it, such as `--dir DIR` or `SERVER [SERVER ...]`."""
    shapes = {0: "", None: "{0}", "?": "[{0}]", "*": "[{0} ...]", "+": "{0} [{0} ...]"}
    value = shapes[argument.nargs].format(argument.metavar or argument.dest.upper())
    return f"{', '.join(argument.option_strings)} {value}".strip()


def row(argument: argparse.Action) -> Row:
    """Return an argument's row in a table: its name and its meaning."""
    name = spelling(argument) if argument.option_strings else argument.metavar or argument.dest.upper()
    text = prose((argument.help or "") % vars(argument))
    # The shells of `completion` depend on the installed version of shtab.
    if argument.choices and argument.dest != "shell":
        unnamed = any(choice not in text for choice in argument.choices)
        text = f"{', '.join(f'`{choice}`' for choice in argument.choices)} {text}" if unnamed else text
    return f"`{name}`", text


def epilog(text: str) -> str:
    """Return the end of a command's help, with its examples as code."""
    found = re.fullmatch(r"(.*?)(Examples?[^:]*): (.*)", text, re.DOTALL)
    if not found:
        return prose(text)
    before, label, examples = found.groups()
    lines = examples.replace("; raftctl", "\nraftctl")
    return f"{prose(before)} {prose(label)}:\n\n```sh\n{lines}\n```".lstrip()


def keys_page() -> Iterator[str]:
    """Yield the paragraphs of the page with all keys, those of the key-value store included."""
    keys = {**KEYS, **(declared_keys(find_state_machine("kv")) or {})}
    yield NOTICE.format(source="txraft/config/keys.py or txraft/kv/options.py") + "\n"
    yield CONF
    for name, key in keys.items():
        if key.section:
            yield f"## {key.section}\n"
        words = USUAL_RANGE.sub("", key.kind.words[0].lower() + key.kind.words[1:])
        words = re.sub(r"size from ([\d KMGiB]+)$", r"size of at least \1", words)
        default = f" Default: `{key.default}`." if key.default else ""
        yield f"### `{name}`\n\n{prose(key.help).removesuffix(RELATIVE)}\n\nValue: {prose(words)}.{default}\n"


def table(headings: tuple[str, str], rows: Iterable[tuple[str, str]]) -> str:
    """Return a table with two columns."""
    lines = [" | ".join(cell.replace("|", r"\|") for cell in cells) for cells in [headings, ("---", "---"), *rows]]
    return "".join(f"| {line} |\n" for line in lines)


def prose(text: str) -> str:
    """Return a text for terminals as Markdown. Options, keys and variables become code, and no sign becomes markup."""
    code = r"(`[^`]*`|(?<![\w-])--[a-z][a-z-]*|\$\w+|(?<![\w./])[a-z]+(?:_[a-z]+\d*)+(?:=\w*)?|'')"
    pieces = re.split(code, " ".join(text.split()))
    return "".join(
        f"`{piece.strip('`')}`" if index % 2 else re.sub(r"([\\*_<>\[\]$~])", r"\\\1", piece)
        for index, piece in enumerate(pieces)
    )


if __name__ == "__main__":
    for file_name, page in pages().items():
        pathlib.Path(__file__).with_name(file_name).write_text(page)
