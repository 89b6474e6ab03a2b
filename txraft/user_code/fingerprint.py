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
import contextlib
import functools
import gc
import hashlib
import importlib.util
import itertools
import os
import sys
import threading
import typing
from collections.abc import Iterable, Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any

import attrs

from txraft.user_code.libraries import builds_of, directory_of, locate, owner_of, release_of, versions_of
from txraft.user_code.ownership import PYTHON_DIRECTORY, is_platform
from txraft.util.patches import without_warnings

SUBMODULE = "_txraft_submodule"
"""
The placeholder name with which `raftctl copy-code` rewrites `import a.b` in an old class that it copies into a package
such as `v1`: `import v1.a.b as _txraft_submodule, v1.a as a`.

No ordinary import statement has that effect. Both forms have the same fingerprint.
"""
OPTIONAL = "_txraft_optional_migrations"
"""
Marks the block in which a copied class imports what only its migrations need. The fingerprint ignores that block.

The block begins with `if _txraft_optional_migrations := {"Bank.from_version_1": 1}:`. The numbers are the versions that
the methods migrate from, so that data of those versions can be refused after the old class has been deleted.
"""
OVERWRITTEN = "?"
"""
The prefix of a data file's hash in `Code.dependencies` if the file changed between the import and the server's start.

The hash then covers the values that the import computed from the old content, so that this process isn't mistaken for
one with the new content. The source archive has only the new content, so a replay with it ends with a warning.
"""

_DIGITS = 12
_NOT_BEHAVIOUR = {"ctx", "kind", "type_comment", "type_ignores", "str"}
"""The syntax tree fields that the fingerprint ignores, since they only repeat the context or record the spelling."""
_MAY_BE_FALSE = {"is_async", "level", "name", "simple", "value"}
"""
The syntax tree fields of Python 3.11 that are hashed even if they are 0, False or "".

Any other field is hashed only if it is set. So if a later Python adds a field and leaves it unset for existing syntax,
fingerprints don't change.
"""
_EAGER = "\0"
"""
In a serialized syntax tree, the placeholder for `is_lazy 0`, which only an alias includes. No serialized constant
contains this character.
"""
_WITH_DOCSTRING = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
_IMPORTS = (ast.Import, ast.ImportFrom)
_SIMPLE = {ast.AnnAssign, ast.Assign, ast.AugAssign, ast.Expr, ast.Pass, ast.Raise, ast.Return}
"""Common statement types that aren't imports and contain no statements, so that a search for imports can skip them."""
_BLOCKS = ("body", "handlers", "orelse", "finalbody", "cases")
"""
The fields of a statement that contain nested statements. They are in source order, and fingerprints depend on that.
"""

_parsing = threading.Lock()
_source_hashes: dict[bytes, list[str]] = {}
"""The cache of `hash_of_source`: maps source text to two hashes, the regular one and that for `Code.alias`."""
_archived: dict[tuple[str, str], tuple[Recipe, dict[str, Module]]] = {}
"""The archived code that `use_archive` has registered, keyed by the module name and the name of the class."""


@attrs.frozen
class Module:
    """
    One of the user's Python modules, with the content that its file had when txraft read it.

    :ivar imports: all names that the module may import, even inside `@migration` methods. For `from a.b import c`,
        these are a, a.b and a.b.c.
    :ivar running_imports: the full names that the module imports, including inside functions, but excluding those that
        only `@migration` methods or type checkers need.
    """

    name: str
    path: str
    is_package: bool
    data: bytes = attrs.field(repr=False)
    imports: frozenset[str] = frozenset()
    running_imports: frozenset[str] = frozenset()

    @property
    def relative_path(self) -> str:
        """The file's path relative to its directory on `sys.path`, such as "shop/bank.py"."""
        _, dot, suffix = os.path.basename(self.path).partition(".")
        return f"{self.name.replace('.', '/')}{'/__init__' if self.is_package else ''}{dot}{suffix}"

    @property
    def spec(self) -> ModuleSpec:
        """A `ModuleSpec` with this module's name and location. It has no loader, so it can't be used to import."""
        spec = ModuleSpec(self.name, None, origin=self.path)
        spec.has_location = True
        spec.submodule_search_locations = [os.path.dirname(self.path)] if self.is_package else None
        return spec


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


