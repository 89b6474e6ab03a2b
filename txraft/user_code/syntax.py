"""
Parses the user's source, prunes what can't change a command's effect, and serializes the rest for `fingerprint`.

Fingerprints are stored in the log, so the serialized text of a given source must never change.
"""

from __future__ import annotations

import ast
import functools
import gc
import itertools
import threading
import typing
from typing import Any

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
IMPORTS = (ast.Import, ast.ImportFrom)
_SIMPLE = {ast.AnnAssign, ast.Assign, ast.AugAssign, ast.Expr, ast.Pass, ast.Raise, ast.Return}
"""Common statement types that aren't imports and contain no statements, so that a search for imports can skip them."""
_BLOCKS = ("body", "handlers", "orelse", "finalbody", "cases")
"""
The fields of a statement that contain nested statements. They are in source order, and fingerprints depend on that.
"""

_parsing = threading.Lock()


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


def tree_of(source: bytes) -> ast.Module | None:
    """Parse a module. Return None if it isn't valid source, such as a C extension or a file for a newer Python."""
    try:
        with without_warnings():
            return parse(source)
    except (SyntaxError, ValueError):
        return None


def outline_of(tree: ast.Module) -> list[Any]:
    """Return a tree's imports and compound statements, in the order of `ast.walk`, without visiting all other nodes."""
    nodes: list[Any] = [tree]
    for node in nodes:
        nodes += nested_in(node)
    return nodes


def nested_in(node: ast.AST) -> list[ast.AST]:
    """Return the statements and clauses, such as `except`, directly inside a node, except for the `_SIMPLE` types."""
    return [each for field in _BLOCKS for each in getattr(node, field, ()) if type(each) not in _SIMPLE]


def prune(tree: ast.Module) -> list[ast.stmt]:
    """
    Strip a syntax tree of the parts that must not affect the fingerprint, such as docstrings and `@migration` methods.
    Return the removed `@migration` methods.
    """
    tree.body = [node for node in tree.body if not (is_main(node) or is_optional_block(node))]
    migrations = []
    for node in outline_of(tree):
        if isinstance(node, ast.Import):
            _join_submodules(node)
        if isinstance(node, _WITH_DOCSTRING):
            migrations += [each for each in node.body if _is_migration(each)]
            node.body = [each for each in node.body if not _is_migration(each) and not _is_text(each)]
    imports = [node for node in tree.body if isinstance(node, IMPORTS)]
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


def is_main(node: ast.stmt) -> bool:
    """Return whether a statement is `if __name__ == "__main__"`, without an `else`."""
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


def texts_of(tree: ast.AST) -> tuple[bytes, bytes]:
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
            text = f"{_EAGER} )" if kind in IMPORTS and not getattr(node, "is_lazy", 0) else ")"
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
