"""
`raftctl copy-code`: make a renamed copy of a typed class and its modules, so that a migration can read the old state.
"""

from __future__ import annotations

import argparse
import ast
import keyword
import os
import pathlib
import re
import shutil
import subprocess
import sys
import typing
from collections.abc import Collection, Iterator
from typing import Any

import attrs

from txraft.admin.cli.mistakes import checking_usage
from txraft.config.plugins import find_state_machine
from txraft.errors import ConfigError, TxraftError
from txraft.typed.admin.active_code import BY_GIT, ActiveCode, active_codes, find_active_code
from txraft.typed.admin.copy_imports import ImportRewriter, with_optional_migrations
from txraft.typed.model.stores import fingerprinted
from txraft.typed.plugin import TypedPlugin
from txraft.typed.versions.advice import copy_command
from txraft.typed.versions.migration import Migration, lineage_of, title_of, version_of
from txraft.user_code.dependencies import OTHERS, Dependencies, gather, hash_of, is_secret
from txraft.user_code.fingerprint import Code, read_module
from txraft.user_code.import_trace import MISSING, FileManifest
from txraft.user_code.launching import child_command
from txraft.user_code.libraries import directory_of, locate
from txraft.user_code.modules import Module, with_imports, with_packages
from txraft.user_code.originals import ATTRIBUTE, HEAD, Content, File
from txraft.user_code.overlay import mode_of
from txraft.user_code.syntax import parse
from txraft.util.development import COPIES_DIR
from txraft.util.working_directory import StartDirectory

_VERIFY = """\
import importlib, operator, sys
name, attribute, directory, others = sys.argv[1:]
from txraft.typed.model.stores import fingerprinted
package = name.rpartition(".")[0]
(importlib.import_module(package).__path__ if package else sys.path).append(directory)
for form in fingerprinted(operator.attrgetter(attribute)(importlib.import_module(name))).forms:
    print("\\n" + form.fingerprint)
for other in others.split():
    importlib.import_module(other)
"""
_OTHER_FINGERPRINT = "it would have another fingerprint"
_PROJECT_FILES = ("pyproject.toml", "setup.py", "setup.cfg")

_Plan = tuple["_Copy", dict[str, Module], Module]
"""The copy to make, the modules that it requires, and the project module to which the user will add the migration."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments and the help of `raftctl copy-code` to its parser."""
    parser.description = (
        "Copy your old class for a migration, with the modules and files that it loads from your project. The copy has "
        "the same fingerprint. Run this in your project's directory. If you have edited the files, add --config."
    )
    parser.epilog = "Example: raftctl copy-code bank:Bank"
    parser.add_argument("machine", metavar="MODULE:CLASS", help="as in state_machine")
    parser.add_argument(
        "name",
        nargs="?",
        metavar="NAME",
        help="name of the copy (default: bank_v1 for version 1 of bank, and shop.bank_v1 for shop.bank in a project "
        "that builds a wheel)",
    )
    parser.add_argument(
        "--keep-migrations",
        action="store_true",
        help="keep the copied class's own migrations mandatory, so the copies of earlier versions can't be deleted. "
        "By default, you may delete them, and data of those versions is then refused",
    )
    parser.add_argument(
        "--config",
        metavar="FILE",
        help="raft.conf of a server on this host, whose active code is copied (default: copy your files)",
    )


def _say_copied(copy: _Copy, modules: list[str]) -> None:
    code = copy.code
    files = sorted({each.name for each in copy.dependencies.files} - copy.secrets)
    names = [*modules, *files]
    print(f"Copied {', '.join(names)} to {_shown(copy.path)}. It has the same fingerprint, {code.fingerprint}.")
    if secrets := ", ".join(sorted(copy.secrets - copy.unknown_mode_files)):
        print(
            f"note: the copy lacks {secrets}: files with stricter permissions than your source count as secret. The "
            "copy reads the new release's files instead, so leave them unchanged until after the switch. To have a "
            "file copied, give it your source's permissions."
        )
    if unknown := ", ".join(sorted(copy.unknown_mode_files)):
        print(
            f"warning: the copy lacks {unknown}. Without the original files, there is no way to tell which are secret. "
            "The copy reads the new release's files instead. If those differ or are missing, delete the copy, "
            f"{BY_GIT}"
        )
    if files and not mode_of(code.files[0].path) & 0o044:
        print(
            "note: your source is private, too, so secret files can't be recognized by their permissions. Check the "
            "copied files for secrets before you commit."
        )