def parse(source: str | bytes) -> ast.Module:
    """
    A thread-safe `ast.parse`: it holds a lock, and pauses the garbage collector.

    Python 3.11 shares one depth counter for syntax trees between all threads. If a finalizer runs during a parse,
    another thread can change that counter, which causes a `SystemError`. See python/cpython#106905.
    """
    with _parsing:
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            return ast.parse(source)
        finally:
            if was_enabled:
                gc.enable()


@functools.cache
def code_of(machine: Any) -> Code | None:
    """
    Return the source and its hash (the fingerprint) for a state machine class, such as `Bank` or `Queue[Job]`.

    This reads the class's files, so call it soon after the import, before a deployment can replace them.

    None: the class is txraft's own, or it has no file, as in an interactive session.
    """
    classes = [*_classes_in(machine)]
    specs = [spec for each in classes if (spec := _spec_of(each)) is not None and not is_platform(spec)]
    if not specs:
        return None
    archived = _archived.get((specs[0].name, classes[0].__qualname__))
    project = _ArchivedProject(specs[0], *archived) if archived else _Project(specs[0])
    roots = [spec for spec in specs if (spec.name in archived[0].roots if archived else project.has(spec))]
    code = project.code(classes[0].__qualname__, roots)
    imported = [*_libraries_among(project.running_imports, specs[0])]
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
    _source_hashes[source] = [*map(_hash, _texts_of(pruned) if pruned else (source, source))]


