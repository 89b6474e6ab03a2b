"""
Finds a state machine's dependencies: the files that count as its code, although its fingerprint doesn't cover them.

These are the user's modules that are loaded by importing the machine or are reachable through import statements, and
the files that the import reads but doesn't write. As with the fingerprint, anything that only a `@migration` needs is
excluded.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import re
import stat
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

import attrs
import msgspec

from txraft.user_code import staleness
from txraft.user_code.fingerprint import OVERWRITTEN, Code, code_of, hash_of_source, read_module
from txraft.user_code.import_trace import DataFile, FileManifest, ImportTrace, TraceRequest, trace_import
from txraft.user_code.layout import ProjectLayout
from txraft.user_code.libraries import locate
from txraft.user_code.loaded import globals_of, import_record_of
from txraft.user_code.modules import Module, imports_outside_functions, is_own, with_imports, with_packages
from txraft.user_code.originals import HEAD, original_of
from txraft.user_code.overlay import mode_of, read_real
from txraft.user_code.references import SCRIPTS, modules_in, obstacle_of, reference_to

MAX_NAMES = 100
"""
The maximum number of dependencies that are tracked by name, since servers exchange the names. The rest share one hash.
"""
OTHERS = "other files"
_SALT_ROUNDS = 30_000
"""
The PBKDF2 rounds for a salted hash, about 10 ms.

Each server start spends that time on every data file and plugin key, and once more if the code has an alias (the hashes
of txraft 0.7 on Python 3.15; see `Code.alias`).
"""
_TOO_MANY = (
    f"the state machine imports or reads more than {MAX_NAMES} other files. All count as code, but messages refer to "
    f'those beyond that number as "{OTHERS}"; reduce the imports of its module and its package'
)

_PURE = re.compile(
    r"(__future__|abc|attrs|base64|bisect|collections|contextlib|copy|dataclasses|datetime|decimal|enum|fractions"
    r"|functools|hashlib|heapq|itertools|json|math|msgspec|operator|random|re|string|struct|time|txraft|typing|uuid|zope)\b"
)
"""Matches the libraries that can't be used to read the user's files, so that importing them needs no trial import."""
_WRITTEN = (".log", ".out", ".pid", ".lock", ".tmp", ".db", ".sqlite", ".sqlite3")
"""The suffixes of files that a running program probably writes, and that therefore aren't treated as code."""
_IMPURE = re.compile(rb"(?<!def )(?<![.\w])(open|exec|eval|input|__import__)\s*[(,)]|__(file|loader|spec|builtins)__")


@attrs.frozen
class Dependencies:
    """
    The modules and data files that a state machine class needs, but that its fingerprint doesn't cover.

    `hashes` maps each file name to its unsalted hash. `hashes_of_0_6` has the hashes that txraft 0.6 would find.
    """

    modules: dict[str, Module]
    files: list[DataFile]
    hashes: dict[str, str]
    hashes_of_0_6: dict[str, str]

    def record_in(self, code: Code) -> None:
        """Store in `code` the salted hashes by which servers compare these files."""
        salted = {name: _salted(name, digest, code.salt) for name, digest in self.hashes.items()}
        changes = dict.fromkeys(salted, "") | self.hashes_of_0_6
        for known, wanted in (code.dependencies, salted), (code.changes_for_0_6, changes):
            if known != wanted:
                known.clear()
                known.update(wanted)


@attrs.frozen
class Source:
    """
    The modules and data files of a state machine, read at the server's start in order to archive them for replays.

    :ivar modules: the user's modules that the machine may import, by name. The first defines the machine's class.
    :ivar other_modules: the other modules of the user's packages.
    :ivar absent: imported names for which no module exists, such as a missing optional library.
    :ivar file_manifest: which files the project has; None if that is unknown.
    :ivar dependencies: for the fingerprint of each class and of its alias, the needed files that it doesn't cover.
    :ivar failure: an error message if a child process can't build the machine from these files; otherwise empty.
    :ivar stale: an error message if these files differ from the code that this process has imported; otherwise empty.
    """

    modules: dict[str, Module]
    other_modules: dict[str, Module]
    absent: frozenset[str]
    files: list[DataFile]
    file_manifest: FileManifest | None
    dependencies: dict[str, Dependencies]
    failure: str
    stale: str
    warnings: list[str]


def source_of(kind: Any) -> Source:
    """
    Return the modules and data files of one state machine class, which must be defined in one of the user's files.
    """
    code = code_of(kind)
    assert code is not None
    return gather([(kind, code)])