def _say_origin(active: ActiveCode) -> None:
    directory = _shown(pathlib.Path(active.data_dir))
    if active.follows_edits:
        print(
            f"warning: that is the code of {directory}, which follows your edits under `raftctl dev --reload`. If "
            "production runs different code, delete the copy. Then name a production server with --config, or "
            f"{BY_GIT}"
        )
    else:
        print(f"That is the active code of {directory}.")


def _say_archived(active: ActiveCode, modules: dict[str, Module]) -> None:
    print("note: your files differ, so the copy comes from that directory, and hasn't been run. Read it first.")
    imported = {name for each in modules.values() for name in with_imports(each).imports}
    copied = {package for name in modules for package in with_packages(name)}
    for name in sorted(imported & (active.manifest.files.keys() - copied)):
        if locate(name):
            print(f"note: the copy imports {name}, so don't delete that module.")
        else:
            print(f"warning: the copy imports {name}, which is missing. Restore it from git or {active.archive_path}")


def _compare_with_nearby(options: argparse.Namespace, code: Code | None) -> None:
    """
    Tell the user whether the project's files match the active code of the local data directories.

    `code` is the code in the project's files, or None if they can't be imported.
    """
    found = [*active_codes(options.machine)]
    if other := next((each for each in found if not (code and each.matches(code))), None):
        command = copy_command(f"{options.machine} {options.name or ''}".strip(), other.config_file)
        print(
            f"warning: your files aren't the active code of {_shown(pathlib.Path(other.data_dir))}. To get that code, "
            f"{'delete the copy, and ' if code else ''}run {command}",
            file=sys.stderr,
        )
        if code and other.follows_edits:
            print(
                "But that server ran with --reload, so keep the copy if your files match production.", file=sys.stderr
            )
    elif found:
        _say_origin(found[0])
    elif code:
        print(
            "note: no data directory says which code the servers run, so your current files were copied. If you have "
            f"edited them since deploying, delete the copy. Then name a server with --config, or {BY_GIT}"
        )


def run(options: argparse.Namespace) -> int:
    """
    Copy the state machine's code under a new name, verify the copy, and print the next steps. Return the exit status.
    """
    with checking_usage():
        active = find_active_code(options.machine, options.config) if options.config else None
        copy, modules, home = _from_files(options, active) or _from_archive(options, active)
        modules, obstacle = copy.make(modules)
    _say_copied(copy, sorted(modules))
    if active:
        _say_origin(active)
    else:
        _compare_with_nearby(options, copy.code)
    if active and copy.is_archived:
        _say_archived(active, modules)
    if obstacle:
        lacking = ", ".join(sorted(copy.dependencies.modules.keys() - modules.keys()))
        print(
            f"note: the copy lacks {lacking}, because with them "
            f"included, {obstacle}. It uses the new release's modules instead, so leave them unchanged until after the "
            "switch. The copy may count as changed code; it then becomes active before the migration."
        )
    if earlier := copy.optional_migrations:
        print(
            f"note: the copy runs {earlier[0].name} as long as {title_of(earlier[0].old)} exists. If you delete that "
            f"class, the copy refuses data of version {version_of(earlier[0].old)}, such as an old backup."
        )
    print(*_hints(modules), *_hints_on_wheel(copy.name, copy.directory), *_next_steps(copy, home), sep="\n")
    return 0


