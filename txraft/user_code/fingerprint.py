"""
Computes the fingerprint of a state machine's source, so that a server can detect that different code wrote its log.

The fingerprint covers the machine's module and the user's modules that it imports, including indirect imports and those
inside functions. It doesn't cover txraft, Python or installed libraries, except for the SQLite version of a machine
with a `Database`.

It is a hash of syntax trees, so it is the same on every Python version. It ignores anything that can't change a
command's effect: comments, docstrings, formatting, the names of the user's modules, and `if __name__ == "__main__"`. It
also ignores `@migration` methods and the imports that only they use.

Fingerprints are stored in the log. Changing this algorithm would make every user's next start look like a deployment.

On Python 3.15, txraft 0.7 and earlier also hashed a new field of each import, `is_lazy=0`. Logs and archives may
contain those hashes, so each `Code` also has them, as its *alias*. A server uses the alias for as long as the log does.
"""

from __future__ import annotations

import ast
import functools
import hashlib
import importlib.util
import re
import typing
from collections.abc import Iterable, Iterator, Sequence
from importlib.machinery import ModuleSpec
from typing import Any

import attrs

from txraft.user_code.libraries import builds_of, release_of, versions_of
from txraft.user_code.modules import (
    Module,
    find_module,
    imports_in,
    is_users,
    libraries_among,
    make_module,
    read_source,
    spec_of,
    with_packages,
)
from txraft.user_code.ownership import is_platform
from txraft.user_code.syntax import IMPORTS, bound_by, outline_of, prune, texts_of, tree_of

OVERWRITTEN = "?"
"""
The prefix of a data file's hash in `Code.dependencies` if the file changed between the import and the server's start.

The hash then covers the values that the import computed from the old content, so that this process isn't mistaken for
one with the new content. The source archive has only the new content, so a replay with it ends with a warning.
"""

_DIGITS = 12
_MIGRATED_FROM = re.compile(rb"(?m)^[ \t]+migrated_from\b[^=\n]*= *\d+")
_source_hashes: dict[bytes, list[str]] = {}
"""The cache of `hash_of_source`: maps source text to two hashes, the regular one and that for `Code.alias`."""
_archived: dict[tuple[str, str], tuple[Recipe, dict[str, Module]]] = {}
"""The archived code that `use_archive` has registered, keyed by the module name and the name of the class."""


@attrs.frozen
class Recipe:
    """
    What is needed, besides the source, to recompute a class's fingerprint and so verify a source archive.

    :ivar title: the name of the class.
    :ivar roots: the modules of the class, of its base classes and of its type arguments.
    :ivar links: maps each imported name to the user's module that it resolved to, or to "" for Python's or a library's.
    :ivar engines: the name and version of each library that the fingerprint also covers, such as SQLite.
    """

    title: str = ""
    roots: tuple[str, ...] = ()
    links: dict[str, str] = attrs.Factory(dict)
    engines: tuple[tuple[str, str], ...] = ()


