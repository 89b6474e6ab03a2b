"""
Which code is which: the code that a server runs, and the log entry that makes some code the *active code*.

Each release has recorded more of the code. So a part of an `Activate` may be None, and then doesn't count in a
comparison. The methods here know that, and the rules in `txraft.deploy` only ask them.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct, field

from txraft.core.levels import CURRENT, Level

Hashes = dict[str, str]
"""A hash of each file, library or key, by name."""

UNCOUNTED = ""
"""In `Activate`, this replaces the hash of something that differs from host to host, and so isn't part of the code."""


class CodeId(Struct, frozen=True):
    """
    Identifies the code that a server runs, or that a source archive has.

    :ivar fingerprint: a hash of the source.
    :ivar libraries: the version of each library that the code imports. None from a server of txraft 0.4.
    :ivar dependencies: the other modules and files that importing the code loads or reads.
    :ivar builds: Python's minor version, and a hash of each library's files.
    :ivar next_dependencies: what replaces `dependencies` once the log records level 7; None if that changes nothing.
    :ivar keys: a salted hash of each of the plugin's keys in raft.conf that may count. None if they are unknown, as
        from a server of txraft 0.7, and for a typed machine.
    """

    fingerprint: str
    libraries: dict[str, str] | None = None
    dependencies: Hashes = {}
    builds: Hashes = {}
    next_dependencies: Hashes | None = None
    keys: Hashes | None = None


class Activate(Struct, frozen=True, omit_defaults=True, tag="activate"):
    """
    An entry after which commands mean what this code does. `CodeId` explains the fields that it shares with this class.

    Snapshots encode the entry again. It keeps its bytes, since no release has written a field with its default.

    :ivar modules: a hash of each module that the fingerprint covers, so that messages can name a changed one.
    :ivar first_index: the entries from here on are this code's, even if they come before this entry.
    :ivar versions: those of this code's class, by path. If they aren't active, the next entry activates them. It is
        set once all members run release 0.5.
    :ivar libraries: it is set once all members have had the same versions.
    :ivar dependencies: it is set once all members run release 0.6, like `builds`. A value may be `UNCOUNTED`.
    :ivar keeps_writes: what the entries since `first_index` have written to new attributes stays there when `versions`
        become active. See `txraft.typed.versions.additions`.
    :ivar stated_level: see `level`. It is set from release 0.7 on, and only with `dependencies`.
    :ivar lacks_digests: this code can't hash its state, so nothing can verify a replay. It needs `stated_level`.
    :ivar keys: they count like `dependencies`. It is set for a plugin once all members run release 0.8.
    :ivar has_keys_of_one_host: `keys` are those of a cluster of one, so it is unknown which of them belong to the host.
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
        """Return an entry that isn't meant for the log. It tells a child process to run the archive of this code."""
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
        """Whether another version of a library is a change of the code."""
        return self.libraries is not None

    @property
    def counts_files(self) -> bool:
        """Whether another dependency, another Python or another build of a library is a change of the code."""
        return self.dependencies is not None

    @property
    def uncounted(self) -> list[str]:
        """The dependencies and builds that differ from host to host, and so don't count."""
        return uncounted(self.dependencies) + uncounted(self.builds)

    @property
    def uncounted_keys(self) -> list[str]:
        """The keys that differ from host to host, and so don't count."""
        return uncounted(self.keys)

    def covers(self, index: int) -> bool:
        """
        Return whether this code is responsible for applying the log entry at `index`.

        An activation can be retroactive: the one at entry 60 may name the code for all entries from 50 on.
        """
        return index >= self.first_index

    def has_dependencies(self, code: CodeId | Activate) -> bool:
        """Return whether `code` has the dependencies and the keys that count for this entry."""
        return not (differing_names(self.dependencies, code.dependencies or {}) or self.differing_keys(code))

    def differing_keys(self, code: CodeId | Activate) -> list[str]:
        """Return the keys that count, and that `code` is known to have changed, added or removed."""
        return [] if code.keys is None else differing_names(self.keys, code.keys)

    def has_source(self, code: CodeId | Activate) -> bool:
        """Return whether `code` has this entry's fingerprint and dependencies."""
        return self.fingerprint == code.fingerprint and self.has_dependencies(code)

    def has_library_versions(self, code: CodeId) -> bool:
        """Return whether `code` has this entry's versions of the libraries, or these don't count."""
        return self.libraries is None or self.libraries == code.libraries

    def has_libraries(self, code: CodeId) -> bool:
        """Return whether `code` has this entry's libraries, down to their files, and its Python."""
        return self.has_library_versions(code) and not differing_names(self.builds, code.builds)

    def names(self, code: CodeId) -> bool:
        """Return whether this entry makes `code` the active code."""
        return self.has_source(code) and self.has_libraries(code)

    def counted(self, code: CodeId) -> CodeId:
        """Reduce `code` to what counts for this entry. Two servers have the same code if their results are equal."""
        libraries = code.libraries if self.counts_libraries else None
        dependencies, builds = _changes(self.dependencies, code.dependencies), _changes(self.builds, code.builds)
        keys = {} if code.keys is None else _changes(self.keys, code.keys)
        return CodeId(code.fingerprint, libraries, dependencies, builds, keys=keys)


def differing_names(recorded: Mapping[str, str] | None, found: Mapping[str, str]) -> list[str]:
    """Return the files or builds that count, and that were changed, added or removed since they were recorded."""
    if recorded is None or recorded == found:
        return []
    return sorted(name for name in {*recorded, *found} if recorded.get(name) not in (UNCOUNTED, found.get(name)))


def uncounted(recorded: Hashes | None) -> list[str]:
    """Return the files that the log marks as host-specific. Editing them doesn't count as a change of the code."""
    return [name for name, value in (recorded or {}).items() if value == UNCOUNTED]


def _changes(recorded: Hashes | None, found: Hashes) -> Hashes:
    return {name: found.get(name, "missing") for name in differing_names(recorded, found)}