@functools.cache
def imports_outside_functions(module: Module) -> frozenset[str]:
    """Return those of a module's `running_imports` that aren't inside a function, and so run when it is imported."""
    if (tree := tree_of(module.data)) is None:
        return frozenset()
    prune(tree)
    for node in _outline_of(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            node.body = []
    stated = _imports_in(tree, module.spec, for_checkers=False)
    return frozenset([*stated, *_named_imports(tree, module.spec, module.data)])


def with_imports(module: Module) -> Module:
    """Parse a module's source, and return a copy of the module whose `imports` has the names that it may import."""
    return _module(module.spec, module.data, tree_of(module.data))


def read_module(spec: ModuleSpec, will_hash: bool = False) -> Module:
    """
    Read a module's current source from the disk, without importing it.

    :param will_hash: compute `hash_of_source` now, so that a later call needn't parse the source again.
    """
    source = _read(spec)
    module = _module(spec, source, tree := tree_of(source))
    if will_hash:
        _keep_hashes(source, tree)
    return module


def is_users(spec: ModuleSpec, root: ModuleSpec) -> bool:
    """
    Return whether a module is the user's code, and not a part of Python or a library.

    This decides which modules the state machine's fingerprint covers. `root` is the module that defines the machine.
    """
    top, own = spec.name.partition(".")[0], root.name.partition(".")[0]
    if not spec.has_location or is_platform(spec):
        return False
    directory = directory_of(spec)
    if top == own or not has_libraries(directory):
        return True
    if directory != directory_of(root):
        return False
    # The user's program is installed in the same directory as the libraries, so compare their distributions.
    owners = _distributions()
    return top not in owners or bool({*owners[top]} & {*owners.get(own, ())})


def is_own(spec: ModuleSpec, root: ModuleSpec) -> bool:
    """
    Return whether a module is the user's code, and so may be archived with the state machine defined in `root`.

    This is more lenient than `is_users`, which selects the modules for the fingerprint: a module in `site-packages`
    also counts if no installed distribution lists it.
    """
    if not spec.has_location or is_platform(spec):
        return False
    directory = directory_of(spec)
    # Some standard modules are missing from `sys.stdlib_module_names`, and Debian ships libraries without metadata.
    if directory == PYTHON_DIRECTORY or directory.endswith("/lib-dynload"):
        return False
    return is_users(spec, root) or not (directory.endswith("/dist-packages") or owner_of(spec))


def with_packages(name: str) -> list[str]:
    """Return a module's name with those of its parent packages: "a", "a.b" and "a.b.c" for "a.b.c"."""
    return [name[:at] for at, letter in enumerate(f"{name}.") if letter == "."]


def _libraries_among(names: Iterable[str], root: ModuleSpec) -> Iterator[ModuleSpec]:
    """Resolve these imported names, and yield the specs of the modules that belong to third-party libraries."""
    found = {}
    for name in names:
        if (top := name.partition(".")[0]) != "txraft" and top not in sys.stdlib_module_names:
            # Use the innermost module that exists, since several distributions may share a parent package.
            spec = next(filter(None, map(locate, reversed(with_packages(name)))), None)
            if spec is not None and spec.has_location:
                found[spec.name] = spec
    return (spec for spec in found.values() if not is_users(spec, root))


def _classes_in(machine: Any) -> Iterator[type]:
    kind = typing.get_origin(machine) or machine
    if isinstance(kind, type):
        yield from kind.__mro__
    for argument in typing.get_args(machine):
        yield from _classes_in(argument)


def _spec_of(kind: type) -> ModuleSpec | None:
    """
    Return the name and file of the module that defines a class, or None if that module has no file.

    This also works for `__main__`, and for a module that isn't in `sys.modules`.
    """
    spaces = [each.__globals__ for each in vars(kind).values() if hasattr(each, "__globals__")]
    spaces.append(getattr(sys.modules.get(kind.__module__), "__dict__", {}))
    space: dict[str, Any] = next((each for each in spaces if each.get("__name__") == kind.__module__), {})
    if getattr(space.get("__spec__"), "has_location", False):
        return typing.cast(ModuleSpec, space["__spec__"])
    path = space.get("__file__")
    return importlib.util.spec_from_file_location(kind.__module__, path) if path and os.path.isfile(path) else None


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
        if (spec := _find(name)) is not None:
            self._links.setdefault(name, "")
        return spec

    def read(self, spec: ModuleSpec) -> bytes:
        """Return the content of a module's file."""
        return _read(spec)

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
        self._files.append(_module(spec, source, tree))
        if tree is None:
            return _Description(spec.name, (source, source), "")
        self.running_imports.update(_imports_in(tree, spec, for_checkers=False))
        imports = [self._rename(node, spec) for node in _outline_of(tree) if isinstance(node, _IMPORTS)]
        return _Description(spec.name, _texts_of(tree), str([number for numbers in imports for number in numbers]))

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


def tree_of(source: bytes) -> ast.Module | None:
    """Parse a module. Return None if it isn't valid source, such as a C extension or a file for a newer Python."""
    try:
        with without_warnings():
            return parse(source)
    except (SyntaxError, ValueError):
        return None


def _module(spec: ModuleSpec, source: bytes, tree: ast.Module | None) -> Module:
    """
    Build a `Module`, including its imports. This prunes `tree` in place, so that the caller can reuse it for hashing.
    """
    module = Module(spec.name, os.path.abspath(spec.origin or ""), spec.submodule_search_locations is not None, source)
    if tree is None:
        return module
    named = [*_named_imports(tree, spec, source)]
    names = {*_imports_in(tree, spec, for_checkers=True), *named}
    imports = frozenset(each for name in names for each in with_packages(name))
    prune(tree)
    running = [*_imports_in(tree, spec, for_checkers=False), *(_named_imports(tree, spec, source) if named else ())]
    return attrs.evolve(module, imports=imports, running_imports=frozenset(running))


def _outline_of(tree: ast.Module) -> list[Any]:
    """Return a tree's imports and compound statements, in the order of `ast.walk`, without visiting all other nodes."""
    nodes: list[Any] = [tree]
    for node in nodes:
        nodes += _nested_in(node)
    return nodes


def _nested_in(node: ast.AST) -> list[ast.AST]:
    """Return the statements and clauses, such as `except`, directly inside a node, except for the `_SIMPLE` types."""
    return [each for field in _BLOCKS for each in getattr(node, field, ()) if type(each) not in _SIMPLE]


def _imports_in(tree: ast.Module, importer: ModuleSpec, for_checkers: bool) -> Iterator[str]:
    """
    Yield the dotted names that a module imports, even in functions. `from a import b` always yields "a.b".

    :param for_checkers: whether to include the imports under `if TYPE_CHECKING`.
    """
    stack: list[Any] = [node for node in tree.body if not _is_main(node)]
    while stack:
        node = stack.pop()
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            with contextlib.suppress(ImportError):
                package = importlib.util.resolve_name("." * node.level + (node.module or ""), importer.parent)
                yield from (f"{package}.{alias.name}" for alias in node.names)
        elif not for_checkers and _is_for_checkers(node):
            stack += node.orelse
        else:
            stack += _nested_in(node)


def _named_imports(tree: ast.Module, importer: ModuleSpec, source: bytes) -> Iterator[str]:
    """Yield the module names in calls such as `import_module("shop.rules")`. The fingerprint doesn't follow these."""
    functions = [each for each in ("import_module", "__import__", "find_spec") if each.encode() in source]
    for node in (node for top in tree.body if functions and not _is_main(top) for node in ast.walk(top)):
        if isinstance(node, ast.Call) and getattr(node.func, "id", getattr(node.func, "attr", "")) in functions:
            name, package, *_ = *(each.value if isinstance(each, ast.Constant) else "" for each in node.args), "", ""
            if name and isinstance(name, str):
                with contextlib.suppress(ImportError):
                    yield importlib.util.resolve_name(name, str(package or importer.parent))


def _is_for_checkers(node: ast.AST) -> bool:
    return isinstance(node, ast.If) and getattr(node.test, "id", getattr(node.test, "attr", "")) == "TYPE_CHECKING"


def _find(name: str) -> ModuleSpec | None:
    """
    Return the spec of a module, or None if it doesn't exist. This imports neither the module nor its parent packages.
    """
    package, _, _ = name.rpartition(".")
    try:
        if not package:
            return importlib.util.find_spec(name) if name and name != "__main__" else None
        places = getattr(_find(package), "submodule_search_locations", None)
        return PathFinder.find_spec(name, [*places]) if places else None
    except (ImportError, ValueError, KeyError, AttributeError):
        return None


def _read(spec: ModuleSpec) -> bytes:
    try:
        with open(spec.origin or "", "rb") as file:
            return file.read()
    except NotADirectoryError:
        # The module is in a zip file.
        return bytes(typing.cast(Any, spec.loader).get_data(spec.origin))
    except OSError:
        return b""


@functools.cache
def has_libraries(directory: str) -> bool:
    """Return whether a directory holds installed libraries, as `site-packages` or a `pip --target` directory does."""
    if os.path.basename(directory) in ("site-packages", "dist-packages"):
        return True
    return os.path.isdir(directory) and any(name.endswith(".dist-info") for name in os.listdir(directory))


@functools.cache
def _distributions() -> typing.Mapping[str, list[str]]:
    # Imported lazily, since `importlib.metadata` is slow to import and to call.
    from importlib.metadata import distributions, packages_distributions

    with contextlib.suppress(FileNotFoundError), without_warnings():
        return packages_distributions()
    # An interrupted pip can leave a directory without METADATA. From Python 3.15 on, that makes
    # `packages_distributions` fail, so build the mapping here.
    owners: dict[str, list[str]] = {}
    for each in distributions():
        name = ""
        with contextlib.suppress(FileNotFoundError):
            name = each.name
        listed = {file.parts[0].partition(".")[0] for file in each.files or ()}
        for top in (each.read_text("top_level.txt") or "").split() or listed:
            owners.setdefault(top, []).append(name)
    return owners


def prune(tree: ast.Module) -> list[ast.stmt]:
    """
    Strip a syntax tree of the parts that must not affect the fingerprint, such as docstrings and `@migration` methods.
    Return the removed `@migration` methods.
    """
    tree.body = [node for node in tree.body if not (_is_main(node) or is_optional_block(node))]
    migrations = []
    for node in _outline_of(tree):
        if isinstance(node, ast.Import):
            _join_submodules(node)
        if isinstance(node, _WITH_DOCSTRING):
            migrations += [each for each in node.body if _is_migration(each)]
            node.body = [each for each in node.body if not _is_migration(each) and not _is_text(each)]
    imports = [node for node in tree.body if isinstance(node, _IMPORTS)]
    unused = {"migration", *names_in(migrations)} & {bound_by(alias) for node in imports for alias in node.names}
    if unused:
        # This visits every node, so it is done only if there are candidates for removal. Most modules have none.
        unused -= names_in([tree])
    for node in imports:
        node.names = [alias for alias in node.names if bound_by(alias) not in unused]
    tree.body = [node for node in tree.body if getattr(node, "names", True)]
    return migrations


def _join_submodules(node: ast.Import) -> None:
    """
    Normalize an import in old code that `raftctl copy-code` has copied, so that the copy hashes like its original.

    That tool rewrites `import a.b` as `import v1.a.b as _txraft_submodule, v1.a as a`. This merges the two names.
    """
    for alias, top in itertools.pairwise([*node.names]):
        if alias.asname == SUBMODULE and alias.name.startswith(f"{top.name}."):
            vars(alias).update(asname=top.asname, prefix_steps=top.name.count("."))
            node.names.remove(top)


def _is_main(node: ast.stmt) -> bool:
    if not isinstance(node, ast.If) or node.orelse or not isinstance(node.test, ast.Compare):
        return False
    return ast.unparse(node.test) == "__name__ == '__main__'"


def is_optional_block(node: ast.stmt) -> bool:
    """
    Return whether a statement is the `if _txraft_optional_migrations := ...` block, which fingerprints ignore.

    When `raftctl copy-code` copies old code, it puts the imports that only migrations need into that block.
    """
    return isinstance(node, ast.If) and isinstance(node.test, ast.NamedExpr) and node.test.target.id == OPTIONAL


def _is_migration(node: ast.stmt) -> bool:
    decorators = [getattr(each, "func", each) for each in getattr(node, "decorator_list", ())]
    return any(ast.unparse(each) in ("migration", "txraft.migration") for each in decorators)


def _is_text(node: ast.stmt) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)