@attrs.frozen
class Code:
    """
    Identifies a version of a state machine's code, by hashes of its source, its dependencies and its libraries.

    :ivar fingerprint: a hash of the class's module and the user's modules that it imports, as 12 hexadecimal digits.
    :ivar modules: a hash of each module, by name. Messages use them to say which module has changed.
    :ivar libraries: the version of each installed distribution that these modules import, by name. A new version counts
        as a change of the code, although the fingerprint stays the same.
    :ivar files: the modules that the fingerprint was computed from. The first one defines the class.
    :ivar dependencies: a hash of each other module or data file that importing the class uses, by its relative path.
    :ivar builds: Python's minor version, and a hash of the files of each of `libraries`, by name.
    :ivar release: the distribution that contains the class, such as "shop 1.4.0", or empty. It is only for display.
    :ivar changes_for_0_6: the unsalted hashes that txraft 0.6 uses instead of `dependencies`; "" for a file that 0.6
        doesn't find.
    :ivar salt: a second hash of what the fingerprint covers. It is never stored or sent, so it can only be computed
        from the source.
    :ivar alias: this code with the hashes that txraft 0.7 computes on Python 3.15; None if they are the same.
    :ivar is_alias: whether this is another code's `alias`.
    :ivar keys: a salted hash of each of a plugin's configuration values, by key. Only the result of `with_keys` has
        them, since two servers in one process share the cached `Code`.
    """

    fingerprint: str
    modules: dict[str, str] = attrs.field(eq=False)
    libraries: dict[str, str] = attrs.field(eq=False, factory=dict)
    files: tuple[Module, ...] = attrs.field(eq=False, default=(), repr=False)
    recipe: Recipe = attrs.field(eq=False, factory=Recipe, repr=False)
    dependencies: dict[str, str] = attrs.field(eq=False, factory=dict)
    builds: dict[str, str] = attrs.field(eq=False, factory=dict)
    release: str = attrs.field(eq=False, default="")
    changes_for_0_6: dict[str, str] = attrs.field(eq=False, factory=dict, repr=False)
    salt: bytes = attrs.field(eq=False, default=b"", repr=False)
    alias: Code | None = attrs.field(eq=False, default=None, repr=False)
    is_alias: bool = attrs.field(eq=False, default=False, repr=False)
    keys: dict[str, str] | None = attrs.field(eq=False, default=None, repr=False)

    @property
    def forms(self) -> tuple[Code, ...]:
        """This code, followed by its `alias` (the same code with txraft 0.7's hashes on Python 3.15) if it has one."""
        return (self,) if self.alias is None else (self, self.alias)

    def has_fingerprint(self, fingerprint: str) -> bool:
        """Return whether this code or its alias has this fingerprint."""
        return self.as_named(fingerprint).fingerprint == fingerprint

    def as_named(self, fingerprint: str) -> Code:
        """Return this code's `alias` if that has the given fingerprint, and otherwise this code itself."""
        return self.alias if self.alias is not None and self.alias.fingerprint == fingerprint else self

    @property
    def dependencies_of_0_6(self) -> dict[str, str]:
        """`dependencies` as txraft 0.6 computes them, for comparisons with its servers and log entries."""
        return {name: digest for name, digest in (self.dependencies | self.changes_for_0_6).items() if digest}


@functools.cache
def code_of(machine: Any) -> Code | None:
    """
    Return the source and its hash (the fingerprint) for a state machine class, such as `Bank` or `Queue[Job]`.

    This reads the class's files, so call it soon after the import, before a deployment can replace them.

    None: the class is txraft's own, or it has no file, as in an interactive session.
    """
    classes = [*_classes_in(machine)]
    specs = [spec for each in classes if (spec := spec_of(each)) is not None and not is_platform(spec)]
    if not specs:
        return None
    archived = _archived.get((specs[0].name, classes[0].__qualname__))
    project = _ArchivedProject(specs[0], *archived) if archived else _Project(specs[0])
    roots = [spec for spec in specs if (spec.name in archived[0].roots if archived else project.has(spec))]
    code = project.code(classes[0].__qualname__, roots)
    imported = [*libraries_among(project.running_imports, specs[0])]
    found: Any = {"libraries": versions_of(imported), "builds": builds_of(imported), "release": release_of(specs[0])}
    return attrs.evolve(code, **found, alias=code.alias and attrs.evolve(code.alias, **found))


def with_libraries(code: Code, libraries: Iterable[tuple[str, str]]) -> Code:
    """Return a copy of `code` whose fingerprint also covers these (name, version) pairs, such as SQLite's version."""
    recipe = attrs.evolve(code.recipe, engines=tuple(libraries))
    hashes = {name: _hash(version) for name, version in recipe.engines}
    fingerprint = _hash(f"{code.fingerprint} {sorted(hashes.items())}")
    alias = code.alias and with_libraries(code.alias, recipe.engines)
    return attrs.evolve(code, fingerprint=fingerprint, modules=code.modules | hashes, recipe=recipe, alias=alias)


