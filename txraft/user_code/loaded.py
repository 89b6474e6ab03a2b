"""
Records the source that this process has imported, so that `staleness` can compare it with the files later. A deployment
may replace the files between the import and the server's start, as under `gunicorn --preload`.

Every program that uses txraft imports this module, so it keeps its own imports to a minimum.
"""

from __future__ import annotations

import contextlib
import io
import os
import sys
import time
import types
from typing import Any, NamedTuple

from txraft.user_code.ownership import is_users_path

STARTED_NS = time.time_ns()
"""When txraft was imported. No state machine can have been defined earlier."""

_MAX_ITEMS = 1000


class ImportRecord(NamedTuple):
    """A module's source and simple global values, saved soon after its import in order to detect later changes."""

    spec: object
    data: bytes
    inode: int
    time_ns: int
    constants: dict[str, Any]


_records: dict[str, ImportRecord] = {}


def globals_of(name: str) -> dict[str, Any]:
    """
    Return the global variables of a module; empty if it isn't imported. Unlike `vars`, this triggers no lazy import.
    """
    module = sys.modules.get(name)
    return object.__getattribute__(module, "__dict__") if issubclass(type(module), types.ModuleType) else {}


def record_imports(kind: type) -> None:
    """
    Save the source of the user's imported modules, so that a server can tell later whether the files have changed.

    Call this while the state machine class `kind` is being defined.
    """
    top = str(kind.__module__).partition(".")[0]
    is_importing = getattr(globals_of(kind.__module__).get("__spec__"), "_initializing", False)
    if top == "txraft" or (import_record_of(kind.__module__) and not is_importing):
        return
    for name in [*sys.modules]:
        space = globals_of(name)
        if not isinstance(path := space.get("__file__"), str) or not path.endswith(".py") or import_record_of(name):
            continue
        if name.partition(".")[0] == top or is_users_path(path):
            with contextlib.suppress(OSError), io.FileIO(path) as file:
                inode = os.fstat(file.fileno()).st_ino
                _records[name] = ImportRecord(
                    _import_of(name), file.readall(), inode, time.time_ns(), _constants_in(space)
                )


def _constants_in(space: dict[str, Any]) -> dict[str, Any]:
    found = {}
    for key, value in [*space.items()]:
        if type(value) in (dict, list, set) and len(value) <= _MAX_ITEMS and not key.startswith("__"):
            found[key] = value.copy()
        elif type(value) in (bool, int, float, str, tuple) or type(value).__module__ in ("decimal", "datetime"):
            found[key] = value
    return found


def import_record_of(name: str) -> ImportRecord | None:
    """Return the source that was saved at a module's latest import, or None if none was saved."""
    record = _records.get(name)
    return record if record is not None and record.spec is _import_of(name) else None


def _import_of(name: str) -> object:
    """Return an object whose identity changes whenever the module is imported again or reloaded."""
    return globals_of(name).get("__spec__") or sys.modules.get(name)