def _from_files(options: argparse.Namespace, active: ActiveCode | None) -> _Plan | None:
    """Plan a copy of the project's files. Return None if `active` is given and the files don't match it."""
    try:
        with StartDirectory():
            machine, code = _load(options.machine)
            migrations = None if options.keep_migrations else lineage_of(machine).migrations
            # The names of data files depend on the working directory, so use the same one as a server.
            source = gather([(machine, code)])
    except (ConfigError, TypeError):
        # The import may have failed because the edited module already imports the copy, which doesn't exist yet.
        if active:
            return None
        _compare_with_nearby(options, None)
        raise
    if active and not active.matches(code):
        return None
    # The copy records only one form of its dependency hashes, so use the form that the active fingerprint uses.
    code = code.as_named(active.entry.fingerprint) if active else code
    modules = {each.name: each for each in code.files}
    home, _, attribute = options.machine.partition(":")
    if typing.get_origin(machine) is None:
        home, attribute = machine.__module__, machine.__qualname__
    if home not in modules:
        # This module only defines a name for a parameterized generic class.
        modules[home] = read_module(sys.modules[home].__spec__)  # type: ignore[arg-type]
    place = _place(options.name, modules[home], version_of(machine))
    found = source.dependencies[code.fingerprint], source.file_manifest, source.modules.values()
    return _Copy(*place, home, attribute, code, *found, migrations), modules, modules[home]


def _from_archive(options: argparse.Namespace, active: ActiveCode | None) -> _Plan:
    """
    Plan a copy of the code in a source archive. The copy's destination is derived from the project's module, never from
    a path in the untrusted archive.
    """
    assert active is not None
    (code, dependencies), manifest = active.unpack(), active.manifest
    if manifest.machine is None or manifest.machine.arguments:
        raise ValueError(
            f"{options.machine} has changed, and a source archive doesn't record the name of a generic class; {BY_GIT}"
        )
    if (spec := locate(options.machine.partition(":")[0])) is None or not spec.has_location:
        raise ValueError(f"the module of {options.machine} isn't here; run this in your project's directory")
    place = _place(options.name, home := read_module(spec), active.version)
    found = dependencies, manifest.surroundings, manifest.modules(active.contents)
    copy = _Copy(*place, manifest.machine.module, manifest.machine.attribute, code, *found, None, True)
    return copy, {each.name: each for each in code.files}, home


def _place(name: str | None, home: Module, version: int) -> tuple[str, pathlib.Path, int]:
    name = name or f"{_stem_for(home)}_v{version}"
    return name, _directory_for(name, home), version


def _load(reference: str) -> tuple[Any, Code]:
    """
    Import `MODULE:CLASS`, and return the class with its source.

    :raises ValueError: it isn't a typed class, or its source isn't available.
    """
    module, colon, _ = reference.partition(":")
    if not colon:
        raise ValueError(f"{reference} is not MODULE:CLASS; write it as in state_machine, such as bank:Bank")
    found = locate(module)
    if "kept-source" in pathlib.Path(getattr(found, "origin", None) or pathlib.Path.cwd()).parts:
        raise ValueError(
            "this code is in a server's source archive, which only the server may run; run this in your project's "
            "directory"
        )
    plugin = find_state_machine(reference)
    machine: Any = plugin.machine if isinstance(plugin, TypedPlugin) else None
    if machine is None or (code := fingerprinted(machine)) is None:
        raise ValueError(f"{reference} isn't a subclass of txraft.Machine in your files, so it can't be migrated")
    return machine, code


def _stem_for(home: Module) -> str:
    """
    Return the default name of a copy, without the version suffix such as `_v1`.

    For the module `shop.bank`, the name is "shop". If the project may build a wheel, it is "shop.bank", so that the
    copy is inside the package and is included in the wheel.
    """
    package = home.spec.parent
    if package and _project_files(package, _in_project(package, pathlib.Path(home.path).parent)):
        return f"{package}.{home.name.rpartition('.')[2]}"
    return home.name.partition(".")[0]


def _in_project(package: str, directory: pathlib.Path) -> pathlib.Path:
    """
    Return the package's directory in the user's checkout, falling back to `directory`, from which it was imported.

    The two differ if the project is installed as a wheel.
    """
    here = pathlib.Path.cwd()
    projects = [each for each in (here, *here.parents) if any(os.path.isfile(each / name) for name in _PROJECT_FILES)]
    places = (each.joinpath(top, *package.split(".")) for each in (here, *projects[:1]) for top in ("src", ""))
    return next((each for each in places if any(each.glob("*.py"))), directory)


def _project_files(package: str, directory: pathlib.Path) -> list[pathlib.Path]:
    """Return the build files, such as `pyproject.toml`, of the project whose package lies in this directory."""
    places = [directory, *directory.parents][len(with_packages(package)) if package else 0 :][:2]
    return [place / name for place in places for name in _PROJECT_FILES if (place / name).is_file()]