def archived_code(recipe: Recipe, modules: Iterable[Module]) -> Code:
    """Recompute the hashes of archived modules, without running them. :raises KeyError: a module is missing."""
    by_name = {each.name: each for each in modules}
    roots = [by_name[name].spec for name in recipe.roots]
    code = _ArchivedProject(roots[0], recipe, by_name).code(recipe.title, roots)
    return with_libraries(code, recipe.engines) if recipe.engines else code


def is_among(code: Code, fingerprints: Sequence[str]) -> bool:
    """Return whether some code has one of these fingerprints, or would have without its `migrated_from` lines."""
    if any(map(code.has_fingerprint, fingerprints)):
        return True
    files = [attrs.evolve(each, data=_MIGRATED_FROM.sub(b"", each.data)) for each in code.files]
    return files != [*code.files] and any(map(archived_code(code.recipe, files).has_fingerprint, fingerprints))


def use_archive(recipes: Iterable[Recipe], modules: Iterable[Module]) -> None:
    """
    Make this process compute fingerprints (`code_of`) from these archived modules, and not from the installed files. A
    child process calls this before it replays the log with old code.
    """
    by_name = {each.name: each for each in modules}
    _archived.update({(each.roots[0], each.title): (each, by_name) for each in recipes})


def hash_of_source(source: bytes, for_alias: bool = False) -> str:
    """Return a hash of one module's source that ignores comments, docstrings, formatting and migrations."""
    if source not in _source_hashes:
        if tree := tree_of(source):
            prune(tree)
        _keep_hashes(source, tree)
    return _source_hashes[source][for_alias]


def _keep_hashes(source: bytes, pruned: ast.Module | None) -> None:
    _source_hashes[source] = [*map(_hash, texts_of(pruned) if pruned else (source, source))]


def read_module(spec: ModuleSpec, will_hash: bool = False) -> Module:
    """
    Read a module's current source from the disk, without importing it.

    :param will_hash: compute `hash_of_source` now, so that a later call needn't parse the source again.
    """
    source = read_source(spec)
    module = make_module(spec, source, tree := tree_of(source))
    if will_hash:
        _keep_hashes(source, tree)
    return module


def _classes_in(machine: Any) -> Iterator[type]:
    kind = typing.get_origin(machine) or machine
    if isinstance(kind, type):
        yield from kind.__mro__
    for argument in typing.get_args(machine):
        yield from _classes_in(argument)


class _Description(typing.NamedTuple):
    """
    What one module contributes to a fingerprint.

    :ivar texts: its serialized syntax tree, for the code and for the code's alias.
    :ivar imports: the positions in `_Project.found` of the user's modules that it imports.
    """

    name: str
    texts: tuple[bytes, bytes]
    imports: str


