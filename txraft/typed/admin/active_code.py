"""
Reads the active code from a data directory's source archive, for `raftctl copy-code`.

Root may be reading a directory that belongs to a service user, so the archive is untrusted: this module never imports
the archived code, and never uses a path from the archive as a place to write.
"""

from __future__ import annotations

import glob
import os
import pathlib
import re
import sys
from collections.abc import Iterator

import attrs

from txraft.admin.cli.connection import DEV_DIR
from txraft.admin.cli.mistakes import checking_usage
from txraft.config.keys import Config
from txraft.config.reading import load_config
from txraft.config.sources import DEFAULT_FILE, FILE_VARIABLE, default_file
from txraft.core.log import EntryKind
from txraft.deploy.source_archive import archives
from txraft.errors import TxraftError
from txraft.sessions.active_code import Activate, CodeId
from txraft.sessions.table import comparisons_after
from txraft.storage.files import Syncs
from txraft.storage.peeking import peek
from txraft.storage.stopped import Paths, ReadOnlyFiles
from txraft.typed.replica.offline_checks import active_version
from txraft.user_code.dependencies import Dependencies, hash_of
from txraft.user_code.fingerprint import Code, archived_code
from txraft.user_code.import_trace import DataFile
from txraft.user_code.modules import with_imports, with_packages
from txraft.util.development import COPIES_DIR

BY_GIT = "check out the deployed commit with git, and omit --config; see docs/migrations.md#without-a-data-directory"


@attrs.frozen
class ActiveCode:
    """
    The active code of a data directory: the log entry that activated it, its class version, and its source archive.
    """

    config_file: str
    data_dir: str
    entry: Activate
    version: int
    archive_path: str
    manifest: archives.Manifest
    contents: dict[str, bytes]

    @property
    def follows_edits(self) -> bool:
        """Whether this server has been run by `raftctl dev --reload`, which deploys each edit of the source."""
        return os.path.isdir(pathlib.Path(self.config_file).resolve().parent.parent / COPIES_DIR)

    def matches(self, code: Code) -> bool:
        """Return whether `code` has the same source and dependencies as the active code."""
        code = code.as_named(self.entry.fingerprint)
        hashes = code.dependencies, code.dependencies_of_0_6
        return any(self.entry.has_source(CodeId(code.fingerprint, dependencies=each)) for each in hashes)

    def unpack(self) -> tuple[Code, Dependencies]:
        """
        Read the code and its dependencies from the source archive, without importing or executing anything.

        :raises ValueError: the archive is incomplete or has been modified.
        """
        manifest, fingerprint = self.manifest, self.entry.fingerprint
        recipe, unsalted = manifest.codes[manifest.key_of(fingerprint)], manifest.sources[fingerprint]
        names = manifest.sources.get(fingerprint + archives.SALTED, unsalted)
        files = [
            DataFile(max(fitting, key=len), path, self.contents[path])
            for path in manifest.data
            if (fitting := [name for name in names if path.endswith(f"/{name}")])
        ]
        try:
            modules = {each.name: each for each in manifest.modules(self.contents)}
            code = archived_code(recipe, modules.values()).as_named(fingerprint)
            # Filter by hash, because a data file of an earlier copy may have a path that ends with the same name.
            files = [it for it in files if unsalted.get(it.name) in (None, hash_of(it.name, it.data, code.is_alias))]
            own = {name: modules[name] for name in (*recipe.roots, *recipe.links.values()) if name}
            data = {each.relative_path: each.data for each in modules.values()} | {it.name: it.data for it in files}
            hashes = {name: hash_of(name, data[name], code.is_alias) for name in names}
            hashes_of_0_6 = {name: hashes[name] for name in unsalted}
        except LookupError as error:
            raise ValueError(f"{error} is missing from the source archive in {self.data_dir}; {BY_GIT}") from None
        used = own | {name: each for name, each in modules.items() if each.relative_path in names}
        # Empty modules aren't among the hashed files, but include those that the other modules need.
        reached = {name for each in used.values() for name in (*with_packages(each.name), *with_imports(each).imports)}
        empty = hash_of(".py", b"")
        used |= {name: each for name, each in modules.items() if name in reached and hash_of(".py", each.data) == empty}
        others = {name: each for name, each in used.items() if name not in own}
        dependencies = Dependencies(others, files, hashes, hashes_of_0_6)
        dependencies.record_in(code)
        # Validate the module names, because they become file paths.
        are_plain = all(re.fullmatch(r"[^./]+(\.[^./]+)*", name) for name in modules)
        if not (are_plain and self.matches(code) and all(each.data == data[each.name] for each in files)):
            raise ValueError(f"the source archive in {self.data_dir} has been changed; {BY_GIT}")
        return attrs.evolve(code, files=(*own.values(),)), dependencies


def find_active_code(reference: str, named: str) -> ActiveCode:
    """
    Return the active code of `reference` (`MODULE:CLASS`) on the server whose raft.conf is at the path `named`.

    :raises ValueError: that server has no readable active code for this class.
    """
    for found in active_codes(reference, named):
        return found
    raise ValueError(
        f"{named}: this server has no active code for {reference}. Specify a different raft.conf, or {BY_GIT}"
    )


def active_codes(reference: str, named: str | None = None) -> Iterator[ActiveCode]:
    """
    Yield the active code of `reference` (`MODULE:CLASS`) for each server that has it.

    `named` is the path of one server's raft.conf. Without it, try the default raft.conf and the `raftctl dev` servers.
    """
    of_dev = [] if named or os.environ.get(FILE_VARIABLE) else sorted(glob.glob(f"{DEV_DIR}/n*/{DEFAULT_FILE}"))
    for path in [named or default_file(), *of_dev]:
        try:
            with checking_usage():
                config = load_config(path, (), lambda wanted: None, environ={} if path in of_dev else os.environ)
                if code := _read(config, reference):
                    yield code
        except (TxraftError, OSError) as error:
            print(f"warning: can't read the active code: {error}", file=sys.stderr)


def _read(config: Config, reference: str) -> ActiveCode | None:
    data = peek(ReadOnlyFiles(), Paths(config.data_dir, config.log_file, config.core_map_file, config.snapshot_dir))
    if (entry := comparisons_after(data.sessions, data.entries(EntryKind.CHECK)).code) is None:
        return None
    folder = archives.ArchiveFolder(os.path.realpath(config.data_dir), Syncs(ReadOnlyFiles(), enabled=False))
    readable, problems = folder.load()
    for each in readable:
        if each.has(entry) and os.path.realpath(each.path) == each.path:
            manifest, contents = archives.read(each.path)
            # Only an archive's first code qualifies: the later ones are already copies made by `copy-code`.
            if [*manifest.codes][:1] != [key := manifest.key_of(entry.fingerprint)]:
                continue
            if reference not in (config.state_machine, f"{manifest.home[0]}:{manifest.codes[key].title}"):
                return None
            version = active_version(data.first_chunk, data.entries(EntryKind.COMMAND))
            return ActiveCode(config.file, config.data_dir, entry, version, each.path, manifest, contents)
    lack = f"{config.data_dir} has no source archive with the fingerprint {entry.fingerprint}"
    raise TxraftError("; ".join([lack, *problems]))