def _directory_for(name: str, home: Module) -> pathlib.Path:
    """
    Return the directory in which to create a module called `name`.

    :raises ValueError: the name is invalid or already taken, or its package doesn't exist.
    """
    if not all(step.isidentifier() and not keyword.iskeyword(step) for step in name.split(".")):
        raise ValueError(f"{name} can't be imported; choose the name of a module, such as bank_v1")
    package, _, last = name.rpartition(".")
    directory = pathlib.Path(directory_of(home.spec))
    if package:
        places = getattr(locate(package), "submodule_search_locations", None)
        if not places:
            raise ValueError(f"there is no package {package}; choose a name such as {last}")
        directory = _in_project(package, pathlib.Path(next(iter(places))))
    elif not directory.is_dir() or directory.name in ("site-packages", "dist-packages"):
        directory = pathlib.Path.cwd()
    existing = [path for path in (directory / last, directory / f"{last}.py") if path.exists() or path.is_symlink()]
    if existing or locate(name) is not None:
        raise ValueError(
            f"{_shown(existing[0]) if existing else name} exists already, and nothing was changed. If no migration "
            "needs it, delete it; or give the copy another NAME"
        )
    return directory


@attrs.frozen
class _Copy:
    """
    Writes a copy of a state machine's code into `directory`, under the module name `name`, and verifies it.

    :ivar home: the name of the module in which the class is found as `attribute`.
    :ivar loaded: all of the user's modules, including those of earlier copies.
    :ivar is_archived: whether the code comes from a data directory's source archive. Such code must not be executed
        here.
    :ivar optional_migrations: the migrations whose old classes may be deleted later. None if all old classes must be
        kept.
    """

    name: str
    directory: pathlib.Path
    version: int
    home: str
    attribute: str
    code: Code
    dependencies: Dependencies
    file_manifest: FileManifest | None
    loaded: Collection[Module]
    optional_migrations: list[Migration] | None
    is_archived: bool = False

    @property
    def secrets(self) -> set[str]:
        """The names of the data files that may be secret. The copy includes neither their content nor their hash."""
        private = {each.name for each in self.dependencies.files if is_secret(each.path, self.code.files[0])}
        return private | self.unknown_mode_files

    @property
    def unknown_mode_files(self) -> set[str]:
        """
        The names of the archived data files whose permissions are unknown, and which therefore count as secret.

        An archive doesn't record permissions, so they are unknown if the original data file or source file is gone.
        """
        files = self.dependencies.files if self.is_archived else []
        return {each.name for each in files if not (_is_original(each.path) and _is_original(self.code.files[0].path))}

    @property
    def path(self) -> pathlib.Path:
        """The path of the written copy, which is a package directory or a single file."""
        path = self.directory / self.name.rpartition(".")[2]
        return path if path.is_dir() else path.with_suffix(".py")

    def make(self, needed: dict[str, Module]) -> tuple[dict[str, Module], str]:
        """
        Write and verify the copy. Return the copied modules, and the reason why some were left out (empty if none
        were).

        The first attempt includes all dependencies. If that fails, only the `needed` modules are copied, because a
        package's `__init__.py` may import a whole program, which can't always be loaded twice.

        :raises ValueError: an import statement can't be redirected to the copy.
        :raises TxraftError: the copy can't be imported, or has a different fingerprint.
        """
        obstacle = ""
        if (whole := self.dependencies.modules | needed).keys() != needed.keys():
            try:
                self._write(whole)
            except ValueError as error:
                obstacle = str(error)
            else:
                if not (obstacle := self._fault(self.home)):
                    return whole, ""
                _delete(self.path)
        self._write(needed)
        if (fault := self._fault()) == _OTHER_FINGERPRINT:
            _delete(self.path)
            raise TxraftError(
                f"the copy's fingerprint differs from {self.code.fingerprint}, so it was deleted. Possibly a module "
                "changes `sys.path`, or one statement imports both your code and a library; make a copy by hand"
            )
        if fault:
            raise TxraftError(
                f"{_shown(self.path)} is written, but {fault}. Add the files that it lacks; `--check-config` then says "
                "whether it is the active code"
            )
        return needed, obstacle

    def _write(self, modules: dict[str, Module]) -> None:
        files = self._files_of(modules)
        top = self.directory / next(iter(files)).partition("/")[0]
        top.touch(exist_ok=False) if top.suffix else top.mkdir()
        try:
            for name, data in files.items():
                (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
                (self.directory / name).write_bytes(data)
        except BaseException:
            _delete(top)
            raise

    def _fault(self, *others: str) -> str:
        """
        Import the copy in a new process to test it. Return an error message, or an empty string if it works.

        The copy must have the original's fingerprint, and the modules in `others` must still be importable afterwards.
        Archived code isn't tested.
        """
        if self.is_archived:
            return ""
        arguments = [self.name, self.attribute, str(self.directory), " ".join(others)]
        command = child_command(_VERIFY, arguments, sys.path, [sys.executable, "-B"])
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace")
        if done.returncode:
            return f"it can't be imported: {['it has ended the process', *done.stderr.strip().splitlines()][-1]}"
        return "" if self.code.fingerprint in done.stdout.split() else _OTHER_FINGERPRINT

    def _files_of(self, modules: dict[str, Module]) -> dict[str, bytes]:
        """
        Return the content of each file to write, by its relative path.

        The files form a package, unless the code is a single module without data files.
        """
        if (optional := self.optional_migrations) is not None:
            modules = {name: with_optional_migrations(each, optional) for name, each in modules.items()}
        last, only, read = self.name.rpartition(".")[2], modules[self.home], [*self._read_files(modules)]
        texts = {
            each.relative_path: ImportRewriter(each, _shown(pathlib.Path(each.path)), self.name, modules).rewritten()
            for each in modules.values()
        }
        if texts == {f"{self.home}.py": only.data} and not read:
            return {f"{last}.py": only.data}
        # Also write the data files next to their modules, because a command may open them again at run time.
        files = {each.beside: each.data for each in read if isinstance(each.data, bytes) and each.beside[:1] not in "."}
        files |= {f"{each.name.replace('.', '/')}/__init__.py": b"" for each in _uncovered_packages(modules)}
        files |= texts | {"__init__.py": "\n".join(self._head(modules, texts, read)).encode()}
        return {f"{last}/{name}": data for name, data in files.items()}

    def _read_files(self, modules: dict[str, Module]) -> Iterator[File]:
        """
        Yield the data files to embed in the copy: each path that the original code read, listed or found missing on
        import.
        """
        file_manifest = self.file_manifest or FileManifest()
        found: dict[str, Content] = {path: None for path, mark in file_manifest.marks.items() if mark == MISSING}
        secrets = self.secrets
        files = [each for each in self.dependencies.files if each.name not in secrets]
        found |= file_manifest.listings | {each.path: each.data for each in files}
        here = pathlib.Path(file_manifest.directory).resolve()
        home = pathlib.Path(directory_of(modules[self.home].spec)).resolve()
        roots = {pathlib.Path(directory_of(each.spec)).resolve() for each in modules.values()}
        copies = (each for each in self.loaded if each.is_package and each.data.startswith(HEAD.encode()))
        earlier = tuple(os.path.dirname(each.path) + os.sep for each in copies)
        for text, data in sorted(item for item in found.items() if not item[0].startswith(earlier)):
            path = pathlib.Path(text).parent.resolve() / os.path.basename(text)
            root = max((each for each in roots if path.is_relative_to(each)), default=home)
            if path in roots | {here} and all(os.path.dirname(each.path) != text for each in self.dependencies.files):
                # Skip this directory listing, because libraries list every directory on `sys.path`.
                continue
            is_here = path.is_relative_to(here)
            is_beside = path.is_relative_to(root.parent) or root.is_relative_to(here) or not is_here
            relative = os.path.relpath(path, here) if is_here else ""
            yield File(os.path.relpath(path, root) if is_beside else "", relative, data)

    def _head(self, modules: Collection[str], texts: dict[str, bytes], read: list[File]) -> Iterator[str]:
        """
        Yield the lines of the copy's `__init__.py`, which exports the class and embeds its data files.
        """
        attribute = self.attribute.partition(".")[0]
        statement = f"from .{self.home} import {attribute} as {attribute}\n"
        yield HEAD
        if not (self.dependencies.hashes or read or "." in self.name):
            yield statement
            return
        paths = [each.relative_path for each in self.dependencies.modules.values()]
        rewritten = {path: hash_of(path, texts[path]) if path in texts else "" for path in paths}
        hashes = self.dependencies.hashes
        further = hashes | {name if name in hashes else OTHERS: "" for name in self.secrets}
        yield f"from txraft.user_code import originals\n\n{ATTRIBUTE} = originals.Original(\n    __name__,"
        yield f"    modules={sorted({package for each in modules for package in with_packages(each)})},"
        yield f"    further={further},\n    rewritten={rewritten},\n    files=["
        for each in read:
            lines = each.data.splitlines(keepends=True) if isinstance(each.data, bytes) and each.data else [each.data]
            yield f"        originals.File(\n            {each.beside!r},\n            {each.relative!r},"
            yield from (f"            {line!r}" for line in lines)
            yield "        ),"
        yield f"    ],\n)\nwith {ATTRIBUTE}.reading():\n    {statement}"


def _is_original(path: str) -> bool:
    """
    Return whether a file exists, and isn't in a rollback copy of the code, which `raftctl dev --reload` runs after a
    failed reload.
    """
    return bool(mode_of(path)) and COPIES_DIR not in pathlib.Path(path).parts


def _uncovered_packages(modules: Collection[str]) -> Iterator[Module]:
    """Yield the parent packages of these modules that aren't copied themselves. Each gets an empty `__init__.py`."""
    for name in sorted({package for each in modules for package in with_packages(each)} - {*modules}):
        if (spec := locate(name)) is not None and spec.has_location:
            yield read_module(spec)


def _delete(top: pathlib.Path) -> None:
    top.unlink() if top.suffix else shutil.rmtree(top)


def _hints(modules: dict[str, Module]) -> Iterator[str]:
    for package in _uncovered_packages(modules):
        if any(not isinstance(getattr(node, "value", None), ast.Constant) for node in parse(package.data).body):
            yield f"note: the copy of {package.relative_path} is empty, since the machine imports nothing from it."
    reaching = re.compile(rb"\b(__file__|import_module|__import__|resources|pkgutil)\b")
    if names := [each.name for each in modules.values() if reaching.search(each.data)]:
        yield (
            f"note: the copy includes only what is loaded at import time. If a command in {', '.join(names)} opens a "
            "file or imports a module by name, add that yourself; see docs/migrations.md#the-copy"
        )


def _hints_on_wheel(name: str, directory: pathlib.Path) -> Iterator[str]:
    package = name.rpartition(".")[0]
    for path in _project_files(package, directory):
        text = path.read_text(errors="replace")
        if "setuptools" in text and re.search(r"\bpackages *= *\[", text):
            yield (
                f"note: {_shown(path)} lists the packages explicitly. Let setuptools find them, or the copy will be "
                "missing from the wheel."
            )
        elif not package:
            yield f"note: if you build a wheel, add {name} to it in {_shown(path)}."


def _next_steps(copy: _Copy, home: Module) -> list[str]:
    name, attribute, version = copy.name, copy.attribute, copy.version
    package, _, last = name.rpartition(".")
    path = pathlib.Path(home.path)
    if home.spec.parent:
        path = _in_project(home.spec.parent, path.parent) / path.name
    return [
        f"Never edit the copy. Besides your change, add these lines to {_shown(path)}:",
        "",
        f"    from {package} import {last}" if package else f"    import {name}",
        "    from txraft import migration",
        "",
        f"    class {attribute}(...):",
        f"        version = {version + 1}",
        "",
        '        @migration  # To discard an old attribute or part: @migration(drop=["name"])',
        f"        def from_version_{version}(self, old: {last}.{attribute}) -> None:",
        "            ...  # Read `old`, and fill `self`. With a Database, make all schema changes here.",
    ]


def _shown(path: pathlib.Path) -> pathlib.Path:
    return path.relative_to(pathlib.Path.cwd()) if path.is_relative_to(pathlib.Path.cwd()) else path