def names_in(trees: typing.Sequence[ast.AST]) -> set[str]:
    """Return the names of the variables that these syntax trees use, also in quoted annotations."""
    nodes = [node for tree in trees for node in ast.walk(tree)]
    # An annotation may be in quotes.
    quoted = [getattr(getattr(node, "annotation", None), "value", None) for node in nodes]
    names = {text.partition(".")[0] for text in quoted if isinstance(text, str)}
    return names | {node.id for node in nodes if isinstance(node, ast.Name)}


def bound_by(alias: ast.alias) -> str:
    """Return the variable that an import defines: `a` for `import a.b`, and `c` for `import a.b as c`."""
    return alias.asname or alias.name.partition(".")[0]


def _texts_of(tree: ast.AST) -> tuple[bytes, bytes]:
    """
    Serialize a syntax tree for hashing, identically on all Python versions. The second result is for `Code.alias`.

    Fields and lists are written last to first: `f(1, 2)` gives "Call func Name id f ) args [ 0x2 0x1 ] )".
    """
    words = []
    fields_of = functools.cache(lambda kind: sorted({*kind._fields} - _NOT_BEHAVIOUR))
    # Avoid recursion, because a long sum or a long chain of `elif` is a deep tree.
    stack: list[Any] = [tree]
    while stack:
        node = stack.pop()
        kind: Any = type(node)
        if kind is str:
            words.append(node)
        elif kind is ast.Constant:
            # Avoid `repr`, which depends on the Unicode version, and rejects very long integers.
            words.append(hex(node.value) if type(node.value) is int else ascii(node.value))
        elif isinstance(node, ast.AST):
            # This loop runs over all of the user's code at each start. For speed, adjacent words are pushed as one
            # string.
            text = f"{_EAGER} )" if kind in _IMPORTS and not getattr(node, "is_lazy", 0) else ")"
            for name in ("values",) if kind is ast.JoinedStr else fields_of(kind):
                value = _joined(node) if type(node) is ast.JoinedStr else getattr(node, name, None)
                if not value and (name not in _MAY_BE_FALSE or value in (None, [])):
                    continue
                if type(value) is str:
                    text = f"{name} {value} {text}"
                elif type(value) is list:
                    stack += (f"] {text}", *value)
                    text = f"{name} ["
                else:
                    stack += (text, value)
                    text = name
            words.append(f"{kind.__name__} {text}")
        else:
            words.append(str(node))
    text = " ".join(words)
    return text.replace(f" {_EAGER}", "").encode(), text.replace(_EAGER, "is_lazy 0").encode()


def _joined(node: ast.JoinedStr) -> list[ast.expr]:
    """Return the parts of an f-string with adjacent literals merged, so that all Python versions give the same list."""
    pieces: list[ast.expr] = []
    for piece in node.values:
        if not isinstance(piece, ast.Constant):
            pieces.append(piece)
        elif pieces and isinstance(pieces[-1], ast.Constant):
            pieces[-1] = ast.Constant(f"{pieces[-1].value!s}{piece.value!s}")
        elif piece.value:
            pieces.append(piece)
    return pieces


def _hash(data: str | bytes) -> str:
    return hashlib.sha256(data.encode() if isinstance(data, str) else data).hexdigest()[:_DIGITS]
