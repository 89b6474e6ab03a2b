"""
Lets archived code read its data files at their original paths, with the content that they had when it was archived.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from typing import NoReturn

from txraft.user_code.import_trace import DIRECTORY, MISSING, PRESENT, FileManifest
from txraft.user_code.layout import ProjectLayout, hash_of_file
from txraft.user_code.overlay import Overlay, is_below, mode_of


class OldFiles(Overlay):
    """
    A file system overlay for a replay with a source archive. The code sees its files as they were when archived.

    A file that isn't in the archive is read from the disk, unless `file_manifest` shows that the file has changed.

    :param file_manifest: which project files existed at that time. None for an archive by txraft 0.5, whose code then
        may not read data files next to its modules.
    :param give_up: exits the process with an error message if a needed file is gone. An exception wouldn't stop the
        replay, since it would count as the result of the running command.
    """

    def __init__(
        self,
        scratch: str,
        layout: ProjectLayout,
        file_manifest: FileManifest | None,
        give_up: Callable[[str], NoReturn],
    ) -> None:
        super().__init__(scratch)
        self._layout = layout
        self._give_up = give_up
        self._current_directory = os.getcwd()
        self._is_known = file_manifest is not None
        self._old = file_manifest or FileManifest()
        self._checked: dict[str, str] = {}
        self._is_suspended = False
        for path, mark in self._old.marks.items():
            if mark != MISSING:
                self.add_directory(path if mark == DIRECTORY else os.path.dirname(path))

    def share(self, directory: str) -> None:
        """
        Let writes to a directory reach the real files, bypassing this overlay, unless it contains the user's code.
        """
        if not any(is_below(each, [directory]) for each in self._layout.roots):
            self._shared.append(directory)

    def absolute(self, given: str) -> str:
        """
        Make a path absolute. Resolve it against the working directory that the server had when it archived the code, if
        the archive has a record of the file there. Otherwise, use the current working directory.
        """
        path = os.path.abspath(given)
        old = self._old
        if old.directory not in ("", self._current_directory) and not (os.path.isabs(given) and self._has(path)):
            former = os.path.normpath(os.path.join(old.directory, os.path.relpath(path, self._current_directory)))
            return former if self._has(former) else path
        return path

    def _has(self, path: str) -> bool:
        return path in self.own or path in self._old.marks or os.path.dirname(path) in self._old.listings

    def find(self, path: str, given: str, is_read: bool) -> str:
        """
        Return the path to open instead of `path`, so that the old code sees the file as it was when archived.

        Exit the process if the code reads a file whose old content is lost.
        """
        found = super().find(path, given, is_read)
        mark = self._old.marks.get(path)
        if found not in (path, given) or self._is_suspended or mark == DIRECTORY:
            return found
        was_there = self.was_there(path, given)
        if was_there is False:
            return self.nowhere
        if was_there and self._layout.is_built_from_module_path(given):
            return self._old_file(path, mark or PRESENT, is_read)
        if was_there and not is_read and not mode_of(found):
            return __file__
        if os.path.basename(path).startswith(".") and not mode_of(os.path.dirname(path)):
            # Dot-files such as `.env` are never archived. If the old release's directory was deleted, use the current
            # release's file.
            return next(self.places_of(path), found)
        if (
            is_read
            and not self._is_known
            and self._layout.is_built_from_module_path(given)
            and (name := self._name_of(path))
        ):
            self._give_up(f"it opens the data file {name} beside its modules, but this archive has only modules")
        return found

    def was_there(self, path: str, given: str) -> bool | None:
        """Return whether a file existed when the archive was made; None if that is unknown."""
        if path in self._old.marks:
            return self._old.marks[path] != MISSING
        directory, name = os.path.split(path)
        names = self._listing(directory, given)
        is_library = any(is_below(each, [path]) for each in sys.path) if names else False
        return None if names is None or is_library or not self._layout.visible(directory, [name]) else name in names

    def _listing(self, directory: str, given: str) -> list[str] | None:
        # Use the recorded neighbours only for paths derived from `__file__`, since a program may add files to its
        # working directory while it runs.
        neighbours = self._old.neighbours.get(directory) if self._layout.is_built_from_module_path(given) else None
        return self._old.listings.get(directory, neighbours)

    def _old_file(self, path: str, mark: str, is_read: bool) -> str:
        """
        Return the path of an unchanged copy of a data file that the old code needs, but that isn't in the archive.

        `mark` is the file's old hash, or `PRESENT` to accept any content. If there is no such copy and `is_read` is
        set, the process exits.
        """
        if path not in self._checked:
            same = (each for each in self.places_of(path) if mark == PRESENT or hash_of_file(each) == mark)
            self._checked[path] = next(same, "")
        if is_read and not self._checked[path]:
            self._give_up(
                f"it opens the data file {self._name_of(path) or path}, which has changed. An archive holds only "
                "the files that are read at import time; put the old file back"
            )
        # For a mere existence test, any existing file will do.
        return self._checked[path] or __file__

    def places_of(self, path: str) -> Iterator[str]:
        """
        Yield the paths at which a project file exists now. This searches `sys.path`, since the project may have moved.
        """
        roots = [each for each in self._layout.roots if is_below(path, [os.path.dirname(each)])]
        moved = [os.path.join(each, os.path.relpath(path, root)) for root in roots for each in sys.path]
        return filter(mode_of, (path, *moved))

    def _name_of(self, path: str) -> str:
        self._is_suspended = True
        try:
            return self._layout.name_of(path, path) if is_below(path, self._layout.roots) else ""
        finally:
            self._is_suspended = False

    def names(self, path: str, given: str) -> list[str]:
        """List a directory as it was when the archive was made, with the changes that this process has made since."""
        today = super().names(path, self.find(path, given, False))
        if (old := self._listing(path, given)) is None:
            return today
        new = [name for name in today if name not in old and os.path.lexists(os.path.join(given, name))]
        return [*(name for name in old if name in today or os.path.join(path, name) not in self.written), *new]
