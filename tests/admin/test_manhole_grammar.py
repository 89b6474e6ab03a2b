"""The grammar of the admin prompt: commands with strings and integers, and no code."""

from __future__ import annotations

import string

import pytest
from hypothesis import given
from hypothesis import strategies as st

from txraft.admin.manhole.commands import MAX_LINE_CHARACTERS, ParsedLine, parse
from txraft.admin.problems import BadRequest

VALID = {
    "status": ParsedLine("status"),
    "  status ": ParsedLine("status"),
    "status()": ParsedLine("status"),
    "add_server h:1": ParsedLine("add_server", ("h:1",)),
    'add_server "h:1"': ParsedLine("add_server", ("h:1",)),
    'add_server("h:1")': ParsedLine("add_server", ("h:1",)),
    "add_server('h:1', '[::1]:2')": ParsedLine("add_server", ("h:1", "[::1]:2")),
    "add_server [::1]:2": ParsedLine("add_server", ("[::1]:2",)),
    "add_server a, 'b',c": ParsedLine("add_server", ("a", "b", "c")),
    "log 1, 20": ParsedLine("log", (1, 20)),
    "log 1 20": ParsedLine("log", (1, 20)),
    "log(1, count=20)": ParsedLine("log", (1,), {"count": 20}),
    "replace_server a b": ParsedLine("replace_server", ("a", "b")),
}

INVALID = [
    "__import__('os').system('true')",
    "status().__class__",
    "status.__class__()",
    "(status)()()",
    "add_server(status())",
    "add_server(x for x in 'ab')",
    "add_server([x for x in (1, 2)])",
    "add_server(*['a'])",
    "add_server(**{'a': 1})",
    "add_server(**'a')",
    "add_server(f'{1}')",
    "add_server('a' + 'b')",
    "add_server(x)",
    "add_server(-1)",
    "add_server(1.5)",
    "add_server(b'h:1')",
    "add_server(None)",
    "add_server(True)",
    "add_server(['h:1'])",
    "add_server(lambda: 1)",
    "add_server(x := 1)",
    "add_server('h:1'",
    "add_server('h:1",
    "add_server('h:1') add_server('h:2')",
    "add_server('h:1'); status()",
    "status(); import os",
    "x = status()",
    "await status()",
    "lambda: status()",
    "1 + (2)",
    "()",
    "\x00status",
    "status\x1b[2J",
    "add_server \x1b[2J",
    "add_server('\\x1b[2J')",
    "add_server('\\ud800')",
    "(" * 500,
    "add_server(" + "-" * 900 + "1)",
    f"log({'9' * 900})",
    f"log({1 << 63})",
    "s" * (MAX_LINE_CHARACTERS + 1),
    "add_server('" + "h" * 100_000 + "')",
    "'status'",
    "2 status",
]


@pytest.mark.parametrize("line", VALID)
def test_a_command_with_strings_and_integers_is_parsed(line):
    assert parse(line) == VALID[line]


@pytest.mark.parametrize("line", ["", "   "])
def test_a_blank_line_is_no_call(line):
    assert parse(line) is None


@pytest.mark.parametrize("line", INVALID)
def test_anything_else_is_refused(line):
    """T09"""
    with pytest.raises(BadRequest):
        parse(line)


def test_python_that_looks_like_a_command_is_parsed_as_an_unknown_command():
    assert parse("import os") == ParsedLine("import", ("os",))
    assert parse("__import__('os')") == ParsedLine("__import__", ("os",))


def test_a_refusal_does_not_repeat_what_was_typed():
    """The line may be a mistyped password."""
    for line in INVALID:
        try:
            parse(line)
        except BadRequest as error:
            assert line not in str(error) and "h:1')" not in str(error)


@pytest.mark.gate
@given(st.text(alphabet=string.printable, max_size=80))
def test_random_text_is_parsed_or_refused(line):
    try:
        call = parse(line)
    except BadRequest:
        return
    if call is not None:
        assert call.name.isidentifier()
        assert {type(value) for value in [*call.positional, *call.named.values()]} <= {str, int}


@pytest.mark.gate
@given(st.text(alphabet="add_server()[]{}'\"\\,.:*=@~ \t0123456789fbrx", max_size=60))
def test_random_text_like_a_command_is_parsed_or_refused(line):
    test_random_text_is_parsed_or_refused.hypothesis.inner_test(line)
