"""
Distinguishes the user's code from that of Python, txraft and libraries, given a path, a module or a stack frame.

These tests read no files, so they are suitable for error messages and import hooks. What counts for a deployment is
decided by `modules.is_users`, which also reads the installers' metadata. That function builds on `is_platform` and
`is_framework`, so these two must never change.

Every program that uses txraft imports this module, so it keeps its own imports to a minimum.
"""

from __future__ import annotations

import os
import sys
from importlib.machinery import ModuleSpec
from types import FrameType

PYTHON_DIRECTORY = os.path.dirname(os.__file__)
TXRAFT_DIRECTORY = os.path.dirname(os.path.dirname(__file__))


def is_platform_path(path: str) -> bool:
    """Return whether an absolute path belongs to Python's standard library or to txraft."""
    return f"{path}{os.sep}".startswith((PYTHON_DIRECTORY + os.sep, TXRAFT_DIRECTORY + os.sep))


def is_library_path(path: str) -> bool:
    """Return whether a file is among the installed libraries, in `site-packages` or `dist-packages`."""
    return f"-packages{os.sep}" in path


def is_users_path(path: str) -> bool:
    """Return whether an absolute path is outside of Python, txraft and the installed libraries."""
    return not (is_platform_path(path) or is_library_path(path))


def is_framework(name: str) -> bool:
    """Return whether a module or logger is txraft's or Twisted's. A file in `twisted/plugins` is the user's."""
    top = name.partition(".")[0]
    return top == "txraft" or (top == "twisted" and not name.startswith("twisted.plugins."))


def is_platform(spec: ModuleSpec) -> bool:
    """Return whether a module is part of txraft, Twisted or Python. False for a user's module that shadows Python's."""
    if spec.name.partition(".")[0] in sys.stdlib_module_names:
        return not spec.has_location or str(spec.origin).startswith(PYTHON_DIRECTORY + os.sep)
    return is_framework(spec.name)


def is_stdlib(module: str) -> bool:
    """Return whether a module is one of Python's own. A user's module may have the same name, such as `queue`."""
    return module.partition(".")[0] in sys.stdlib_module_names and is_platform(
        getattr(sys.modules.get(module), "__spec__", None) or ModuleSpec(module, None)
    )


def module_of(frame: FrameType) -> str:
    """Return the name of the module whose code a stack frame runs, such as "shop.bank"."""
    return str(frame.f_globals.get("__name__", ""))


def package_of(frame: FrameType) -> str:
    """Return the top-level package whose code a stack frame runs, such as "shop" for the module `shop.bank`."""
    return module_of(frame).partition(".")[0]


def is_stdlib_frame(frame: FrameType) -> bool:
    """Return whether a stack frame runs code of Python's standard library."""
    return is_stdlib(module_of(frame))


def is_platform_frame(frame: FrameType) -> bool:
    """Return whether a stack frame runs code of txraft, Twisted or Python."""
    return is_framework(module_of(frame)) or is_stdlib_frame(frame)
