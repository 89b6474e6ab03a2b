"""Lets archived code read its data files as they were when the archive was made, at their original paths."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import NoReturn

from txraft.user_code.import_trace import DIRECTORY, MISSING, PRESENT, FileManifest
from txraft.user_code.layout import ProjectLayout, hash_of_file
from txraft.user_code.overlay import Overlay, is_below, mode_of


class OldFiles(Overlay):
    """
    A file system overlay that shows archived code its old files during a replay.

    A file that isn't in the archive is read from the disk, unless the file manifest shows that it has changed.

    :param file_manifest: None for a source archive of release 0.5. Its code may then read no file beside its modules.
    :param give_up: ends the process. An exception would become a command's result.
    """

    def __init__(
        self,
        scratch: str,
        data_dir: str,
        layout: ProjectLayout,
        file_manifest: FileManifest | None,
        give_up: Callable[[str], NoReturn],
    ) -> None:
        super().__init__(scratch, [] if any(is_below(each, [data_dir]) for each in layout.roots) else [data_dir])
        self._layout, self._give_up, self._today = layout, give_up, os.getcwd()
        self._is_known, self._old = file_manifest is not None, file_manifest or FileManifest()
        self._checked: dict[str, str] = {}
        self._is_suspended = False
        for path, mark in self._old.marks.items():
            if mark != MISSING:
                self.add_directory(path if mark == DIRECTORY else os.path.dirname(path))

    def absolute(self, given: str) -> str:
        """Make a path absolute. If the archive knows the file under the old working directory, return that path."""
        path, old = os.path.abspath(given), self._old
        if old.directory not in ("", self._today) and not (os.path.isabs(given) and self._has(path)):
            former = os.path.normpath(os.path.join(old.directory, os.path.relpath(path, self._today)))
            return former if self._has(former) else path
        return path

    def _has(self, path: str) -> bool:
        return path in self.own or path in self._old.marks or os.path.dirname(path) in self._old.listings

    def find(self, path: str, given: str, is_read: bool) -> str:
        """
        Return the path that has a file's content as of the archiving. Exit the process if that content is needed but
        gone.
        """
        found, mark = super().find(path, given, is_read), self._old.marks.get(path)
        if found not in (path, given) or self._is_suspended or mark == DIRECTORY:
            return found
        was_there = self.was_there(path, given)
        if was_there is False:
            return self.nowhere
        if was_there and self._layout.is_derived(given):
            return self._old_file(path, mark or PRESENT, is_read)
        if was_there and not is_read and not mode_of(found):
            return __file__
        if is_read and not self._is_known and self._layout.is_derived(given) and (name := self._name_of(path)):
            self._give_up(f"it opens the data file {name} beside its modules, but this copy has only modules")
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
        # A program may add files to its working directory while it runs.
        neighbours = self._old.neighbours.get(directory) if self._layout.is_derived(given) else None
        return self._old.listings.get(directory, neighbours)

    def _old_file(self, path: str, mark: str, is_read: bool) -> str:
        """
        Find an unchanged version on the disk of a file that the manifest lists, but the archive doesn't contain.

        This also searches `sys.path`, since the project may have moved. If a read finds none, the process ends.
        """
        if path not in self._checked:
            roots = [each for each in self._layout.roots if is_below(path, [os.path.dirname(each)])]
            moved = [os.path.join(each, os.path.relpath(path, root)) for root in roots for each in sys.path]
            same = (
                each for each in (path, *moved) if mode_of(each) and (mark == PRESENT or hash_of_file(each) == mark)
            )
            self._checked[path] = next(same, "")
        if is_read and not self._checked[path]:
            self._give_up(
                f"it opens the data file {self._name_of(path) or path}, which has changed. A copy has only the files "
                "that the import reads; put the old file back"
            )
        # For `exists()`, any file will do.
        return self._checked[path] or __file__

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
