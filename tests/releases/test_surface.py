"""Nothing leaves the lists of public names, flags, keys, routes and JSON fields. See docs/promises.md."""

from __future__ import annotations

import collections
import re
import sys

import pytest

from tests.releases.surface import FROZEN, differences, frozen_surface, surface
from tests.support.processes import run
from txraft.admin.cli.raftctl import parse
from txraft.compat.abbreviations import spelled_out
from txraft.config.reference import render_reference
from txraft.server.tap import Options


def parameters(signature):
    """Return the positional parameters and the others, each as its names and whether it is optional."""
    positional, named = [], []
    kind = positional
    for word in filter(None, signature.strip("()").split(", ")):
        if word.startswith("*"):
            kind = named
        if word not in ("*", "/"):
            kind.append((set(word.rstrip("=").split("|")), word.endswith("=") or word.startswith("*")))
    return positional, named


def takes_all_calls(new, old):
    """Return whether each call that fits the signature `old` fits `new`, with the same meaning."""
    (old_positional, old_named), (positional, named) = parameters(old), parameters(new)
    before, now = old_positional + old_named, positional + named
    return (
        len(old_positional) <= len(positional)
        and all(was <= names for (was, _), (names, _) in zip(old_positional, positional, strict=False))
        and all(any(was <= names for names, _ in now) for was, _ in before)
        and all(is_optional or any(was <= names and not could for was, could in before) for names, is_optional in now)
    )


def broken(old_lines, lines):
    today = dict(line.partition("(")[::2] for line in lines)
    old = (line.partition("(")[::2] for line in old_lines)
    return [
        f"{name}({signature} is now ({today[name]}" if name in today else f"{name} is gone"
        for name, signature in old
        if name not in today or (signature and not takes_all_calls(today[name], signature))
    ]


@pytest.fixture(scope="module")
def today():
    return surface()


@pytest.mark.parametrize("release", FROZEN)
def test_everything_that_a_release_had_is_still_there(release, today):
    lines = frozen_surface(release)
    assert {line.split()[0] for line in lines} == {"python", "base", "flag", "key", "route"}
    assert broken(lines, today) == []


def test_a_release_stores_only_what_it_has_added_changed_or_removed():
    assert differences(["f(a)", "g(a)", "h(a)"], ["f(a)", "g(a, b=)", "i"]) == ["-h", "g(a, b=)", "i"]
    first, second, third = map(frozen_surface, ["0.1", "0.2", "0.3"])
    assert (len(first), len(second), len(third)) == (855, 1125, 2308)


def meanings(lines):
    """Return the flag that each word stands for, by command and word. argparse and getopt take any unique prefix."""
    flags = [line.rsplit(" ", 1) for line in lines if re.fullmatch(r"flag .* --\S+", line)]
    found = collections.defaultdict(set)
    for command, flag in flags:
        for end in range(3, len(flag)):
            found[command, flag[:end]].add(flag)
    unique = {key: matches.pop() for key, matches in found.items() if len(matches) == 1}
    return unique | {(command, flag): flag for command, flag in flags}


@pytest.mark.parametrize("release", FROZEN)
def test_each_abbreviation_of_a_flag_keeps_its_meaning(release, today):
    before, now = meanings(frozen_surface(release)), meanings(today)
    assert before["flag raftctl log", "--fr"] == "--from"
    for (command, word), flag in before.items():
        [whole] = spelled_out(command.split()[:3][-1], [word])
        assert now.get((command, whole)) == flag, f"{command}: add {word} to txraft.compat.abbreviations"


def test_the_commands_take_a_kept_abbreviation_and_leave_the_words_of_a_job_alone(capsys):
    assert [parse(["sql", *words]).timeout for words in (["--time", "7"], ["--time=8"])] == [7, 8]
    assert parse(["lock", "a", "--", "ls", "--co"]).command == ["ls", "--co"]
    with pytest.raises(SystemExit):
        Options().parseOptions(["--list"])
    assert "kv " in capsys.readouterr().out


@pytest.mark.parametrize(
    ("old", "new", "is_kept"),
    [
        ("f(a, b=)", "f(a, b=, c=)", True),
        ("f(a, b)", "f(a, b=)", True),
        ("f(*, a, b=)", "f(*, b=, c=, a)", True),
        ("f(a, saving=)", "f(a, download|saving=)", True),
        ("f(a, **more)", "f(a, b=, **more)", True),
        ("f(a, b=)", "f(a, b)", False),
        ("f(a, b=)", "f(a, c=, b=)", False),
        ("f(a, b=)", "f(a, *, b=)", False),
        ("f(a)", "f(b)", False),
        ("f(a)", "f(a, b)", False),
        ("f(a, **more)", "f(a)", False),
        ("f(a)", "g(a)", False),
    ],
)
def test_a_changed_signature_is_judged_by_the_calls_that_it_takes(old, new, is_kept):
    assert (not broken([old], [new])) == is_kept


def test_the_old_module_prints_the_reference(tmp_path):
    assert run([sys.executable, "-m", "txraft.reference"], tmp_path).stdout == render_reference()
