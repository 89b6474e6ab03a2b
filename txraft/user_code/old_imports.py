"""
Resolves the import paths of the first two manuals, for stored code that nobody can edit.

A source archive must replay as it was written, and a copy by `raftctl copy-code` must keep its fingerprint. Any other
code gets an error that names the current path.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import FrameType, ModuleType

PATHS = {
    "txraft.embedding": ("txraft.server.embedded.embedding", "txraft"),
    "txraft.images": ("txraft.interfaces", "txraft.interfaces"),
    "txraft.results": ("txraft.sessions.results", "txraft.sessions.results"),
    "txraft.typed.machine": ("txraft.typed.model.machine", "txraft"),
}
"""For each old path, the module that replaces it, and the module from which the manual imports its names."""

COPY_DOCSTRING = "A copy by `raftctl copy-code`. Never edit it."
"""The docstring by which the package of a copy is recognized."""


class OldImports:
    """
    The import hook for `PATHS`.

    :ivar runs_archive: whether this process runs a source archive, so that any of its modules may use these paths.
    """

    runs_archive = False

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in PATHS else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an empty module, which `exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__
        current, public = PATHS[name]
        if not (self.runs_archive or _is_called_by_copy()):
            raise ImportError(f"{name} no longer exists; import its names from {public}")
        sys.modules[name] = importlib.import_module(current)


def _is_called_by_copy() -> bool:
    """Return whether the call stack has a module that `raftctl copy-code` has copied."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        package = frame.f_globals.get("__package__") or ""
        while package:
            if getattr(sys.modules.get(package), "__doc__", None) == COPY_DOCSTRING:
                return True
            package = package.rpartition(".")[0]
        frame = frame.f_back
    return False


HOOK = OldImports()