class _Project:
    """
    Computes a state machine's fingerprint: one hash over its module and all of the user's modules that it imports.

    :ivar found: the user's modules found so far, in the order of their first import.
    :ivar running_imports: the names that these modules import, unless only `@migration` methods or type checkers need
        them.
    """

    def __init__(self, root: ModuleSpec) -> None:
        self.found: list[ModuleSpec] = []
        self.running_imports: set[str] = set()
        self._root = root
        self._numbers: dict[str | None, int] = {}
        self._files: list[Module] = []
        self._links: dict[str, str] = {}

    def code(self, title: str, roots: Sequence[ModuleSpec]) -> Code:
        """
        Hash the source of the modules in `roots` and of the user modules they import, for the class named `title`.
        """
        names = tuple(self.found[number].name for number in dict.fromkeys(map(self.add, roots)))
        # `self.found` grows during this loop, as `describe` discovers imported modules.
        described = [self.describe(spec) for spec in self.found]
        recipe = Recipe(title, names, dict(sorted(self._links.items())))
        code, alias = (self._hashed(recipe, described, is_alias) for is_alias in (False, True))
        return code if alias == code else attrs.evolve(code, alias=alias)

    def _hashed(self, recipe: Recipe, described: list[_Description], is_alias: bool) -> Code:
        hashes, salt, words = {}, hashlib.sha512(), [recipe.title]
        for name, texts, imports in described:
            hashes[name] = _hash(texts[is_alias])
            salt.update(texts[is_alias])
            words.append(hashes[name] + imports)
        files = tuple(self._files)
        return Code(_hash(" ".join(words)), hashes, files=files, recipe=recipe, salt=salt.digest(), is_alias=is_alias)

    def find(self, name: str) -> ModuleSpec | None:
        """
        Return a module's spec, or None. Also record that the module exists, so that the fingerprint can later be
        recomputed from archived files with the same result.
        """
        if (spec := find_module(name)) is not None:
            self._links.setdefault(name, "")
        return spec

    def read(self, spec: ModuleSpec) -> bytes:
        """Return the content of a module's file."""
        return read_source(spec)

    def add(self, spec: ModuleSpec) -> int:
        """
        Add a module to the list of modules to hash, unless it is there already. Return its position in that list.

        The fingerprint uses this position instead of the module's name, so that renaming a module keeps the hash.
        """
        if spec.origin not in self._numbers:
            self._numbers[spec.origin] = len(self.found)
            self.found.append(spec)
        return self._numbers[spec.origin]

    def has(self, spec: ModuleSpec) -> bool:
        """Return whether a module is the user's, and not Python's or an installed library's."""
        return is_users(spec, self._root)

    def describe(self, spec: ModuleSpec) -> _Description:
        """
        Read a module, queue the user's modules that it imports, and return what it contributes to the fingerprint.
        """
        source = self.read(spec)
        tree = tree_of(source)
        self._files.append(make_module(spec, source, tree))
        if tree is None:
            return _Description(spec.name, (source, source), "")
        self.running_imports.update(imports_in(tree, spec, for_checkers=False))
        imports = [self._rename(node, spec) for node in outline_of(tree) if isinstance(node, IMPORTS)]
        return _Description(spec.name, texts_of(tree), str([number for numbers in imports for number in numbers]))

    def _rename(self, node: ast.Import | ast.ImportFrom, importer: ModuleSpec) -> list[int]:
        """
        Erase the names of the user's modules from an import node, so that renaming a module keeps the fingerprint.

        Return the positions of those modules in `self.found`, which the caller hashes instead of the names.
        """
        package, numbers = "", []
        if isinstance(node, ast.ImportFrom):
            try:
                package = importlib.util.resolve_name("." * node.level + (node.module or ""), importer.parent)
            except ImportError:
                return []
        for alias in node.names:
            if not package and (not alias.asname or hasattr(alias, "prefix_steps")):
                # `import a.b.c` also gives access to what `a` and `a.b` define.
                names = with_packages(alias.name)[getattr(alias, "prefix_steps", 0) : -1]
                parents = [(name, self.find(name)) for name in names]
                numbers += [self._link(name, each) for name, each in parents if each is not None and self.has(each)]
            name = f"{package}.{alias.name}" if package else alias.name
            module = self.find(name)
            spec = module or self.find(package)
            if spec is not None and self.has(spec):
                numbers.append(self._link(name if module else package, spec))
                alias.asname, alias.name = bound_by(alias), "" if module else alias.name
                if isinstance(node, ast.ImportFrom):
                    node.module, node.level = None, 0
        return numbers

    def _link(self, name: str, spec: ModuleSpec) -> int:
        number = self.add(spec)
        self._links[name] = self.found[number].name
        return number


class _ArchivedProject(_Project):
    """Recomputes the fingerprint of archived modules. It resolves imports as they were when the archive was made."""

    def __init__(self, root: ModuleSpec, recipe: Recipe, modules: dict[str, Module]) -> None:
        super().__init__(root)
        self._recipe, self._modules = recipe, modules

    def find(self, name: str) -> ModuleSpec | None:
        if (target := self._recipe.links.get(name)) is None:
            return None
        return self._modules[target].spec if target else ModuleSpec(name, None)

    def read(self, spec: ModuleSpec) -> bytes:
        return self._modules[spec.name].data

    def has(self, spec: ModuleSpec) -> bool:
        return spec.has_location


def _hash(data: str | bytes) -> str:
    return hashlib.sha256(data.encode() if isinstance(data, str) else data).hexdigest()[:_DIGITS]
