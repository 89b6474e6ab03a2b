"""`raftctl copy-code`: copy a machine's modules under another name, as the old class of a migration."""

from __future__ import annotations

import argparse
import ast
import importlib.util
import io
import keyword
import pathlib
import re
import shutil
import subprocess
import sys
import tokenize
import typing
from collections.abc import Collection, Iterator
from typing import Any

from txraft.admin.cli.mistakes import checking_usage
from txraft.config.plugins import find_state_machine
from txraft.errors import TxraftError
from txraft.typed.plugin import TypedPlugin
from txraft.typed.versions.migration import version_of
from txraft.user_code.fingerprint import SUBMODULE, Code, Module, code_of, parse, read_module, with_packages
from txraft.user_code.libraries import directory_of, locate

_VERIFY = """\
import sys
name, attribute, *sys.path[:] = sys.argv[1:]
import importlib, operator
from txraft.user_code.fingerprint import code_of
print("\\n" + code_of(operator.attrgetter(attribute)(importlib.import_module(name))).fingerprint)
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments."""
    parser.description = (
        "Copy a machine's module, and your modules that it imports, as the old class of a migration. The copy has the "
        "same fingerprint. Run this in your project's directory, with the files that the servers run now."
    )
    parser.epilog = "Example: raftctl copy-code bank:Bank"
    parser.add_argument("machine", metavar="MODULE:CLASS", help="as in state_machine")
    parser.add_argument(
        "name", nargs="?", metavar="NAME", help="of the copy, such as shop.v1 (default: bank_v1, for version 1 of bank)"
    )


def run(options: argparse.Namespace) -> int:
    """Return the exit status: 0 if the copy is written and verified."""
    with checking_usage():
        machine, code = _load(options.machine)
        modules = {each.name: each for each in code.files}
        home, _, attribute = options.machine.partition(":")
        if typing.get_origin(machine) is None:
            home, attribute = machine.__module__, machine.__qualname__
        if home not in modules:
            # It only gives a name to a class with type arguments.
            modules[home] = read_module(sys.modules[home].__spec__)  # type: ignore[arg-type]
        name = options.name or f"{home.partition('.')[0]}_v{version_of(machine)}"
        directory = _directory_for(name, modules[home])
        files = _files_of(name, modules, home, attribute.partition(".")[0])
    top = directory / next(iter(files)).partition("/")[0]
    _write(directory, top, files)
    _verify(name, attribute, code, directory, top)
    print(f"Copied {', '.join(sorted(modules))} to {_shown(top)}. It has the same fingerprint, {code.fingerprint}.")
    print("\n".join([*_notes(modules), *_next_steps(name, attribute, machine, modules[home])]))
    return 0


def _load(reference: str) -> tuple[Any, Code]:
    """:raises ValueError: it is no typed machine with source."""
    module, colon, _ = reference.partition(":")
    if not colon:
        raise ValueError(f"{reference} is not MODULE:CLASS; write it as in state_machine, such as bank:Bank")
    found = locate(module)
    if "kept-source" in pathlib.Path(getattr(found, "origin", None) or pathlib.Path.cwd()).parts:
        raise ValueError("only a server runs the copies in its data directory; run this in your project's directory")
    plugin = find_state_machine(reference)
    machine: Any = plugin.machine if isinstance(plugin, TypedPlugin) else None
    if machine is None or (code := code_of(machine)) is None:
        raise ValueError(f"{reference} is no subclass of txraft.Machine in your files, so it can't have a migration")
    return machine, code


def _directory_for(name: str, home: Module) -> pathlib.Path:
    """Return the directory in which a module of this name belongs. :raises ValueError: the name can't be used."""
    if not all(step.isidentifier() and not keyword.iskeyword(step) for step in name.split(".")):
        raise ValueError(f"{name} can't be imported; choose the name of a module, such as bank_v1")
    package, _, last = name.rpartition(".")
    directory = pathlib.Path(directory_of(home.spec))
    if package:
        places = getattr(locate(package), "submodule_search_locations", None)
        if not places:
            raise ValueError(f"there is no package {package}; choose a name such as {last}")
        directory = pathlib.Path(next(iter(places)))
    elif not directory.is_dir() or directory.name in ("site-packages", "dist-packages"):
        directory = pathlib.Path.cwd()
    existing = [path for path in (directory / last, directory / f"{last}.py") if path.exists() or path.is_symlink()]
    if existing or locate(name) is not None:
        raise ValueError(
            f"{_shown(existing[0]) if existing else name} exists already, and nothing was changed. If no migration "
            "needs it, delete it; or give the copy another NAME"
        )
    return directory


def _files_of(name: str, modules: dict[str, Module], home: str, attribute: str) -> dict[str, bytes]:
    """Return the copy's files, by their paths in its directory. One module stays one file."""
    last = name.rpartition(".")[2]
    texts = {each.name: _Imports(each, name, modules).rewritten() for each in modules.values()}
    only = modules[home]
    if texts == {home: only.data} and "." not in home and not only.is_package and only.path.endswith(".py"):
        return {f"{last}.py": only.data}
    head = f'"""A copy by `raftctl copy-code`. Never edit it."""\n\nfrom .{home} import {attribute} as {attribute}\n'
    files = {f"{last}/__init__.py": head.encode()}
    files |= {f"{last}/{each.name.replace('.', '/')}/__init__.py": b"" for each in _uncovered_packages(modules)}
    return files | {f"{last}/{each.relative_path}": texts[each.name] for each in modules.values()}


