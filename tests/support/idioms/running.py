"""
Runs small programs on a plain object, and on a replica that restarts from its snapshot in a fresh process.

Each program is a module with a class `M`, and a list `STEPS` of functions that call it. The steps run twice, and the
replica restarts in between.
"""

import builtins
import collections
import dataclasses
import enum
import gc
import importlib.util
import inspect
import json
import os
import pathlib
import re
import subprocess
import sys
import types
import warnings
from unittest import mock

import attrs
import msgspec

ROLES = "plain", "first", "restarted"

PRELUDE = """
import abc, array, collections, collections.abc, contextlib, dataclasses, datetime, decimal, enum, fractions, functools
import itertools, logging, pathlib, queue, random, re, threading, types, typing, uuid
from dataclasses import KW_ONLY, InitVar, dataclass, field
from typing import *

import attr, attrs, msgspec
from txraft import Machine, command, query

T = TypeVar("T")
"""
"""All programs start with these names. They don't import them, because fingerprinting libraries takes long."""


def show(value):
    """Return a text with the exact types and the contents of a value, which is the same in each process."""
    kind, inner = type(value), None
    if isinstance(value, enum.Enum):
        inner = [repr(value.value)]
    elif isinstance(value, set | frozenset):
        inner = sorted(map(show, value))
    elif isinstance(value, collections.abc.Mapping):
        inner = [f"{show(key)}: {show(item)}" for key, item in value.items()]
    elif isinstance(value, list | tuple | collections.deque):
        inner = map(show, value)
    elif dataclasses.is_dataclass(kind) or attrs.has(kind) or isinstance(value, msgspec.Struct):
        names = [each for each in dir(value) if not re.match("__|_attrs|_abc|_is_protocol", each)]
        inner = [f"{name}={show(it)}" for name in names if not callable(it := getattr(value, name, "unset"))]
    return f"{kind.__name__}({re.sub(' at 0x[0-9a-f]+', '', repr(value)) if inner is None else ', '.join(inner)})"


def results_of(module, target):
    results = []
    for step in module.STEPS:
        try:
            results.append(show(step(target)))
        except Exception as error:
            results.append(f"raised {type(error).__name__}: {error}")
    return results


class Plain:
    """Replaces `Machine` for the oracle. It only gives an empty value to each attribute that has none."""

    def __new__(cls):
        made, as_text = super().__new__(cls), {"format": 4} if sys.version_info >= (3, 14) else {}
        for base in cls.__mro__:
            for name, kind in inspect.get_annotations(base, **as_text).items():
                if not hasattr(cls, name):
                    found = re.search(r"list|dict|int", str(kind))
                    setattr(made, name, found and getattr(builtins, found[0])())
        return made


def load(name, prelude):
    spec = importlib.util.find_spec(name)
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    vars(module).update(prelude)
    spec.loader.exec_module(module)
    return module


def as_plain_object(module):
    machine = module.M()
    return {"results": results_of(module, machine) + results_of(module, machine)}


def as_replica(module):
    from twisted.logger import LogLevel, formatEvent, globalLogPublisher

    from tests.support.source_findings import findings
    from txraft.testing import InMemory
    from txraft.typed.plugin import TypedPlugin

    snapshot = pathlib.Path(f"{module.__name__}.snapshot")
    told = TypedPlugin(module.M).doubts() + findings(module.M)
    # A refused class runs too, so that each row also tests the warnings at run time.
    with mock.patch("txraft.testing.memory.require_safe"):
        cluster, events = InMemory(module.M), []
    typed = cluster._replica.typed
    if snapshot.exists():
        typed.restore(msgspec.msgpack.decode(snapshot.read_bytes()))
    globalLogPublisher.addObserver(events.append)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        results = results_of(module, cluster.connect())
    globalLogPublisher.removeObserver(events.append)
    told += [str(each.message) for each in caught]
    told += [formatEvent(each) for each in events if each["log_level"] is LogLevel.warn]
    try:
        snapshot.write_bytes(msgspec.msgpack.encode(typed.snapshot()))
    except ValueError as error:
        told.append(str(error))
    return {"results": results, "told": told}


def main(role, *names):
    """Run each program in a child of its own, and write what it has found to a file."""
    if role == "plain":
        sys.modules["txraft"] = stub = types.ModuleType("txraft")
        stub.Machine, stub.command, stub.query = Plain, lambda method: method, lambda method: method
    else:
        importlib.import_module("txraft.typed.plugin")
        importlib.import_module("txraft.testing.memory")
    exec(PRELUDE, prelude := {"show": show})
    gc.freeze()
    for name in names:
        if child := os.fork():
            os.waitpid(child, 0)
            continue
        try:
            found = (as_plain_object if role == "plain" else as_replica)(load(name, prelude))
        except Exception as error:
            found = {"results": [], "told": [f"{type(error).__name__}: {error}"]}
        pathlib.Path(f"{name}.{role}").write_text(json.dumps(found))
        os._exit(0)


@attrs.frozen
class Outcome:
    """The results of the plain object and of the replica, and the warnings and refusals that the user has seen."""

    expected: list[str]
    results: list[str]
    told: list[str]


def run_all(programs, directory):
    """Run programs, which are given as {title: source}, and return the `Outcome` of each."""
    names = {title: f"idiom_{number}" for number, title in enumerate(programs)}
    for title, source in programs.items():
        source, _, helpers = source.partition("# helpers.py\n")
        (directory / f"{names[title]}.py").write_text(source.replace("helpers", f"{names[title]}_helpers"))
        if helpers:
            (directory / f"{names[title]}_helpers.py").write_text(helpers)
    for seed, role in enumerate(ROLES):
        environment = os.environ | {"PYTHONHASHSEED": str(seed), "PYTHONPATH": str(pathlib.Path(__file__).parents[3])}
        subprocess.run(
            [sys.executable, "-m", __name__, role, *names.values()], cwd=directory, env=environment, check=True
        )
    outcomes = {}
    for title, name in names.items():
        plain, first, restarted = (json.loads((directory / f"{name}.{role}").read_text()) for role in ROLES)
        assert plain["results"], f"{title} isn't valid Python: {plain['told']}"
        results = first["results"] + restarted["results"]
        refusals = [each for each in results if each.startswith("raised") and each not in plain["results"]]
        outcomes[title] = Outcome(plain["results"], results, [*dict.fromkeys(first["told"] + refusals)])
    return outcomes


if __name__ == "__main__":
    main(*sys.argv[1:])
