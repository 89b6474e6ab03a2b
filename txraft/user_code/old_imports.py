"""
Resolves the import paths of the first two manuals, for stored code that nobody can edit.

A source archive must replay as it was written, and a copy by `raftctl copy-code` must keep its fingerprint. The copy of
a single file looks like any other module, so these paths resolve in every process.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

PATHS = {
    "txraft.embedding": "txraft.server.embedded.embedding",
    "txraft.images": "txraft.interfaces",
    "txraft.results": "txraft.sessions.results",
    "txraft.typed.machine": "txraft.typed.model.machine",
}


class OldImports:
    """An import hook that makes each of `PATHS` an alias of the current module."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in PATHS else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an empty module, which `exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(PATHS[module.__name__])
