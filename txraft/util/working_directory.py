"""Preserves the meaning of a command line's relative paths if the user's code calls `os.chdir` when it is imported."""

from __future__ import annotations

import contextlib
import os


class StartDirectory:
    """
    The working directory at the time of this object's creation. Create it before the state machine is imported.

    A command that runs the state machine must stay in the directory that the user's code has chosen, because that code
    may open files there. Such a command passes its paths through `locate`. A command that only inspects the state
    machine imports it in a `with` block, which changes back to the start directory.
    """

    def __init__(self) -> None:
        self._path = os.getcwd()

    def locate(self, path: str) -> str:
        """
        Return a path that leads to where `path` led from the start directory.

        Unless the working directory has changed, that is `path` itself, so that messages show what the user typed.
        """
        with contextlib.suppress(FileNotFoundError):
            if os.getcwd() == self._path:
                return path
        return os.path.join(self._path, path)

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        # After `sudo -u`, the process may have no access to the directory in which it started.
        with contextlib.suppress(OSError):
            os.chdir(self._path)