def gather(
    machines: Sequence[tuple[Any, Code]],
    options: dict[str, str] | None = None,
    data_dir: str = "",
    may_import: bool = True,
) -> Source:
    """
    Read all modules and data files of a state machine, so that they can be archived and compared between servers.

    `machines` contains a class and the old classes that it migrates from, or one plugin to build with `options`. This
    fills in each `Code`'s missing dependency hashes, and may block while a child process runs a trial import.

    :param may_import: if False, only parse the source. Files changed since the import then cause only a warning.
    """
    (wanted, newest), root = machines[0], machines[0][1].files[0]
    references = {code.fingerprint: found for kind, code in machines if (found := reference_to(kind))}
    plugin = [] if options is None else [type(wanted).__module__]
    starts = [*(name for each in references.values() for name in modules_in(each)), *plugin]
    graph = _Graph([each for _, code in machines for each in code.files], starts)
    request = TraceRequest([*graph.modules.values()], references, options, data_dir)
    trace = _trace_of(machines, graph, request, may_import)
    graph.add_loaded(trace)
    early = trace.early or trace
    stale, overwritten = _compare_with_files(graph.modules.values(), early, request) if may_import else ("", {})
    if not may_import:
        trace.warnings += filter(None, map(staleness.why_stale, graph.modules.values()))

    def needs(code: Code, form: Code, trace: ImportTrace) -> tuple[dict[str, Module], list[DataFile], dict[str, str]]:
        # A package's `__init__.py` may import the newest class, but that doesn't make old classes depend on it.
        names = graph.reach(code, plugin, trace.loads, avoided={root.name} - code.modules.keys())
        modules = {name: graph.modules[name] for name in sorted(names - code.modules.keys())}
        files = [each for each in trace.files if each.readers & {*names, code.fingerprint}]
        hashes = _hashes(modules.values(), files, overwritten, form, root.name)
        original = original_of(code.files[0].name)
        return modules, files, original.dependency_hashes(hash_of, hashes) if original else hashes

    dependencies, warnings = {}, [*trace.warnings]
    for code, form in [(each, form) for _, each in machines for form in each.forms]:
        modules, files, hashes = needs(code, form, trace)
        old_hashes = needs(code, form, early)[2] if trace.early else hashes
        dependencies[form.fingerprint] = Dependencies(modules, files, hashes, old_hashes)
        if not form.dependencies:
            dependencies[form.fingerprint].record_in(form)
    if OTHERS in newest.dependencies:
        warnings.append(_TOO_MANY)
    other_modules = {name: each for name, each in trace.modules.items() if name not in graph.modules}
    absent = frozenset(graph.absent - graph.modules.keys())
    warnings += map(staleness.overwritten, overwritten)
    files, manifest = trace.files, trace.file_manifest
    return Source(graph.modules, other_modules, absent, files, manifest, dependencies, trace.failure, stale, warnings)


def _trace_of(
    machines: Sequence[tuple[Any, Code]], graph: _Graph, request: TraceRequest, may_import: bool
) -> ImportTrace:
    wanted, newest = machines[0]
    if newest.fingerprint not in request.machines:
        return ImportTrace(failure=obstacle_of(wanted))
    if graph.is_plain({code.files[0].name for _, code in machines}):
        return ImportTrace(file_manifest=FileManifest())
    return trace_import(request) if may_import else _named_files(request)


def _named_files(request: TraceRequest) -> ImportTrace:
    """
    Estimate what an import uses, without running it: the user's packages, and the files whose names occur in the
    source.

    Only files inside a package count as code, since logs and settings are kept elsewhere. Secrets are excluded.
    """
    layout = ProjectLayout(request.modules, os.getcwd(), request.data_dir)
    files = []
    for path in layout.named_files(()):
        if not is_secret(path, request.modules[0]) and not path.endswith((".py", *_WRITTEN)):
            readers = frozenset(request.machines if layout.is_in_package(path) else ())
            with contextlib.suppress(OSError):
                files.append(DataFile(layout.name_of(path, path), path, read_real(path), readers))
    modules = {each.name: each for each in layout.other_modules()}
    return ImportTrace(
        modules=modules, files=files, file_manifest=FileManifest(os.getcwd(), {}, {}, layout.neighbours())
    )


def is_secret(path: str, module: Module) -> bool:
    """
    Return whether a file has stricter read permissions than the source of `module`, which suggests that it is a secret.
    """
    return bool(mode_of(path) and mode_of(module.path) & ~mode_of(path) & (stat.S_IRGRP | stat.S_IROTH))


