"""
Replays with the installed code in child processes, to learn whether a replay can be right at all.

`are_random` finds commands that aren't deterministic. `run_control` is for a plugin without digests:

A child only imports and builds the plugin. It lacks the *setup* that the service or the program adds, such as a table
of prices, and no digest would show that. So a child first replays with the *installed* code, and must get the server's
state. That shows which setup is harmless, such as `machine.node`. The child with the old code may lack only that.
And if that child ends with the same snapshot, the edit was harmless, so the server keeps its own replay.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from types import ModuleType
from typing import Any, NamedTuple

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater

from txraft.deploy.replay_job import FailedAtEntry
from txraft.deploy.replicas.digests import INLINE_BYTES, Digester
from txraft.errors import ChildFailed
from txraft.user_code.loaded import globals_of

Setup = dict[str, dict[str, str]]
"""An outline of each variable, by its module. The machine's attributes have the empty name."""


class ControlResult(NamedTuple):
    """
    What a child process reports after replaying the log only to compare states.

    :ivar hashes: the hash of each part of the child's state.
    :ivar lacked: the variables that the child hasn't initialized as the server has. See `lacked_setup`.
    :ivar exact: a plugin's `snapshot_hash`; empty if it wasn't computed.
    """

    hashes: dict[str, bytes]
    lacked: tuple[str, ...] = ()
    exact: bytes = b""


InChild = Callable[[bool], Deferred[ControlResult]]
"""Replays in a child. It takes `ReplayRequest.has_fixed_seed`."""


async def are_random(parts: Iterable[str], in_child: InChild, clock: Any) -> bool:
    """
    Test for nondeterministic commands, such as those that use `uuid4()` or a clock, by replaying the log twice.

    Return whether each of these parts of the state differs between the two replays.
    """
    first = await in_child(False)
    second = await _once_more(in_child, clock)
    return all(first.hashes.get(name) != second.hashes.get(name) for name in parts)


async def _once_more(in_child: InChild, clock: Any) -> ControlResult:
    # A command or a snapshot may have the time in whole seconds.
    await deferLater(clock, 1.0)
    return await in_child(False)


def outline(value: object) -> str:
    """
    Summarize a value, so that two processes can compare their variables without storing the contents.

    Return a number's value, a container's length, or else the type. Strings are left out: they may be secrets.
    """
    if type(value) in (bool, float) or (type(value) is int and value.bit_length() < 64):
        return repr(value)
    return str(len(value)) if isinstance(value, dict | list | set | tuple) else type(value).__name__


def setup_of(machine: object, modules: Iterable[str]) -> Setup:
    """Summarize a new state machine's attributes and its modules' globals, to compare them with a child process's."""
    spaces = {name: globals_of(name) for name in modules} | {"": getattr(machine, "__dict__", {})}
    return {
        name: {key: outline(each) for key, each in [*space.items()] if key[:2] != "__" and type(each) is not ModuleType}
        for name, space in spaces.items()
        if space or not name
    }


def lacked_setup(machine: object, recorded: Setup) -> tuple[str, ...]:
    """
    Return the attributes and globals that this child process hasn't initialized as the server has, such as a table that
    the plugin's service fills. `recorded` is the server's result of `setup_of`.
    """
    pairs = [(own, recorded.get(name, {})) for name, own in setup_of(machine, recorded).items()]
    return tuple(sorted({key for own, servers in pairs for key in servers if own.get(key) != servers[key]}))


async def run_control(digester: Digester, in_child: InChild, clock: Any) -> ControlResult | None:
    """
    Test whether a child process can reproduce this server's state, before one is trusted to replay with old code.

    Return the child's result, or None if it computes another state. The result's `lacked` lists the variables that only
    the server has initialized, and that have proved not to affect the state.

    :param in_child: replays with the installed code, up to the entry that the server has just applied.
    """
    try:
        own = await _own_hashes(digester)
        if (found := await in_child(True)).hashes == own:
            return found
        # If two children differ, too, nothing is proved. The snapshot may be compressed, or have a time stamp.
        return None if (await _once_more(in_child, clock)).hashes == found.hashes else found._replace(lacked=())
    except CancelledError:
        raise
    except FailedAtEntry:
        return None
    except Exception:
        # The installed code has no archive, or its `snapshot` has failed.
        return ControlResult({})


async def _own_hashes(digester: Digester) -> dict[str, bytes]:
    """Hash the state in a fork, since it may be large. If that fails, block: no server answers clients now anyway."""
    try:
        return (await digester.digest(INLINE_BYTES + 1)).parts
    except ChildFailed:
        return digester.compute(lambda: None).parts
