"""
Control experiments that replay the log with the installed code in child processes, to test if replays are reliable.

`are_random` detects commands that aren't deterministic. `run_control` solves a problem of plugins without digests:

A child process only imports and builds the plugin. It doesn't have the *setup* that the plugin's service or the
surrounding program adds, such as a table of prices, and without digests nothing would reveal the resulting wrong state.
So a child first replays the log with the *installed* code, and must arrive at the server's state. If it does, the setup
that it was missing, such as `machine.node`, is harmless, and the child that runs the old code may be missing only that
setup. If that second child ends with the same snapshot, the code change was harmless too, and the server keeps the
state from its own replay.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from types import ModuleType
from typing import Any, NamedTuple

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater

from txraft.deploy.replay.replay_job import FailedAtEntry
from txraft.deploy.replicas.digests import INLINE_BYTES, Digester
from txraft.errors import ChildFailed
from txraft.user_code.loaded import globals_of

Setup = dict[str, dict[str, str]]
"""Maps a module name to the `outline` of each of its globals. The key "" holds the state machine's attributes."""


class ControlResult(NamedTuple):
    """
    The result of a *control run*, in which a child process replays the log to compare states instead of writing a
    snapshot.

    :ivar hashes: the hash of each part of the child's state.
    :ivar lacked: the variables that are initialized differently in the child than in the server. See `lacked_setup`.
    :ivar exact: a hash of a plugin's snapshot and of its stored results; empty if it wasn't computed.
    """

    hashes: dict[str, bytes]
    lacked: tuple[str, ...] = ()
    exact: bytes = b""


InChild = Callable[[bool], Deferred[ControlResult]]
"""A function that replays the log in a child process. Its argument becomes `ReplayRequest.has_fixed_seed`."""


async def are_random(parts: Iterable[str], in_child: InChild, clock: Any) -> bool:
    """
    Test for nondeterministic commands, such as those that use `uuid4()` or a clock, by replaying the log twice.

    Return whether all of the named `parts` of the state differ between the two replays.
    """
    first = await in_child(False)
    second = await _replay_again(in_child, clock)
    return all(first.hashes.get(name) != second.hashes.get(name) for name in parts)


async def _replay_again(in_child: InChild, clock: Any) -> ControlResult:
    # Wait a second, because a command or a snapshot may use a timestamp in whole seconds.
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
    Test whether a child process can reproduce this server's state, before a child is used to replay with old code.

    Return the child's result, or None if it computes a different state. The result's `lacked` lists the variables that
    only the server has initialized, and that turned out not to affect the state.

    :param in_child: replays with the installed code, up to the entry that the server has just applied.
    """
    try:
        own = await _own_hashes(digester)
        if (found := await in_child(True)).hashes == own:
            return found
        # If two children also differ from each other, the difference proves nothing: the snapshot may be compressed, or
        # contain a timestamp.
        return None if (await _replay_again(in_child, clock)).hashes == found.hashes else found._replace(lacked=())
    except CancelledError:
        raise
    except FailedAtEntry:
        return None
    except Exception:
        # There is no archive of the installed code, or the plugin's `snapshot` has failed.
        return ControlResult({})


async def _own_hashes(digester: Digester) -> dict[str, bytes]:
    """
    Hash this server's state in a forked child, since it may be large. If the child fails, hash it in this process,
    which blocks the reactor. That is acceptable because no server is answering clients anyway.
    """
    try:
        return (await digester.digest(INLINE_BYTES + 1)).parts
    except ChildFailed:
        return digester.compute(lambda: None).parts
