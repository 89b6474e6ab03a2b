"""
The source archives in the `kept-source` folder of a data directory. Each is one zip file, so a rename adds it
atomically.

A file's name consists of a serial number, which increases with each start, and a hash of its content. The file contains
the user's modules under their import paths, the data files under `txraft.data`, and `txraft.json`, which is a
`Manifest`.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import io
import json
import os
import re
import shutil
import zipfile
from collections.abc import Collection, Iterable, Sequence

import attrs
import msgspec

from txraft.core.levels import Feature
from txraft.errors import StorageError
from txraft.sessions.active_code import Activate, CodeId
from txraft.storage.files import Syncs, closing_handle, make_directory
from txraft.user_code.fingerprint import Recipe
from txraft.user_code.import_trace import DataFile, FileManifest
from txraft.user_code.libraries import directory_of
from txraft.user_code.modules import Module
from txraft.user_code.references import Reference
from txraft.util.atomic import replacing

FOLDER = "kept-source"
SCRATCH = "scratch-"
"""
The name prefix of temporary items: an archive that is being written, or a directory into which a child unpacks one.
"""

FORMAT = 1

Sources = dict[str, dict[str, str]]
"""
Identifies the code versions in an archive. `fingerprint` maps to the hashes of the dependencies in txraft 0.6's format,
`fingerprint + SALTED` to those in the current format, and `fingerprint + KEYS` to the hashes of a plugin's
configuration values.
"""
SALTED = " salted"
KEYS = " keys"

_MANIFEST = "txraft.json"
_NAME = re.compile(r"(\d{8,})-([0-9a-f]{16})\.zip")


class Manifest(msgspec.Struct, frozen=True):
    """
    The index of a source archive (a zip file of the user's code): its files, and how to build the state machine.

    :ivar codes: how to recompute each fingerprint: for the class, and each old class that it migrates from.
    :ivar machine: how to import the state machine. If a child process can't load it, this is None, `obstacle` says why,
        and the archive has no modules.
    :ivar options: the configuration options with which the plugin builds the state machine.
    :ivar decimals: the precision, rounding and traps of the server's `decimal` context, which a replay must use, too.
    :ivar files: the path in the zip file of each module.
    :ivar home: the name and the original path of the machine's module.
    :ivar absent: imported names for which no module existed, such as a missing optional library.
    :ivar dependencies: for each fingerprint, the hashes of the other modules and data files that the class needs. An
        archive by txraft 0.5 lacks this field and the following fields.
    :ivar paths: the original path of each module.
    :ivar data: the path in the zip file of each data file, by its original path.
    :ivar surroundings: which files existed in the user's project when the archive was made; None if unknown.
    :ivar setup: only for a plugin without digests. See `txraft.deploy.replay.control_run.Setup`.
    :ivar aliases: for the fingerprint of each `Code.alias`, its key in `codes`. `dependencies` has both fingerprints.
    :ivar variables: the variables of the environment that `options` name, as in `$LIMIT`. None: it wasn't set.
    """

    format: int
    codes: dict[str, Recipe]
    machine: Reference | None
    obstacle: str
    options: dict[str, str]
    decimals: tuple[int, str, list[str]]
    files: dict[str, str]
    home: tuple[str, str]
    absent: list[str]
    dependencies: Sources = msgspec.field(default_factory=dict, name="further")
    paths: dict[str, str] = {}
    data: dict[str, str] = {}
    surroundings: FileManifest | None = None
    setup: dict[str, dict[str, str]] = {}
    aliases: dict[str, str] = {}
    variables: dict[str, str | None] = {}

    @property
    def is_plugin(self) -> bool:
        """Whether `machine` names a plugin. For a typed class, it names the class that `codes` describes."""
        titles = [recipe.title for recipe in self.codes.values()]
        return self.machine is not None and (self.machine.is_called or self.machine.attribute not in titles)

    def key_of(self, fingerprint: str) -> str:
        """Return the key in `codes` for a code fingerprint from the log, which may be an alias of that key."""
        return self.aliases.get(fingerprint, fingerprint)

    def modules(self, contents: dict[str, bytes]) -> list[Module]:
        """
        Return the archived modules with their original paths, the state machine's module first.

        `contents` has the source of each module, by name.
        """
        root = os.path.realpath(directory_of(module_at(*self.home).spec))
        paths = {name: os.path.join(root, path) for name, path in self.files.items()} | self.paths
        return [module_at(name, paths[name], contents[name]) for name in dict.fromkeys([self.home[0], *self.files])]

    @property
    def sources(self) -> Sources:
        """The code versions in this archive. Maps each version's fingerprint to the hashes of its dependencies."""
        return {fingerprint: {} for fingerprint in self.codes} | self.dependencies


@attrs.frozen
class Archive:
    """
    One source archive on the disk: its zip file, its serial number, and the versions of the code that it contains.
    """

    path: str
    number: int
    digest: str
    sources: Sources

    def has(self, code: Activate) -> bool:
        """Return whether this archive contains the version of the user's code that the log entry `code` names."""
        if (old := self.sources.get(code.fingerprint)) is None:
            return False
        if (keys := self.sources.get(code.fingerprint + KEYS)) is None and code.keys is not None:
            # This archive was written by txraft 0.7, so its configuration values are unknown.
            return False
        salted = self.sources.get(code.fingerprint + SALTED, old)
        forms = [salted] if code.level >= Feature.SALTED_FILES else [old, salted]
        return any(code.has_source(CodeId(code.fingerprint, dependencies=each, keys=keys)) for each in forms)


def module_at(name: str, path: str, data: bytes = b"") -> Module:
    """Return a `Module` with this name, path and source. An `__init__` file makes it a package."""
    return Module(name, path, os.path.basename(path).startswith("__init__."), data)


def pack(manifest: Manifest, modules: Iterable[Module], files: Iterable[DataFile] = ()) -> bytes:
    """Build the zip file of a source archive, and return its bytes. The same source always gives the same bytes."""
    contents = {_MANIFEST: json.dumps(msgspec.to_builtins(manifest), indent=1).encode()}
    contents |= {manifest.files[each.name]: each.data for each in modules if each.name in manifest.files}
    contents |= {manifest.data[each.path]: each.data for each in files}
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name, data in sorted(contents.items()):
            archive.writestr(zipfile.ZipInfo(name), data)
    return buffer.getvalue()


def read(path: str) -> tuple[Manifest, dict[str, bytes]]:
    """
    Return the manifest of a source archive, and the bytes of each module by name and of each data file by path.

    :raises StorageError: the zip file is unreadable or damaged, or has an unknown format.
    """
    try:
        with zipfile.ZipFile(path) as archive:
            fields = json.loads(archive.read(_MANIFEST))
            if fields["format"] != FORMAT:
                raise ValueError(f"it has format {fields['format']}, and this txraft reads format {FORMAT}")
            manifest = msgspec.convert(fields, Manifest)
            paths = [*manifest.files.values(), *manifest.paths.values(), *manifest.data]
            if any(map(os.path.isabs, manifest.files.values())) or any(os.pardir in each.split("/") for each in paths):
                raise ValueError("it names a file outside of itself")
            return manifest, {name: archive.read(each) for name, each in (manifest.files | manifest.data).items()}
    except Exception as error:
        # zipfile has many kinds of errors for a damaged file.
        raise StorageError(f"{path} can't be read: {error}") from error


@functools.lru_cache(maxsize=1)
def source_lines(path: str) -> Collection[bytes]:
    """Return the stripped lines of an archive's modules; empty if it can't be read."""
    try:
        manifest, contents = read(path)
    except StorageError:
        return ()
    return {line.strip() for name in manifest.files for line in contents[name].splitlines()}


def superfluous(archives: Sequence[Archive], codes: Collection[Activate]) -> list[Archive]:
    """Return the archives that can be deleted: all but the oldest and the newest for each code version in `codes`."""
    needed = []
    for code in codes:
        having = [archive for archive in archives if archive.has(code)]
        needed += having[:1] + having[-1:]
    return [archive for archive in archives if archive not in needed]


class ArchiveFolder:
    """
    The directory with a server's source archives: zip files of the user's code, kept to replay old log entries.

    All methods block. Only the process that has locked the data directory may change the archives.
    """

    def __init__(self, data_dir: str, syncs: Syncs) -> None:
        self.path = os.path.join(os.path.abspath(data_dir), FOLDER)
        self._syncs = syncs
        self._files = syncs.files

    def load(self) -> tuple[list[Archive], list[str]]:
        """Return the readable source archives, newest first, and an error message for each unreadable one."""
        archives = []
        problems = []
        for name, number, digest in self._names():
            path = os.path.join(self.path, name)
            try:
                archives.append(Archive(path, number, digest, read(path)[0].sources))
            except StorageError as error:
                problems.append(str(error))
        return archives, problems

    def store(self, data: bytes, sources: Sources, archives: Sequence[Archive]) -> list[Archive]:
        """
        Write and sync `data` as the newest source archive. Return all archives, with the new one first.

        :param archives: the readable archives that the directory already has, newest first.
        :raises StorageError: the new archive couldn't be written or synced.
        """
        digest = hashlib.sha256(data).hexdigest()[:16]
        alike = [archive for archive in archives if archive.sources == sources]
        same = next((archive for archive in alike if archive.digest == digest), None)
        number = max((number for _, number, _ in self._names()), default=0)
        number += same is None or same.number != number
        made = Archive(os.path.join(self.path, f"{number:08}-{digest}.zip"), number, digest, sources)
        try:
            make_directory(self._files, self._syncs, self.path)
            if same:
                self._files.rename(same.path, made.path)
            else:
                self._write(made.path, data)
        except FileNotFoundError as error:
            raise StorageError(f"{error.filename} was deleted") from None
        # Sync even if the archive already existed, because the last start may have crashed before these syncs.
        self._syncs.directory_of(made.path)
        self._syncs.directory_of(self.path)
        # Delete older files with the same content hash. They must be corrupted, and the new file replaces them.
        self.delete(os.path.join(self.path, name) for name, at, each in self._names() if each == digest and at < number)
        # A program in a crash loop may add an archive at each start. Of those with the same code, only the oldest and
        # the newest are needed.
        between = [archive for archive in alike[:-1] if archive is not same]
        self.delete(archive.path for archive in between)
        return [made, *(archive for archive in archives if archive.digest != digest and archive not in between)]

    def _write(self, path: str, data: bytes) -> None:
        files, temporary = self._files, os.path.join(self.path, f"{SCRATCH}new")
        files.unlink(temporary)
        with (
            replacing(path, temporary, files.rename, files.unlink),
            closing_handle(files, files.create(temporary)) as handle,
        ):
            files.pwrite(handle, 0, data)
            self._syncs.file(handle)

    def delete(self, paths: Iterable[str]) -> None:
        """Delete files, ignoring errors. A leftover file only takes up space, and the next start finds it again."""
        for path in paths:
            with contextlib.suppress(StorageError):
                self._files.unlink(path)

    def erase_all_but(self, kept: Collection[Archive]) -> None:
        """
        Durably delete all source archives except those in `kept`, also unreadable ones.

        :raises StorageError: a file may remain.
        """
        paths = [os.path.join(self.path, name) for name, _, _ in self._names()]
        for path in {*paths} - {archive.path for archive in kept}:
            self._files.unlink(path)
        # Sync even if nothing was left to delete, since `delete` doesn't sync.
        if paths:
            self._syncs.directory_of(paths[0])

    def tidy(self) -> None:
        """Delete the temporary files and directories that a crash has left among the source archives."""
        for path in [os.path.join(self.path, name) for name in self._listing() if name.startswith(SCRATCH)]:
            shutil.rmtree(path, ignore_errors=True)
            self.delete([path])

    def _names(self) -> list[tuple[str, int, str]]:
        """Return the file name, the serial number and the hash of each source archive, newest first."""
        found = [(each[0], int(each[1]), each[2]) for each in map(_NAME.fullmatch, self._listing()) if each]
        return sorted(found, key=lambda each: -each[1])

    def _listing(self) -> list[str]:
        try:
            return self._files.list_directory(self.path)
        except (FileNotFoundError, StorageError):
            return []
