"""Builds the command line of a child process that imports the user's code the same way as this process."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from typing import Any, cast

from txraft.errors import ChildFailed


def child_command(program: str, arguments: Sequence[str], path: Sequence[str], python: Sequence[str] = ()) -> list[str]:
    """
    Return the command that runs the source code `program` in a fresh Python, with `path` as its `sys.path`.

    :param arguments: the child's `sys.argv[1:]`.
    :param python: the executable and its flags. The default copies this process's, since a flag like -O changes
        results.
    :raises ChildFailed: no Python executable was found.
    """
    python = python or [interpreter(), *cast(Any, subprocess)._args_from_interpreter_flags()]
    rest = f"sys.argv[{len(arguments) + 1}:]"
    return [*python, "-c", f"import sys; sys.path[:] = {rest}; del {rest}; {program}", *arguments, *path]


def search_path() -> list[str]:
    """Return `sys.path` with absolute paths, so that a child process finds the same modules in any directory."""
    return [os.path.abspath(each) for each in sys.path if isinstance(each, str)]


def interpreter() -> str:
    """
    Return the path of this Python's executable. Under uWSGI or mod_wsgi, `sys.executable` is a different program.

    :raises ChildFailed: no Python executable was found.
    """
    name = f"python{sys.version_info.major}.{sys.version_info.minor}"
    own = [sys.executable] if os.path.basename(sys.executable or "").startswith("python") else []
    for path in (os.path.join(sys.exec_prefix, "bin", name), *own, os.path.join(sys.base_exec_prefix, "bin", name)):
        if os.access(path, os.X_OK):
            return path
    raise ChildFailed(
        f"no Python executable was found for starting a child process: {os.path.join(sys.exec_prefix, 'bin', name)} "
        "is missing"
    )
