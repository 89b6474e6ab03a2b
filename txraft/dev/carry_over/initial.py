"""Keeps a class's initial state beside the copy of its code."""

from __future__ import annotations

import contextlib
import pathlib
from typing import Any

from txraft.dev.carry_over.classless import read_classless
from txraft.typed.model.machine import make
from txraft.typed.model.parts import state_of
from txraft.typed.snapshots.image import image_of

_FILE = ".initial-state"


def save_initial_state(machine: Any, directory: str) -> None:
    """Save the class's initial state, so that a later conversion can tell which attributes no command has changed."""
    with contextlib.suppress(OSError, ValueError):
        chunks = image_of(machine).write(state_of(make(machine), machine))
        pathlib.Path(directory, _FILE).write_bytes(b"".join(chunks))


def read_initial_state(directory: str) -> dict[str, Any]:
    """Return the attributes that `save_initial_state` has saved, by name. Empty if they can't be read."""
    try:
        return read_classless([pathlib.Path(directory, _FILE).read_bytes()])
    except (OSError, ValueError):
        return {}
