"""
Notes which source this process has imported. Python forgets that, and a deployment may replace the files before the
server starts, as under `gunicorn --preload`. `staleness` compares these notes with the files.

Each program with txraft imports this module, so it imports next to nothing.
"""

from __future__ import annotations

import contextlib
import io
import os
import sys
import time
import types
from typing import Any, NamedTuple

from txraft.user_code.ownership import (
    is_users_path,
)

STARTED_NS = time.time_ns()
"""When txraft was imported. No machine is older."""

_MAX_ITEMS = 1000


class Note(NamedTuple):
    """A module's file, soon after its import. `constants` are its plain values, which the program may change later."""

    spec: object
    data: bytes
    inode: int
    time_ns: int
    constants: dict[str, Any]


_notes: dict[str, Note] = {}


def globals_of(name: str) -> dict[str, Any]:
    """Return the names in an imported module; empty if there is none. Unlike `vars`, this loads no lazy module."""
    module = sys.modules.get(name)
    return object.__getattribute__(module, "__dict__") if issubclass(type(module), types.ModuleType) else {}


def record_imports(kind: type) -> None:
    """Read the modules that may be the user's, once for each import. Call this while a machine's class is defined."""
    top = str(kind.__module__).partition(".")[0]
    is_importing = getattr(globals_of(kind.__module__).get("__spec__"), "_initializing", False)
    if top == "txraft" or (note_of(kind.__module__) and not is_importing):
        return
    for name in [*sys.modules]:
        space = globals_of(name)
        if not isinstance(path := space.get("__file__"), str) or not path.endswith(".py") or note_of(name):
            continue
        if name.partition(".")[0] == top or is_users_path(path):
            with contextlib.suppress(OSError), io.FileIO(path) as file:
                inode = os.fstat(file.fileno()).st_ino
                _notes[name] = Note(_import_of(name), file.readall(), inode, time.time_ns(), _constants_in(space))


def _constants_in(space: dict[str, Any]) -> dict[str, Any]:
    found = {}
    for key, value in [*space.items()]:
        if type(value) in (dict, list, set) and len(value) <= _MAX_ITEMS and not key.startswith("__"):
            found[key] = value.copy()
        elif type(value) in (bool, int, float, str, tuple) or type(value).__module__ in ("decimal", "datetime"):
            found[key] = value
    return found


def note_of(name: str) -> Note | None:
    """Return the note on a module's last import, or None."""
    note = _notes.get(name)
    return note if note is not None and note.spec is _import_of(name) else None


def _import_of(name: str) -> object:
    """Return an object that each import and each reload replaces."""
    return globals_of(name).get("__spec__") or sys.modules.get(name)
