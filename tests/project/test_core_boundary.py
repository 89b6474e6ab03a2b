"""Only the core changes the core's attributes. Other code calls its methods."""

from __future__ import annotations

import ast
import pathlib
import re
from collections.abc import Iterator

import pytest

SOURCE = pathlib.Path(__file__).parents[2] / "txraft"

CORE_NAMES = {"raft", "_raft", "live", "leader", "_leader", "leadership", "role", "reconfiguration", "liveness"}
"""What other packages call the core and its parts."""
CORE_TYPES = re.compile(r"(Raft|Role|Leader|Follower|Reconfiguration|Liveness|Log|Holds|Hints)( \| None)?")
CORE_WORDS = re.compile(rf"\b(Raft|txraft\.core|{'|'.join(CORE_NAMES)})\b")
SPIES = {"testing/world/cluster.py": {"raft.bootstrap", "raft.tick"}}


@pytest.mark.gate
def test_nothing_outside_of_the_core_assigns_its_attributes():
    paths = [path for path in SOURCE.rglob("*.py") if SOURCE / "core" not in path.parents]
    found = {path.relative_to(SOURCE).as_posix(): writes_to_core(path.read_text()) for path in paths}
    assert {name: writes for name, writes in found.items() if writes} == SPIES, "give the core a method for this"


@pytest.mark.parametrize(
    "body",
    [
        "raft.term = 1",
        "raft.term += 1",
        "a = raft.holds.time = True",
        "a, self._server.raft.term = 1, 2",
        "node.leadership().reads.min_index = 1",
        "del leader.progress['s1']",
        "setattr(raft, 'term', 1)",
        "typed.term = 1",
        "a, b = 1, server.live; b.term = 1",
        "if a := raft.log: a.last_index = 1",
        "for peer in leader.progress.values(): peer.match_index = 1",
    ],
)
def test_the_scan_finds_a_write(body):
    assert writes_to_core(f"def f(typed: Raft | None):\n {body}")


def test_other_code_may_keep_and_read_the_core():
    assert not writes_to_core("def f(raft):\n self.raft = raft\n terms[raft.server_id] = raft.term")


def writes_to_core(source: str) -> set[str]:
    """Return what a module assigns in the core. The scan goes by names, annotations and local aliases."""
    found: set[str] = set()
    if not CORE_WORDS.search(source):
        return found
    for function in ast.walk(ast.parse(source)):
        if not isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        nodes = [node for node in ast.walk(function) if not isinstance(node, ast.Name | ast.Load | ast.Constant)]
        names = {*CORE_NAMES}
        for node in nodes:
            names.update(aliases(node, names))
        for node in nodes:
            match node:
                case (
                    ast.Attribute(owner, _, ast.Store() | ast.Del())
                    | ast.Subscript(owner, _, ast.Store() | ast.Del())
                    | ast.Call(ast.Name("setattr"), [owner, *_])
                ) if is_core(owner, names):
                    found.add(ast.unparse(node))
    return found


def aliases(node: ast.AST, names: set[str]) -> Iterator[str]:
    """Yield the local names that this node binds to the core or to a part of it."""
    match node:
        case ast.arg(name, ast.expr() as annotation) if CORE_TYPES.fullmatch(ast.unparse(annotation)):
            yield name
        case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)):
            for target, value in zip(targets, values, strict=False):
                yield from aliases(ast.Assign([target], value), names)
        case ast.Assign([target, *_], value) | ast.NamedExpr(target, value) | ast.For(target, value):
            if is_core(value, names):
                yield from (each.id for each in getattr(target, "elts", [target]) if isinstance(each, ast.Name))


def is_core(node: ast.expr, names: set[str]) -> bool:
    match node:
        case ast.Name(name):
            return name in names
        case ast.Attribute(owner, name):
            return name in CORE_NAMES or is_core(owner, names)
        case ast.Subscript(owner) | ast.Call(owner) | ast.IfExp(body=owner):
            return is_core(owner, names)
    return False