def with_keys(code: Code, values: Mapping[str, str]) -> Code:
    """Return a copy of `code` with salted hashes of a plugin's configuration `values`, which may include passwords."""
    # Append "=", so that a key ending in ".py" isn't mistaken for a module, whose hash would get no salt.
    keys = {name: _salted(f"{name}=", hash_of("", ascii(value).encode()), code.salt) for name, value in values.items()}
    return attrs.evolve(code, keys=keys, alias=code.alias and with_keys(code.alias, values))


@functools.cache
def _salted(name: str, digest: str, salt: bytes) -> str:
    """
    Return the salted form of a dependency's hash, which is stored in logs and backups. Python modules aren't salted.

    The file may contain a password. With the salt, guesses can't be tested against the hash without the source, and
    only slowly with it. All data files are salted, not just the secret ones, since their permissions may differ between
    hosts.
    """
    if name.endswith(".py"):
        return digest
    salted = hashlib.pbkdf2_hmac("sha256", digest.encode(), salt + name.encode(), _SALT_ROUNDS)
    return OVERWRITTEN * digest.startswith(OVERWRITTEN) + salted.hex()[:12]


def hash_of(name: str, data: bytes, for_alias: bool = False) -> str:
    """Return the unsalted hash of a dependency. For Python source, it ignores comments and formatting."""
    return hash_of_source(data, for_alias) if name.endswith(".py") else hashlib.sha256(data).hexdigest()[:12]


def _hashes(
    modules: Iterable[Module], files: Iterable[DataFile], overwritten: Mapping[str, str], own: Code, newest: str
) -> dict[str, str]:
    """
    Return the hash of each module and data file that a class depends on, keyed by a path that is the same on all hosts.

    `own` is the code of that class, and `newest` is the module of the current state machine class. Old code may have
    been copied into a package such as `v1` for a migration. The copy must compare equal to its original, so
    `v1/shop/rules.py` gets the key `shop/rules.py`.
    """
    modules = [each for each in modules if not each.data.startswith(HEAD.encode())]
    # Skip compiled modules, which differ between CPU architectures.
    modules = [each for each in modules if each.path.endswith(".py")]
    found = [(each.relative_path, hash_of_source(each.data, own.is_alias)) for each in modules]
    found = [each for each in found if each[1] != hash_of_source(b"")]
    for each in files:
        if values := overwritten.get(each.path):
            found.append((each.name, OVERWRITTEN + hash_of("", values.encode())))
        else:
            found.append((each.name, hash_of(each.name, each.data, own.is_alias)))
    prefix, original = own.files[0].name.split(".")[:-1], newest.split(".")[:-1]
    while prefix and prefix[-1:] == original[-1:]:
        del prefix[-1], original[-1]
    groups: dict[str, set[str]] = {}
    for name, digest in found:
        steps = name.split("/")
        steps = [*original, *steps[len(prefix) :]] if prefix and steps[: len(prefix)] == prefix else steps
        groups.setdefault("/".join(steps), set()).add(digest)
    # Give data files priority for individual names, since a host-specific file must be ignorable on its own.
    if rest := sorted(groups, key=lambda name: (name.endswith(".py"), name))[MAX_NAMES:]:
        groups[OTHERS] = {f"{name} {digest}" for name in rest for digest in groups.pop(name)}
    joined = {name: " ".join(sorted(digests)) for name, digests in sorted(groups.items())}
    return {
        name: OVERWRITTEN * (OVERWRITTEN in text) + hash_of("", text.encode()) if " " in text else text
        for name, text in joined.items()
    }


def _compare_with_files(
    modules: Collection[Module], trace: ImportTrace, request: TraceRequest
) -> tuple[str, dict[str, str]]:
    """
    Check whether the user's source or data files have changed since this process imported the state machine.

    Return a pair. The first item is an error message if the server must not start, and otherwise empty. The second maps
    each overwritten data file's path to the names and hashes of the variables that came from its old content.
    """
    if why := next(filter(None, map(staleness.why_stale, modules)), ""):
        return why, {}
    root = request.modules[0]
    # The content of these files at import time wasn't recorded, so only a fresh import can reveal a change.
    unknown = [(each.name, each.path) for each in modules if not import_record_of(each.name)]
    unknown += [(reader, each.path) for each in trace.files for reader in sorted(each.readers)]
    touched = [(name, path) for name, path in unknown if globals_of(name) and staleness.may_be_newer(path, root)]
    if not touched or trace.failure:
        return "", {}
    overwritten: dict[str, str] = {}
    data_files = {each.path for each in trace.files if not each.path.endswith(".py")}
    for name, key, value in _differing_values(msgspec.structs.replace(request, compared=[*dict(touched)])):
        for path in (path for reader, path in touched if reader == name):
            if path not in data_files or staleness.has_new_inode(root):
                return f"{staleness.replaced(path)}. A fresh import gives another {name}.{key.split()[0]}", {}
            overwritten[path] = f"{overwritten.get(path, '')} {key}={value}"
    return "", overwritten


