"""
Detects statements that depend on a function or collation from the application's `apsw.connection_hooks`.

Release 0.4 accidentally ran these hooks for its own connections, and later releases don't. An entry from 0.4 that used
such a function would now fail or produce a different value, and its acknowledged write would be lost. The server stops
instead.
"""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Collection
from typing import Any

from txraft.errors import DatabaseFailed
from txraft.parts.database.engine import connect
from txraft.parts.database.tokens import lower, shown

_MISSING = re.compile(
    r"(?:no such (?:function|collation sequence):|wrong number of arguments to function) (.+?)(?:\(\))?$", re.DOTALL
)
_ADDED = "SELECT name FROM pragma_function_list WHERE NOT builtin UNION SELECT name FROM pragma_collation_list"


def needed(functions: Collection[str], error: str) -> str:
    """
    Return the name of a function or collation that a statement would get from a hook; empty if there is none.

    :param functions: the functions that the statement calls. A hook may override a built-in function.
    :param error: SQLite's error from compiling the statement; empty if it compiled.
    """
    theirs: Any = sys.modules.get("apsw")
    missing = {*map(lower, _MISSING.findall(error))}
    if not getattr(theirs, "connection_hooks", None) or not (missing or functions):
        return ""
    added = _added(theirs)
    return min(missing if added is None else added & {*missing, *functions}, default="")


def refusal(sql: str, name: str) -> DatabaseFailed:
    """Return the fatal error for a statement that needs the function or collation `name` from an apsw hook."""
    return DatabaseFailed(
        f"`{shown(sql)}` gets {name} from apsw.connection_hooks, which only txraft 0.4 runs",
        "Without the hook, acknowledged writes would change, so this server stops. No data is lost. Start it with "
        "txraft 0.4 again, deploy code that needs no hook, and stop each server cleanly before you upgrade it",
    )


def _added(theirs: Any) -> set[str] | None:
    """Return the functions and collations that the hooks define; None if a hook fails."""
    try:
        # A hook may look at the file name, so use the name that release 0.4 used.
        with contextlib.closing(theirs.Connection("database", vfs="memdb")) as hooked:
            hooked.row_trace = None
            names = {lower(name) for (name,) in theirs.Cursor(hooked).execute(_ADDED)}
    except Exception:
        return None
    with contextlib.closing(connect(":memory:")) as plain:
        return names - {lower(name) for (name,) in plain.execute(_ADDED)}
