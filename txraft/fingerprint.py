"""
Names the code of a state machine, so that a server notices when other code meets the cluster's log.

The fingerprint covers the machine's module and the user's modules that it imports, also indirectly or inside of a
function. It doesn't cover txraft, Python or installed libraries, except for the SQLite of a machine with a `Database`.

It is a hash of syntax trees, so it is the same on each Python. It ignores what can't change a command's effect:
comments, docstrings, formatting, the names of the user's modules, and `if __name__ == "__main__"`. It also ignores
`@migration` methods and the imports that only they use.

The log stores fingerprints. A change of this algorithm makes every user's next start look like a deployment.
"""

from __future__ import annotations

import ast
import functools
import gc
import hashlib
import importlib.util
import os
import sys
import threading
import typing
import warnings
from collections.abc import Iterator
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any

import attrs

_DIGITS = 12
_NOT_BEHAVIOUR = {"ctx", "kind", "type_comment", "type_ignores", "str"}
"""Fields of syntax trees that only repeat the context, or how something was written."""
_WITH_DOCSTRING = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)

_parsing = threading.Lock()


@attrs.frozen
class Code:
    """
    The source of a state machine.

    :ivar fingerprint: 12 hexadecimal digits.
    :ivar modules: a hash of each module, by name. Messages use them to say which module has changed.
    :ivar libraries: the version of each installed distribution that these modules import, by name. They count as code,
        too, but the fingerprint doesn't cover them.
    """

    fingerprint: str
    modules: dict[str, str] = attrs.field(eq=False)
    libraries: dict[str, str] = attrs.field(eq=False, factory=dict)


def parse(source: str | bytes) -> ast.Module:
    """
    Do `ast.parse`, also while other threads do.

    Python 3.11 counts a tree's depth in one variable for all threads. A finalizer that a garbage collection runs in the
    middle lets another thread change it, which gives a `SystemError`. See python/cpython#106905.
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
    Return the code of a class, or of one with type arguments. Call this soon after the import: it reads the files.

    None: the class is txraft's own, or it has no file, as in an interactive session.
    """
    classes = [*_classes_in(machine)]
    specs = [spec for each in classes if (spec := _spec_of(each)) is not None and not _is_platform(spec)]
    if not specs:
        return None
    project = _Project(specs[0])
    texts = [each.__qualname__ for each in classes[:1]]
    for spec in specs:
        if project.has(spec):
            project.add(spec)
    # `add` appends the modules that it finds.
    texts += [project.describe(spec) for spec in project.found]
    return Code(_hash(" ".join(texts)), project.hashes)


def with_libraries(code: Code, libraries: typing.Iterable[tuple[str, str]]) -> Code:
    """Return code whose fingerprint also covers these libraries. Each is a name and a version."""
    hashes = {name: _hash(version) for name, version in libraries}
    fingerprint = _hash(f"{code.fingerprint} {sorted(hashes.items())}")
    return attrs.evolve(code, fingerprint=fingerprint, modules=code.modules | hashes)


def _classes_in(machine: Any) -> Iterator[type]:
    kind = typing.get_origin(machine) or machine
    if isinstance(kind, type):
        yield from kind.__mro__
    for argument in typing.get_args(machine):
        yield from _classes_in(argument)


def _spec_of(kind: type) -> ModuleSpec | None:
    """Return where a class comes from. `__main__` has no spec of its own, and not each module is in `sys.modules`."""
    spaces = [each.__globals__ for each in vars(kind).values() if hasattr(each, "__globals__")]
    spaces.append(getattr(sys.modules.get(kind.__module__), "__dict__", {}))
    space: dict[str, Any] = next((each for each in spaces if each.get("__name__") == kind.__module__), {})
    if getattr(space.get("__spec__"), "has_location", False):
        return typing.cast(ModuleSpec, space["__spec__"])
    path = space.get("__file__")
    return importlib.util.spec_from_file_location(kind.__module__, path) if path and os.path.isfile(path) else None


def _is_platform(spec: ModuleSpec) -> bool:
    """Return whether a module belongs to txraft, Twisted or Python. A user's `calendar.py` doesn't."""
    top = spec.name.partition(".")[0]
    if top in sys.stdlib_module_names:
        return not spec.has_location or str(spec.origin).startswith(os.path.dirname(os.__file__) + os.sep)
    return top == "txraft" or (top == "twisted" and not spec.name.startswith("twisted.plugins."))