def _differing_values(request: TraceRequest) -> Iterator[tuple[str, str, str]]:
    """
    Import the code again in a child process, to detect changed files. Yield (module, name, hash in this process) for
    each constant or function that differs between the two processes.
    """
    again = functools.cache(lambda: trace_import(request).values)
    for name, fresh in sorted(trace_import(request).values.items()):
        own, first = staleness.values_of(name), staleness.values_of(name, as_imported=True)
        # Skip values that differ between any two imports, such as `time.time()`.
        for key, each in fresh.items():
            if each not in (own.get(key, each), first.get(key)) and each == again().get(name, {}).get(key):
                yield name, key, own[key]


class _Graph:
    """
    The import graph of the user's modules. The first module defines the state machine.

    :ivar _likely: the names that `reach` will probably return, so that their modules are hashed while they are parsed.
        A wrong guess only costs time.
    """

    def __init__(self, files: Sequence[Module], starts: Collection[str]) -> None:
        self.modules = {each.name: each for each in files}
        self.absent: set[str] = set()
        self._root, self._seen = files[0].spec, {*SCRIPTS}
        self._likely = {each for name in (*self.modules, *starts) for each in with_packages(name)}
        self.add([*starts, *(name for each in files for name in (each.name, *each.imports))])

    def add(self, names: Iterable[str]) -> None:
        """Add these modules to the graph, with their parent packages and all user modules that they may import."""
        given = {*names}
        waiting = {each for name in given for each in with_packages(name)}
        while waiting := waiting - self._seen:
            self._seen.add(name := waiting.pop())
            if name not in self.modules:
                # A plugin's file may be in a directory that only the running program has added to its package.
                if (spec := locate(name) or globals_of(name).get("__spec__")) is None:
                    self.absent.add(name)
                elif spec.name == name and is_own(spec, self._root):
                    self.modules[name] = read_module(spec, will_hash=name in self._likely)
            if module := self.modules.get(name):
                waiting |= module.imports
                if name in self._likely:
                    stated = imports_outside_functions(module) if module.is_package else module.running_imports
                    self._likely.update(*map(with_packages, stated))

    def add_loaded(self, trace: ImportTrace) -> None:
        """Add the modules that a trial import has really loaded, since parsing the source misses dynamic imports."""
        names = {name for each in trace.loads.values() for name in each if name in trace.modules}
        self.add(names)
        unfound = {name: with_imports(trace.modules[name]) for name in sorted(names - self.modules.keys())}
        self.modules |= unfound
        self.add(name for each in unfound.values() for name in each.imports)
        self.absent |= trace.absent

    def is_plain(self, homes: Collection[str]) -> bool:
        """
        Return whether the user's code clearly reads no files, so that no slow trial import is needed to find them.

        All modules must be empty except `homes`, which define the state machine classes. Those may not use builtins
        such as `open`, and may import only libraries without file access, such as `math`.
        """
        for each in self.modules.values():
            others = [name for name in each.imports if self.modules.keys().isdisjoint(with_packages(name))]
            if not each.path.endswith(".py") or _IMPURE.search(each.data) or not all(map(_PURE.match, others)):
                return False
            if each.name not in homes and hash_of_source(each.data) != hash_of_source(b""):
                return False
        return True

    def reach(
        self, code: Code, starts: Iterable[str], loaded: Mapping[str, set[str]], avoided: Collection[str]
    ) -> set[str]:
        """
        Return the names of the user's modules that `code` and the modules in `starts` import, directly or indirectly.

        This excludes the modules in `avoided`, and those that only a migration needs. `loaded` is `ImportTrace.loads`.
        """
        seen: set[tuple[str, bool]] = set()
        waiting = {(name, True) for name in (*code.recipe.roots, *starts, *loaded.get(code.fingerprint, ()))}
        while waiting := waiting - seen:
            name, is_used = waiting.pop()
            seen.add((name, is_used))
            module = self.modules.get(name)
            if name and name not in avoided:
                # Python loads a module's parent packages, but no command calls their functions, such as `create_app`.
                waiting.add((name.rpartition(".")[0], is_used and name in self.absent))
            if module is not None and name not in avoided:
                loads = loaded.get(name, set())
                stated = module.running_imports
                if not is_used and name not in code.modules:
                    called = {each for each in stated if each in loads or each.rpartition(".")[0] in loads}
                    stated = imports_outside_functions(module) | called
                waiting |= {(each, True) for each in stated | (loads - module.imports)}
        return {name for name, _ in seen if name in self.modules and name not in avoided}
