"""Checks a plugin's state machine."""

from __future__ import annotations

import ast
import re
from typing import Any

from txraft.source_check.construction import construct
from txraft.source_check.frame import Effects, Mode
from txraft.source_check.interpreter import Interpreter, Run
from txraft.source_check.ledger import Finding, Ledger
from txraft.source_check.names import callee_of, member_of
from txraft.source_check.source import ALLOWED, LOGS, Function, Project
from txraft.source_check.values import NOTHING, TIME, Arguments, Cause, Labels, State, Value, labels_of

_STUBS = "docs/plugin-snapshots.md#if-snapshot-or-restore-is-a-stub"
_ADVICE: dict[Cause | str, str] = {
    Cause.CLOCK: "use time_ms",
    Cause.RANDOM: "put the value into the command, or use random.Random(seed) with the command's index",
    Cause.SECRET: "put the value into the command",
    Cause.ENVIRONMENT: "put the value into the command, or make it a key of the plugin",
    Cause.HASH: "use zlib.crc32, for example",
    "setting": "make it a key of the plugin",
    Cause.ORDER: "use sorted",
    Cause.PICK: "use sorted or min",
    "variable": "keep it in the machine, and in its snapshot",
}
_TIME = Value(frozenset([TIME]))
_TIMES = {
    "apply": [_TIME, NOTHING, _TIME],
    "apply_until": [_TIME, NOTHING, _TIME],
    "advance": [_TIME, _TIME, _TIME],
}
"""The methods that change the state, each with its arguments up to the times."""
_QUERY = "is a query, but changes {} only on the server that answers it; make the change in apply"
_OWN_CALL = re.compile(r"self\.(\w+)\(\)").fullmatch
_STUB_TEXTS = {
    "snapshot": ("is a stub, so a clean stop loses the state", "return the whole state from it"),
    "restore": ("is a stub, so a restart loses the state", "load the state from its argument"),
}
_EMPTY_VALUES = {"bytes", "dict", "json", "list", "pickle", "set", "tuple", "NotImplemented"}


def findings_in_plugin(machine: Any) -> list[Finding]:
    """
    Return what is wrong with a machine that a plugin has built.

    :raises OSError: the source of its class isn't available.
    """
    kind = type(machine)
    run = Run(project := Project(kind), ledger := Ledger(_ADVICE))
    if (module := project.module(kind.__module__)) is None:
        raise OSError(f"the module {kind.__module__} has no source file")
    made = construct(Interpreter(run, module, kind.__name__), kind, Arguments(None, [], {}, is_partial=True))
    own = Value(kind=kind, live=machine, place=State(kind, ""), fields=made.fields)

    def enter(mode: Mode, name: str, why: str = "") -> tuple[Value, Effects]:
        callee, call = callee_of(project, member_of(kind, name)[1]), Arguments(None, [own, *_TIMES.get(name, ())], {})
        return run.enter(mode, callee, call, f"{kind.__name__}.{name}", why) if callee else (NOTHING, Effects())

    # This run also shows the classes of the objects that commands put into the state.
    run.follows_any_method = True
    result, effects = enter(Mode.SETUP, "apply")
    run.follows_any_method, has_state = False, run.has_state
    # A counter is only a statistic unless a result depends on the state.
    has_state |= bool(effects.change_count and labels_of([result, enter(Mode.SETUP, "query")[0]]) - {TIME})
    for name, (text, remedy) in _STUB_TEXTS.items():
        if has_state and (method := _as_stub(project, kind, name)):
            ledger.add(Finding(method.site, text, _STUBS, remedy, is_stub=True))
    run.reads = set()
    enter(Mode.SETUP, "snapshot")
    ledger.saved, run.reads = _saved(project, kind, run.reads), None
    for name in _TIMES:
        # An exception that isn't caught stops the servers, so it is no silent fault.
        for accident in (each for each in enter(Mode.COMMAND, name)[1].accidents if each.is_caught):
            ledger.add(accident)
    enter(Mode.QUERY, "query", _QUERY)
    # Unlike a typed class, a plugin can clear a cache at each change, including a restore.
    ledger.caches = {function: labels for function, labels in ledger.caches.items() if not _is_cleared(function)}
    return ledger.findings()


def _saved(project: Project, kind: type, reads: set[object]) -> Labels:
    """Return what a snapshot certainly contains, given what `snapshot` reads."""
    snapshot = callee_of(project, member_of(kind, "snapshot")[1])
    is_filtered = snapshot and re.search(r"\b(del|pop|if)\b", snapshot.function.text)
    # The unknown name keeps a snapshot that names no attribute from counting as one of all attributes.
    return frozenset(reads - {State(kind, "__dict__") if is_filtered else None} | {State(kind, "?")})


def _is_cleared(cached: Function) -> bool:
    name = cached.title.rpartition(".")[2]
    return any(map(re.compile(rf"{name}\.cache_clear|del self\.{name}\b|pop\(.{name}\b").search, cached.module.lines))


def _as_stub(project: Project, kind: type, name: str, callers: tuple[str, ...] = ()) -> Function | None:
    """Return a method if, apart from logging, it raises nothing and uses nothing that could hold the state."""
    callee = None if name in callers else callee_of(project, member_of(kind, name)[1])
    if callee is None or isinstance(node := callee.function.node, ast.Lambda) or ALLOWED in callee.function.text:
        return None
    texts = {each: ast.unparse(each) for each in node.body}
    resets = (
        each
        for each, text in texts.items()
        if (call := _OWN_CALL(text)) and _as_stub(project, kind, call[1], (*callers, name))
    )
    nodes = [it for each in texts.keys() - resets if not LOGS(texts[each]) for it in ast.walk(each)]
    # `self.items = {}` only resets the state, and `json.dumps({})` only encodes a constant.
    unused = {each.value for each in nodes if isinstance(each, ast.Attribute) and isinstance(each.ctx, ast.Store)}
    names = {each.id for each in nodes if isinstance(each, ast.Name) and each not in unused}
    is_stub = names <= _EMPTY_VALUES and not any(isinstance(each, ast.Raise) for each in nodes)
    return callee.function if is_stub else None
