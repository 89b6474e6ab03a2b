"""
Makes each command of a plain object a transaction, as it is on a server, so that a unit test tells the truth.

No server is there to begin the transaction, so the command does it: its twin has the role `Role.COMMAND`. If the
method isn't the user's rewritten function, as under a library's decorator, the object gets a wrapper for it instead.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from itertools import chain
from types import FunctionType, MethodType
from typing import Any

from txraft.typed.model.machine import ENTRY_ATTRIBUTES, WRAPPER, Machine, root_of
from txraft.typed.model.parts import parts_in
from txraft.typed.model.scope import RUNNING
from txraft.typed.model.transactions import ACTIVE, Undo
from txraft.typed.undo.adoption import MAX_CLASSES, add_homes, is_own, module_of, only_reads
from txraft.typed.undo.callees import callee
from txraft.typed.undo.queries import Reading, may_store_defaultdict
from txraft.typed.undo.rewriting import Role
from txraft.typed.undo.saving import watch
from txraft.typed.undo.twins import ROLES, rewrite
from txraft.user_code.ownership import is_framework
from txraft.util.decorators import functions_of


def prepare(machine: Machine) -> None:
    """Make the commands and timers of a machine and its parts begin a transaction if they are called directly."""
    is_guarded = may_store_defaultdict(type(machine))
    for part in parts_in(machine).values():
        # The first object may be made while a test has replaced a command with a mock.
        kind: Any = type(part)
        ids = chain.from_iterable(map(id, vars(base).values()) for base in kind.__mro__)
        for name, wrapper in _wrappers(kind, *ids).items():
            # A machine with a `Database` has wrappers of its own.
            vars(part).setdefault(name, MethodType(wrapper, part))
        for name in dir(kind) if is_guarded and is_own(module_of(kind)) else ():
            if only_reads(name, method := getattr(kind, name, None)):
                vars(part).setdefault(name, MethodType(_wrapper(name, method, _read), part))


@functools.lru_cache(MAX_CLASSES)
def _wrappers(kind: Any, *_: int) -> dict[str, Callable[..., Any]]:
    """Rewrite the commands of a class. Return a wrapper for each one with which that is impossible."""
    add_homes([kind])
    found = {}
    for name, member in {name: it for base in reversed(kind.__mro__) for name, it in vars(base).items()}.items():
        method = getattr(kind, name, None)
        if name != "wake" and getattr(method, "__dict__", {}).get("txraft_kind") != "command":
            continue
        if type(member) is FunctionType and is_framework(module_of(member)):
            continue  # A built-in part validates before it changes anything.
        own = [it for it in functions_of(member) if is_own(module_of(it)) and not it.__code__.co_flags & _SUSPENDS]
        if not (own and rewrite(own[0], Role.COMMAND) and own[0] is member):
            found[name] = _wrapper(name, method, run)
    return found


_SUSPENDS = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR


def _wrapper(name: str, method: Any, run: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def wrapper(self: Machine, /, *arguments: Any, **keywords: Any) -> Any:
        bound = inspect.getattr_static(type(self), name)
        bound = callee(bound.__get__(self, type(self)) if hasattr(bound, "__get__") else bound)
        if ACTIVE.undo is None and needs_transaction(self):
            return run(self, bound, *arguments, **keywords)
        return bound(*arguments, **keywords)

    vars(wrapper)[WRAPPER] = True
    return wrapper


def needs_transaction(machine: object = None, *_: object) -> bool:
    """Return whether a command that is called outside any transaction must begin one."""
    if RUNNING.scope.is_replicated or not isinstance(machine, Machine):
        return False
    # A machine with a `Database` may be in a transaction that isn't `ACTIVE`.
    return not getattr(vars(machine).get("_txraft_undo"), "is_managed", False)


def call_again(machine: Machine, /, *arguments: Any, **keywords: Any) -> Any:
    """Call the calling command again, in a transaction."""
    __tracebackhide__ = True  # For pytest.
    if id(code := sys._getframe(1).f_code) in ROLES:
        return run(machine, ROLES[id(code)][0], machine, *arguments, **keywords)
    # cloudpickle has copied the twin from another process.
    return run(machine, getattr(machine, code.co_name), *arguments, **keywords)


def run(machine: Machine, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    """Call a function in a new transaction of a plain object, or of the machine that it is a part of."""
    __tracebackhide__ = True
    root = root_of(machine)
    if (transactions := vars(root).get("_txraft_undo")) is not None:
        return transactions.run_unless_served(function, *arguments, **keywords)
    undo = Undo(parts_in(root).values(), ENTRY_ATTRIBUTES)
    watch(undo, type(root))
    return undo.run(function, *arguments, **keywords)


def _read(machine: Machine, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    __tracebackhide__ = True
    root = root_of(machine)
    return Reading(type(root), parts_in(root).values()).read(function, *arguments, **keywords)