class _Project:
    """
    The user's modules that a machine is made of.

    :ivar found: in the order of their first import.
    """

    def __init__(self, root: ModuleSpec) -> None:
        self.found: list[ModuleSpec] = []
        self.hashes: dict[str, str] = {}
        self._root = root
        self._numbers: dict[str | None, int] = {}

    def add(self, spec: ModuleSpec) -> int:
        """Return the number of a module. It stands for the module's name."""
        if spec.origin not in self._numbers:
            self._numbers[spec.origin] = len(self.found)
            self.found.append(spec)
        return self._numbers[spec.origin]

    def has(self, spec: ModuleSpec) -> bool:
        """Return whether a module is the user's, and not Python's or an installed library's."""
        top, own = spec.name.partition(".")[0], self._root.name.partition(".")[0]
        if not spec.has_location or _is_platform(spec):
            return False
        directory = _directory_of(spec)
        if top == own or not _has_libraries(directory):
            return True
        if directory != _directory_of(self._root):
            return False
        # The user's program is installed there, too.
        owners = _distributions()
        return top not in owners or bool({*owners[top]} & {*owners.get(own, ())})

    def describe(self, spec: ModuleSpec) -> str:
        """Return the hash of a module, and the numbers of those that it imports."""
        source = _read(spec)
        try:
            with warnings.catch_warnings(action="ignore"):
                tree = parse(source)
        except (SyntaxError, ValueError):
            # A compiled module, or one for another Python that is never imported.
            self.hashes[spec.name] = _hash(source)
            return self.hashes[spec.name]
        _prune(tree)
        imports = [self._rename(node, spec) for node in ast.walk(tree) if isinstance(node, ast.Import | ast.ImportFrom)]
        self.hashes[spec.name] = _hash(_text_of(tree))
        return f"{self.hashes[spec.name]}{[number for numbers in imports for number in numbers]}"

    def _rename(self, node: ast.Import | ast.ImportFrom, importer: ModuleSpec) -> list[int]:
        """Remove the names of the user's modules from an import, and return their numbers."""
        package, numbers = "", []
        if isinstance(node, ast.ImportFrom):
            try:
                package = importlib.util.resolve_name("." * node.level + (node.module or ""), importer.parent)
            except ImportError:
                return []
        for alias in node.names:
            if not package and not alias.asname:
                # `import a.b.c` also gives access to what `a` and `a.b` define.
                parents = [_find(alias.name[:at]) for at, letter in enumerate(alias.name) if letter == "."]
                numbers += [self.add(each) for each in parents if each is not None and self.has(each)]
            module = _find(f"{package}.{alias.name}" if package else alias.name)
            spec = module or _find(package)
            if spec is not None and self.has(spec):
                numbers.append(self.add(spec))
                alias.asname, alias.name = _bound_by(alias), "" if module else alias.name
                if isinstance(node, ast.ImportFrom):
                    node.module, node.level = None, 0
        return numbers


def _find(name: str) -> ModuleSpec | None:
    """Return where a module would be imported from, or None. Import nothing: the result mustn't depend on that."""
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
        # In a zip file.
        return bytes(typing.cast(Any, spec.loader).get_data(spec.origin))
    except OSError:
        return b""


def _directory_of(spec: ModuleSpec) -> str:
    """Return the item of `sys.path` that has a module."""
    steps = spec.name.count(".") + 1 + (spec.submodule_search_locations is not None)
    return os.path.abspath(os.path.join(spec.origin or "", *[os.pardir] * steps))


@functools.cache
def _has_libraries(directory: str) -> bool:
    if os.path.basename(directory) in ("site-packages", "dist-packages"):
        return True
    return os.path.isdir(directory) and any(name.endswith(".dist-info") for name in os.listdir(directory))


@functools.cache
def _distributions() -> typing.Mapping[str, list[str]]:
    # Slow to import and to call.
    from importlib.metadata import packages_distributions

    return packages_distributions()


def _prune(tree: ast.Module) -> None:
    """Remove what the fingerprint ignores."""
    tree.body = [node for node in tree.body if not _is_main(node)]
    migrations = []
    for node in ast.walk(tree):
        if isinstance(node, _WITH_DOCSTRING):
            migrations += [each for each in node.body if _is_migration(each)]
            node.body = [each for each in node.body if not _is_migration(each) and not _is_text(each)]
    unused = {"migration", *_names_in(migrations)} - _names_in([tree])
    for node in tree.body:
        if isinstance(node, ast.Import | ast.ImportFrom):
            node.names = [alias for alias in node.names if _bound_by(alias) not in unused]
    tree.body = [node for node in tree.body if getattr(node, "names", True)]


def _is_main(node: ast.stmt) -> bool:
    if not isinstance(node, ast.If) or node.orelse or not isinstance(node.test, ast.Compare):
        return False
    return ast.unparse(node.test) == "__name__ == '__main__'"


def _is_migration(node: ast.stmt) -> bool:
    decorators = [getattr(each, "func", each) for each in getattr(node, "decorator_list", ())]
    return any(ast.unparse(each) in ("migration", "txraft.migration") for each in decorators)


def _is_text(node: ast.stmt) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)


def _names_in(trees: typing.Sequence[ast.AST]) -> set[str]:
    nodes = [node for tree in trees for node in ast.walk(tree)]
    # An annotation may be in quotes.
    quoted = [getattr(getattr(node, "annotation", None), "value", None) for node in nodes]
    names = {text.partition(".")[0] for text in quoted if isinstance(text, str)}
    return names | {node.id for node in nodes if isinstance(node, ast.Name)}


def _bound_by(alias: ast.alias) -> str:
    return alias.asname or alias.name.partition(".")[0]


def _text_of(tree: ast.AST) -> str:
    """Return a tree as text. Unlike that of `ast.dump`, it lacks the empty fields that a later Python may add."""
    words = []
    # No recursion: a long sum or a long chain of `elif` is a deep tree.
    stack: list[Any] = [tree]
    while stack:
        node = stack.pop()
        if isinstance(node, ast.Constant):
            # `repr` depends on the version of Unicode, and refuses long integers.
            words.append(hex(node.value) if type(node.value) is int else ascii(node.value))
        elif isinstance(node, ast.AST):
            words.append(type(node).__name__)
            fields = [(name, getattr(node, name, None)) for name in sorted(node._fields) if name not in _NOT_BEHAVIOUR]
            if isinstance(node, ast.JoinedStr):
                fields = [("values", _joined(node))]
            stack += [")", *(each for name, value in fields if value not in (None, []) for each in (value, name))]
        elif isinstance(node, list):
            stack += ["]", *node, "["]
        else:
            words.append(str(node))
    return " ".join(words)


def _joined(node: ast.JoinedStr) -> list[ast.expr]:
    """Return the pieces of an f-string. Some Pythons split its texts, or add empty ones."""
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
