"""
Rewrites the import statements of the modules that `raftctl copy-code` copies. The fingerprint stays the same.

In the copy `bank_v1`, `import rates` becomes `import bank_v1.rates as rates`, so the old class keeps its old modules.
"""

from __future__ import annotations

import ast
import importlib.util
import io
import pathlib
import re
import tokenize
from collections.abc import Callable, Collection, Mapping
from typing import Any

import attrs

from txraft.typed.versions.migration import Migration, version_of
from txraft.user_code.libraries import locate
from txraft.user_code.modules import Module, with_packages
from txraft.user_code.syntax import OPTIONAL, SUBMODULE, bound_by, is_optional_block, names_in, parse, prune

_Edit = Callable[[Any, str], str]
"""A function that receives a syntax node and its source text, and returns the replacement text."""


class ImportRewriter:
    """Rewrites a module's import statements to use the copied modules, without changing its fingerprint."""

    def __init__(self, module: Module, shown_path: pathlib.Path, prefix: str, copied: Collection[str]) -> None:
        """
        :param shown_path: the module's path as shown in error messages.
        :param prefix: the name of the copy, such as `bank_v1`.
        :param copied: the original names of the modules in the copy.
        """
        self._module, self._shown_path, self._prefix, self._copied = module, shown_path, prefix, copied
        self._packages = {package for each in copied for package in with_packages(each)}
        self._optional: set[ast.AST] = set()

    def rewritten(self) -> bytes:
        """Return the module's source with its imports redirected. :raises ValueError: an import can't be redirected."""
        data = self._module.data
        try:
            tree = parse(data)
        except (SyntaxError, ValueError):
            return data
        self._optional = {node for block in filter(is_optional_block, tree.body) for node in ast.walk(block)}
        edits = {node: self._import for node in ast.walk(tree) if isinstance(node, ast.Import)}
        return _edited(
            data, edits | {node: self._import_from for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)}
        )

    def _import(self, node: Any, text: str) -> str:
        items = []
        for alias in node.names:
            top = alias.name.partition(".")[0]
            if alias.name not in self._copied:
                self._require_uncopied(node, alias.name if alias.asname else top)
                items.append(ast.unparse(alias))
            elif alias.asname or top == alias.name:
                items.append(f"{self._prefix}.{alias.name} as {alias.asname or top}")
            else:
                items.append(f"{self._prefix}.{alias.name} as {SUBMODULE}, {self._prefix}.{top} as {top}")
        return f"import {', '.join(items)}" if any(alias.name in self._copied for alias in node.names) else text

    def _import_from(self, node: Any, text: str) -> str:
        written = "." * node.level + (node.module or "")
        try:
            package = importlib.util.resolve_name(written, self._module.spec.parent)
        except ImportError:
            return text
        sources: dict[str, list[str]] = {}
        for alias in node.names:
            full = f"{package}.{alias.name}"
            target = full if full in self._packages or locate(full) else package
            if target in self._copied:
                source = written if node.level else f"{self._prefix}.{package}"
            elif node.level:
                # A module that only a migration imports isn't copied, so import it from its original location.
                source = package if target not in self._packages and locate(target) else written
            else:
                self._require_uncopied(node, "" if target == package else target)
                source = written
            sources.setdefault(source, []).append(ast.unparse(alias))
        if len(sources) > 1:
            return "; ".join(f"from {source} import {', '.join(names)}" for source, names in sources.items())
        [source] = sources
        # Substitute rather than regenerate, to preserve the comments in a multi-line statement.
        return text if source == written else re.sub(r"(?s)^from.*?\bimport\b", f"from {source} import", text)

    def _require_uncopied(self, node: ast.stmt, bound: str) -> None:
        """
        Reject an import that can't be rewritten: raise `ValueError` if the name that it binds, `bound`, is a copied
        package.

        The copy would then use the project's current package instead of the old one. Optional imports are exempt.
        """
        if bound in self._packages and node not in self._optional:
            raise ValueError(
                f"{self._shown_path}:{node.lineno}: `{ast.unparse(node)}` would make the copy use the current {bound} "
                "instead of the old one. Import its submodule with `from` or with `as`, and deploy that change first"
            )


def with_optional_migrations(module: Module, migrations: Collection[Migration]) -> Module:
    """
    Rewrite a module so that it can still be imported after the old classes of its migrations have been deleted.

    The imports that only migrations use move into `try` statements at the end. The fingerprint stays the same.
    """
    try:
        tree = parse(module.data)
    except (SyntaxError, ValueError):
        return module
    imports = {node: [*node.names] for node in tree.body if isinstance(node, ast.Import | ast.ImportFrom)}
    if any(map(is_optional_block, tree.body)):
        return module
    methods = [each for each in prune(tree) if isinstance(each, ast.FunctionDef)]
    hints = [each.annotation for method in methods for each in ast.walk(method.args) if isinstance(each, ast.arg)]
    edits: dict[Any, _Edit] = {
        hint: lambda node, text: repr(ast.unparse(node)) for hint in hints if hint and type(hint) is not ast.Constant
    }
    # Python evaluates these expressions while defining the class, so their imports are still required.
    heads = [each for method in methods for each in (*method.decorator_list, *method.args.defaults, method.returns)]
    needed = {"migration", *names_in([*filter(None, heads)])}
    block = ""
    for node, names in imports.items():
        optional = [alias for alias in names if alias not in node.names and bound_by(alias) not in needed]
        if optional and not any(alias.asname == SUBMODULE for alias in names):
            for alias in optional:
                node.names = [alias]
                block += f"    try:\n        {ast.unparse(node)}\n    except ImportError:\n        pass\n"
            node.names = [alias for alias in names if alias not in optional]
            # Unlike `pass`, `...` doesn't affect the fingerprint.
            edits[node] = lambda node, text: ast.unparse(node) if node.names else "..."
    if not block:
        return module
    own = [each for each in migrations if each.method.__module__ == module.name]
    versions = {each.method.__qualname__: version_of(each.old) for each in own}
    return attrs.evolve(module, data=_edited(module.data, edits, f"\n\nif {OPTIONAL} := {versions}:\n{block}"))


def _edited(data: bytes, edits: Mapping[Any, _Edit], ending: str = "") -> bytes:
    """
    Return the source `data` with each node in `edits` replaced and `ending` appended. All other bytes are preserved.
    """
    encoding, _ = tokenize.detect_encoding(io.BytesIO(data).readline)
    # AST column offsets are UTF-8 byte offsets.
    text = data.decode(encoding).encode()
    starts = [0, 0, *(found.end() for found in re.finditer(rb"\r\n|\r|\n", text))]
    for node in sorted(edits, key=lambda node: (node.lineno, node.col_offset), reverse=True):
        first, stop = starts[node.lineno] + node.col_offset, starts[node.end_lineno] + node.end_col_offset
        text = text[:first] + edits[node](node, text[first:stop].decode()).encode() + text[stop:]
    return (text.decode() + ending).encode(encoding)
