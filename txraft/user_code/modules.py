"""
Finds modules and what they import, without running them, and decides which of them are the user's.

These results select the modules that a fingerprint covers, so changing them would change stored fingerprints.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import importlib.util
import os
import sys
import typing
from collections.abc import Iterable, Iterator
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any

import attrs

from txraft.user_code.libraries import directory_of, locate, owner_of
from txraft.user_code.ownership import PYTHON_DIRECTORY, is_platform
from txraft.user_code.syntax import is_main, nested_in, outline_of, prune, tree_of
from txraft.util.patches import without_warnings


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


def with_imports(module: Module) -> Module:
    """Parse a module's source, and return a copy of the module whose `imports` has the names that it may import."""
    return make_module(module.spec, module.data, tree_of(module.data))


@functools.cache
def imports_outside_functions(module: Module) -> frozenset[str]:
    """Return those of a module's `running_imports` that aren't inside a function, and so run when it is imported."""
    if (tree := tree_of(module.data)) is None:
        return frozenset()
    prune(tree)
    for node in outline_of(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            node.body = []
    stated = imports_in(tree, module.spec, for_checkers=False)
    return frozenset([*stated, *_named_imports(tree, module.spec, module.data)])


def make_module(spec: ModuleSpec, source: bytes, tree: ast.Module | None) -> Module:
    """
    Build a `Module`, including its imports. This prunes `tree` in place, so that the caller can reuse it for hashing.
    """
    module = Module(spec.name, os.path.abspath(spec.origin or ""), spec.submodule_search_locations is not None, source)
    if tree is None:
        return module
    named = [*_named_imports(tree, spec, source)]
    names = {*imports_in(tree, spec, for_checkers=True), *named}
    imports = frozenset(each for name in names for each in with_packages(name))
    prune(tree)
    running = [*imports_in(tree, spec, for_checkers=False), *(_named_imports(tree, spec, source) if named else ())]
    return attrs.evolve(module, imports=imports, running_imports=frozenset(running))


def imports_in(tree: ast.Module, importer: ModuleSpec, for_checkers: bool) -> Iterator[str]:
    """
    Yield the dotted names that a module imports, even in functions. `from a import b` always yields "a.b".

    :param for_checkers: whether to include the imports under `if TYPE_CHECKING`.
    """
    stack: list[Any] = [node for node in tree.body if not is_main(node)]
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
            stack += nested_in(node)


def _named_imports(tree: ast.Module, importer: ModuleSpec, source: bytes) -> Iterator[str]:
    """Yield the module names in calls such as `import_module("shop.rules")`. The fingerprint doesn't follow these."""
    functions = [each for each in ("import_module", "__import__", "find_spec") if each.encode() in source]
    for node in (node for top in tree.body if functions and not is_main(top) for node in ast.walk(top)):
        if isinstance(node, ast.Call) and getattr(node.func, "id", getattr(node.func, "attr", "")) in functions:
            name, package, *_ = *(each.value if isinstance(each, ast.Constant) else "" for each in node.args), "", ""
            if name and isinstance(name, str):
                with contextlib.suppress(ImportError):
                    yield importlib.util.resolve_name(name, str(package or importer.parent))


def _is_for_checkers(node: ast.AST) -> bool:
    return isinstance(node, ast.If) and getattr(node.test, "id", getattr(node.test, "attr", "")) == "TYPE_CHECKING"


def with_packages(name: str) -> list[str]:
    """Return a module's name with those of its parent packages: "a", "a.b" and "a.b.c" for "a.b.c"."""
    return [name[:at] for at, letter in enumerate(f"{name}.") if letter == "."]


def find_module(name: str) -> ModuleSpec | None:
    """
    Return the spec of a module, or None if it doesn't exist. This imports neither the module nor its parent packages.
    """
    package, _, _ = name.rpartition(".")
    try:
        if not package:
            return importlib.util.find_spec(name) if name and name != "__main__" else None
        places = getattr(find_module(package), "submodule_search_locations", None)
        return PathFinder.find_spec(name, [*places]) if places else None
    except (ImportError, ValueError, KeyError, AttributeError):
        return None


def read_source(spec: ModuleSpec) -> bytes:
    """Return the content of a module's file; empty if it can't be read."""
    try:
        with open(spec.origin or "", "rb") as file:
            return file.read()
    except NotADirectoryError:
        # The module is in a zip file.
        return bytes(typing.cast(Any, spec.loader).get_data(spec.origin))
    except OSError:
        return b""


def spec_of(kind: type) -> ModuleSpec | None:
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


def libraries_among(names: Iterable[str], root: ModuleSpec) -> Iterator[ModuleSpec]:
    """Resolve these imported names, and yield the specs of the modules that belong to third-party libraries."""
    found = {}
    for name in names:
        if (top := name.partition(".")[0]) != "txraft" and top not in sys.stdlib_module_names:
            # Use the innermost module that exists, since several distributions may share a parent package.
            spec = next(filter(None, map(locate, reversed(with_packages(name)))), None)
            if spec is not None and spec.has_location:
                found[spec.name] = spec
    return (spec for spec in found.values() if not is_users(spec, root))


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