def _uncovered_packages(modules: Collection[str]) -> Iterator[Module]:
    """Yield each `__init__.py` that the fingerprint ignores. It may import the whole program, so its copy is empty."""
    for name in sorted({package for each in modules for package in with_packages(each)} - {*modules}):
        if (spec := locate(name)) is not None and spec.has_location:
            yield read_module(spec)


class _Imports:
    """Makes a module import the copies, in ways that leave its fingerprint as it is."""

    def __init__(self, module: Module, prefix: str, copied: Collection[str]) -> None:
        self._module, self._prefix, self._copied = module, prefix, copied
        self._packages = {package for each in copied for package in with_packages(each)}

    def rewritten(self) -> bytes:
        """Return the bytes of the copy. :raises ValueError: an import can't lead to the copy."""
        data = self._module.data
        try:
            tree = parse(data)
        except (SyntaxError, ValueError):
            return data
        encoding, _ = tokenize.detect_encoding(io.BytesIO(data).readline)
        # Python counts columns in UTF-8.
        text = data.decode(encoding).encode()
        starts = [0, 0, *(found.end() for found in re.finditer(rb"\r\n|\r|\n", text))]
        nodes: list[Any] = [node for node in ast.walk(tree) if isinstance(node, ast.Import | ast.ImportFrom)]
        for node in sorted(nodes, key=lambda node: (node.lineno, node.col_offset), reverse=True):
            first, stop = starts[node.lineno] + node.col_offset, starts[node.end_lineno] + node.end_col_offset
            rewrite = self._import if isinstance(node, ast.Import) else self._import_from
            text = text[:first] + rewrite(node, text[first:stop].decode()).encode() + text[stop:]
        return text.decode().encode(encoding)

    def _import(self, node: Any, text: str) -> str:
        items = []
        for alias in node.names:
            top = alias.name.partition(".")[0]
            if alias.name not in self._copied:
                self._require_apart(node, alias.name if alias.asname else top)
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
            target = f"{package}.{alias.name}" if locate(f"{package}.{alias.name}") else package
            if target in self._copied:
                source = written if node.level else f"{self._prefix}.{package}"
            elif node.level:
                # What only a migration imports stays where it is.
                source = package if target not in self._packages and locate(target) else written
            else:
                self._require_apart(node, "" if target == package else target)
                source = written
            sources.setdefault(source, []).append(ast.unparse(alias))
        if len(sources) > 1:
            return "; ".join(f"from {source} import {', '.join(names)}" for source, names in sources.items())
        [source] = sources
        # This keeps the comments in a long statement.
        return text if source == written else re.sub(r"(?s)^from.*?\bimport\b", f"from {source} import", text)

    def _require_apart(self, node: ast.stmt, bound: str) -> None:
        """Refuse an import that stays as it is, but through which the copy would reach today's modules."""
        if bound in self._packages:
            raise ValueError(
                f"{_shown(pathlib.Path(self._module.path))}:{node.lineno}: `{ast.unparse(node)}` would give the copy "
                f"today's {bound}. Import a module of it with `from` or with `as`, and deploy that first"
            )


def _write(directory: pathlib.Path, top: pathlib.Path, files: dict[str, bytes]) -> None:
    top.touch(exist_ok=False) if top.suffix else top.mkdir()
    try:
        for name, data in files.items():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / name).write_bytes(data)
    except BaseException:
        _delete(top)
        raise


def _delete(top: pathlib.Path) -> None:
    top.unlink() if top.suffix else shutil.rmtree(top)


def _verify(name: str, attribute: str, code: Code, directory: pathlib.Path, top: pathlib.Path) -> None:
    """Import the copy in a new process, which has none of the original modules. :raises TxraftError:"""
    command = [sys.executable, "-B", "-c", _VERIFY, name, attribute, *sys.path, str(directory)]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace")
    if done.returncode:
        why = ["it has ended the process", *done.stderr.strip().splitlines()][-1]
        raise TxraftError(
            f"{_shown(top)} is written, but it can't be imported: {why}. The copy has only modules that an `import` "
            "statement names. Add the files that it lacks; `--check-config` then says whether it is the active code"
        )
    if code.fingerprint not in done.stdout.split():
        _delete(top)
        raise TxraftError(
            f"the copy has another fingerprint than {code.fingerprint}, so it was deleted. A module may change "
            "`sys.path`, or one statement may import from your code and from a library; make a copy by hand"
        )


def _notes(modules: dict[str, Module]) -> Iterator[str]:
    for package in _uncovered_packages(modules):
        if any(not isinstance(getattr(node, "value", None), ast.Constant) for node in parse(package.data).body):
            yield f"note: the copy of {package.relative_path} is empty, since the machine imports nothing from it."
    for module in modules.values():
        if re.search(rb"\b(__file__|import_module|__import__|resources|pkgutil)\b", module.data):
            yield f"note: if {module.name} reads files or imports modules by name, copy those yourself."


def _next_steps(name: str, attribute: str, machine: Any, home: Module) -> list[str]:
    version = version_of(machine)
    package, _, last = name.rpartition(".")
    return [
        f"Never edit the copy. Now make your change, and add these lines to {_shown(pathlib.Path(home.path))}:",
        "",
        f"    from {package} import {last}" if package else f"    import {name}",
        "    from txraft import migration",
        "",
        f"    class {machine.__name__}(...):",
        f"        version = {version + 1}",
        "",
        "        @migration",
        f"        def from_version_{version}(self, old: {last}.{attribute}) -> None:",
        "            ...  # Read `old`, and fill `self`.",
    ]


def _shown(path: pathlib.Path) -> pathlib.Path:
    return path.relative_to(pathlib.Path.cwd()) if path.is_relative_to(pathlib.Path.cwd()) else path
