"""
Tests whether a child process can replay the log of a plugin without digests, before its result replaces the state.

A child only imports and builds the plugin. It lacks whatever the service or the program sets up, such as a table of
prices, and no digest would show that. So a child first replays with the *installed* code. It must get the server's
state.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto

from twisted.internet.defer import CancelledError, Deferred

from txraft.deploy.replay_job import FailedAtEntry
from txraft.deploy.replicas.digests import INLINE_BYTES, Digester
from txraft.errors import ChildFailed


class Control(Enum):
    """How the state of a child with the installed code compares with the server's."""

    EQUAL = auto()
    DIFFERS = auto()
    UNKNOWN = auto()
    """The child couldn't run, or two children differ, too. The snapshot may be compressed, or have a time stamp."""


async def run_control(digester: Digester, in_child: Callable[[], Deferred[dict[str, bytes]]]) -> Control:
    """:param in_child: replays up to the entry that the server has just applied, and fires with the state's hashes."""
    try:
        own = await _own_hashes(digester)
        if (found := await in_child()) == own:
            return Control.EQUAL
        return Control.DIFFERS if await in_child() == found else Control.UNKNOWN
    except CancelledError:
        raise
    except FailedAtEntry:
        return Control.DIFFERS
    except Exception:
        # The machine's `snapshot` may raise anything.
        return Control.UNKNOWN


async def _own_hashes(digester: Digester) -> dict[str, bytes]:
    """Hash the state in a fork, since it may be large. If that fails, block: no server answers clients now anyway."""
    try:
        return (await digester.digest(INLINE_BYTES + 1)).parts
    except ChildFailed:
        return digester.compute(lambda: None).parts
