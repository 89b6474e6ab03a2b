"""
Identify and compare code: the code that a server runs, and the log entry that makes some code the *active code*.

Each release has recorded more details about the code. So a field of `Activate` may be None, in which case comparisons
ignore it. The methods here handle those cases, so that the rules in `txraft.deploy` don't have to.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct, field

from txraft.core.levels import CURRENT, Level

Hashes = dict[str, str]
"""A hash of each file, library or key, by name."""

UNCOUNTED = ""
"""
In `Activate`, this replaces the hash of something that differs between hosts, and so isn't treated as part of the code.
"""


class CodeId(Struct, frozen=True):
    """
    Identifies the code that a server runs, or that a source archive contains.

    :ivar fingerprint: a hash of the source.
    :ivar libraries: the version of each library that the code imports. None if they are unknown.
    :ivar dependencies: hashes of the other modules and files that importing the code loads or reads.
    :ivar builds: Python's minor version, and a hash of each library's files.
    :ivar next_dependencies: the value that replaces `dependencies` once the log records level 7; None if it is the
        same.
    :ivar keys: a salted hash of each of the plugin's keys in raft.conf that may count as part of the code. None for a
        typed machine, and if the keys are unknown.
    """

    fingerprint: str
    libraries: dict[str, str] | None = None
    dependencies: Hashes = {}
    builds: Hashes = {}
    next_dependencies: Hashes | None = None
    keys: Hashes | None = None


class Activate(Struct, frozen=True, omit_defaults=True, tag="activate"):
    """
    A log entry that makes this code the active code. `CodeId` documents the fields that both classes have.

    Snapshots re-encode the entry. That yields the same bytes, because no release has written a field with its default
    value.

    :ivar modules: a hash of each module that the fingerprint covers, so that messages can name a changed one.
    :ivar first_index: this code applies the entries from this index on, even those that precede this entry.
    :ivar versions: the versions of this code's class and its parts, by path. If they aren't active, the next entry
        activates them. None in entries of release 0.4.
    :ivar libraries: set once all members have had the same library versions.
    :ivar dependencies: set, like `builds`, once all members have reported theirs. A value may be `UNCOUNTED`.
    :ivar keeps_writes: whether values written to new attributes since `first_index` are kept when `versions` become
        active. See `txraft.typed.versions.additions`.
    :ivar stated_level: see `level`. Set from release 0.7 on, and only together with `dependencies`.
    :ivar lacks_digests: whether this code can't hash its state, so that a replay can't be verified. Requires
        `stated_level`.
    :ivar keys: compared like `dependencies`. Set for a plugin once all members have reported theirs.
    :ivar has_keys_of_one_host: whether `keys` come from a single-server cluster, where it is unknown which of them are
        host-specific.
    """

    fingerprint: str
    modules: Hashes
    first_index: int
    versions: dict[str, int] | None = None
    libraries: dict[str, str] | None = None
    dependencies: Hashes | None = field(default=None, name="further")
    builds: Hashes | None = None
    keeps_writes: bool = False
    stated_level: int | None = field(default=None, name="level")
    lacks_digests: bool = False
    keys: Hashes | None = None
    has_keys_of_one_host: bool = field(default=False, name="one_host")

    @classmethod
    def naming(cls, code: CodeId) -> Activate:
        """
        Return an `Activate` that tells a child process to run the source archive of `code`. It isn't meant for the log.
        """
        return cls(code.fingerprint, {}, 0, dependencies=code.dependencies, keys=code.keys)

    @property
    def level(self) -> Level:
        """The txraft release that all members supported when this entry was written, judging by its fields."""
        if self.stated_level is not None:
            return Level(min(self.stated_level, CURRENT))
        return Level.V0_4 if self.versions is None else Level.V0_5 if self.dependencies is None else Level.V0_6

    @property
    def is_of_0_6(self) -> bool:
        """Whether `dependencies` has the hashes of release 0.6, which are unsalted and cover fewer files."""
        return self.dependencies is not None and self.stated_level is None

    @property
    def counts_libraries(self) -> bool:
        """Whether a different version of a library counts as a code change."""
        return self.libraries is not None

    @property
    def counts_files(self) -> bool:
        """Whether a changed dependency, Python version or library build counts as a code change."""
        return self.dependencies is not None

    @property
    def uncounted(self) -> list[str]:
        """The names of the dependencies and builds that differ between hosts, and so are excluded from comparisons."""
        return uncounted(self.dependencies) + uncounted(self.builds)

    @property
    def uncounted_keys(self) -> list[str]:
        """The names of the configuration keys that differ between hosts, and so are excluded from comparisons."""
        return uncounted(self.keys)

    def covers(self, index: int) -> bool:
        """
        Return whether this code is responsible for applying the log entry at `index`.

        An activation can be retroactive: the one at entry 60 may name the code for all entries from 50 on.
        """
        return index >= self.first_index

    def has_dependencies(self, code: CodeId | Activate) -> bool:
        """
        Return whether `code` matches this entry's dependencies and configuration keys, ignoring host-specific ones
        (`UNCOUNTED`).
        """
        return not (differing_names(self.dependencies, code.dependencies or {}) or self.differing_keys(code))

    def differing_keys(self, code: CodeId | Activate) -> list[str]:
        """
        Return the configuration keys that `code` is known to have changed, added or removed, ignoring host-specific
        ones (`UNCOUNTED`).
        """
        return [] if code.keys is None else differing_names(self.keys, code.keys)

    def has_source(self, code: CodeId | Activate) -> bool:
        """Return whether `code` has this entry's fingerprint and dependencies."""
        return self.fingerprint == code.fingerprint and self.has_dependencies(code)

    def has_library_versions(self, code: CodeId) -> bool:
        """Return whether `code` has the same library versions as this entry, or this entry doesn't record any."""
        return self.libraries is None or self.libraries == code.libraries

    def has_libraries(self, code: CodeId) -> bool:
        """Return whether `code` matches this entry's library versions, library file hashes and Python version."""
        return self.has_library_versions(code) and not differing_names(self.builds, code.builds)

    def names(self, code: CodeId) -> bool:
        """Return whether this entry makes `code` the active code."""
        return self.has_source(code) and self.has_libraries(code)

    def counted(self, code: CodeId) -> CodeId:
        """
        Reduce `code` to the details that this entry compares. Two servers run the same code if their reduced ids are
        equal.
        """
        libraries = code.libraries if self.counts_libraries else None
        dependencies, builds = _changes(self.dependencies, code.dependencies), _changes(self.builds, code.builds)
        keys = {} if code.keys is None else _changes(self.keys, code.keys)
        return CodeId(code.fingerprint, libraries, dependencies, builds, keys=keys)


def differing_names(recorded: Mapping[str, str] | None, found: Mapping[str, str]) -> list[str]:
    """
    Return the names whose hashes were changed, added or removed since `recorded`, except those marked `UNCOUNTED`.
    """
    if recorded is None or recorded == found:
        return []
    return sorted(name for name in {*recorded, *found} if recorded.get(name) not in (UNCOUNTED, found.get(name)))


def uncounted(recorded: Hashes | None) -> list[str]:
    """Return the files that the log marks as host-specific. Editing them doesn't count as a change of the code."""
    return [name for name, value in (recorded or {}).items() if value == UNCOUNTED]


def _changes(recorded: Hashes | None, found: Hashes) -> Hashes:
    return {name: found.get(name, "missing") for name in differing_names(recorded, found)}
