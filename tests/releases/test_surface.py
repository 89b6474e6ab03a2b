"""The names, flags, keys, routes and JSON fields in `surface.txt` keep working. See docs/promises.md."""

from __future__ import annotations

import pathlib

import pytest

from tests.releases.surface import surface


def parameters(signature):
    """Return the positional parameters and the others, each as its name and whether it is optional."""
    positional, named = [], []
    kind = positional
    for word in filter(None, signature.strip("()").split(", ")):
        if word.startswith("*"):
            kind = named
        if word not in ("*", "/"):
            kind.append((word.rstrip("="), word.endswith("=") or word.startswith("*")))
    return positional, named


def takes_all_calls(new, old):
    """Return whether each call that fits the signature `old` fits `new`, with the same meaning."""
    (old_positional, old_named), (positional, named) = parameters(old), parameters(new)
    before, now = dict(old_positional + old_named), dict(positional + named)
    return (
        [*dict(positional)][: len(old_positional)] == [*dict(old_positional)]
        and before.keys() <= now.keys()
        and all(is_optional or not before.get(name, True) for name, is_optional in now.items())
    )


def broken(old_lines, lines):
    today = dict(line.partition("(")[::2] for line in lines)
    old = (line.partition("(")[::2] for line in old_lines)
    return [
        f"{name}({signature} is now ({today[name]}" if name in today else f"{name} is gone"
        for name, signature in old
        if name not in today or (signature and not takes_all_calls(today[name], signature))
    ]


@pytest.mark.gate
def test_everything_that_the_manual_teaches_is_still_there():
    lines = pathlib.Path(__file__).with_name("surface.txt").read_text().splitlines()
    assert {line.split()[0] for line in lines} == {"python", "base", "flag", "key", "route"}
    assert broken(lines, surface()) == [], "if users gain by this, add an upgrade step, and regenerate surface.txt"


@pytest.mark.parametrize(
    ("old", "new", "is_kept"),
    [
        ("f(a, b=)", "f(a, b=, c=)", True),
        ("f(a, b)", "f(a, b=)", True),
        ("f(*, a, b=)", "f(*, b=, c=, a)", True),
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
