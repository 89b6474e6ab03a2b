"""Gathers what another process needs to make this server's machine: the modules, and how to find the class in them."""

from __future__ import annotations

import decimal
import functools
import sys
import types
import typing
from collections.abc import Iterator
from operator import attrgetter
from typing import Any

import attrs

from txraft.interfaces import IComparedMachine, IStateMachine
from txraft.server.kept_source.copies import FORMAT, Manifest, Reference
from txraft.typed.model.stores import fingerprinted
from txraft.typed.plugin import TypedPlugin
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.versions.migration import lineage_of
from txraft.user_code.fingerprint import Code, Module, code_of, is_users, read_module, with_packages
from txraft.user_code.libraries import locate

_SCRIPTS = ("__main__", "__mp_main__")


@attrs.frozen
class Source:
    """
    The user's modules, as they were at the start.

    :ivar modules: by name. The first one has the machine's class.
    :ivar absent: see `Manifest`.
    """

    modules: dict[str, Module]
    absent: frozenset[str]


def codes_of(plugin: object, machine: IStateMachine) -> list[Code]:
    """Return the code of a machine, and that of each old class. Empty: it has no source or no digests."""
    if isinstance(plugin, TypedPlugin) and isinstance(machine, TypedStateMachine):
        classes = [plugin.machine, *(each.old for each in lineage_of(plugin.machine).migrations)]
        return [*filter(None, map(fingerprinted, classes))]
    code = code_of(type(machine)) if IComparedMachine.providedBy(machine) else None
    return [code] if code else []


def collect(plugin: object, codes: list[Code], options: dict[str, str]) -> tuple[Manifest, Source]:
    """
    Return the manifest and the modules of a copy.

    Modules that a fingerprint covers were read already. The others are read now, and only once in a process.
    """
    wanted = plugin.machine if isinstance(plugin, TypedPlugin) else plugin
    reference = _reference_to(wanted)
    files = tuple(each for code in codes for each in code.files)
    source = _with_imports(
        wanted if isinstance(plugin, TypedPlugin) else type(plugin),
        files,
        tuple(_modules_in(reference)) if reference else (),
    )
    context = decimal.getcontext()
    manifest = Manifest(
        format=FORMAT,
        codes={code.fingerprint: code.recipe for code in codes},
        machine=reference,
        obstacle="" if reference else _obstacle(wanted),
        options=dict(sorted(options.items())),
        decimals=(context.prec, context.rounding, sorted(kind.__name__ for kind, on in context.traps.items() if on)),
        files={name: each.relative_path for name, each in sorted(source.modules.items()) if reference},
        home=(files[0].name, files[0].path),
        absent=sorted(source.absent),
        further={code.fingerprint: code.further for code in codes},
    )
    return manifest, source


@functools.cache
def _with_imports(kind: object, files: tuple[Module, ...], further: tuple[str, ...]) -> Source:
    """
    Add what a fingerprint ignores, but an import needs: packages, and the imports of migrations.

    :param kind: only for the cache. A class that was imported anew has a new source.
    """
    modules = {each.name: each for each in files}
    root, absent = files[0].spec, set()
    waiting = {name for each in (*modules, *further) for name in with_packages(each)}
    waiting.update(*(each.imports for each in files))
    seen = {*modules, *_SCRIPTS}
    while waiting := waiting - seen:
        seen.add(name := waiting.pop())
        # A plugin's file may be in a directory that only the running program has added to its package.
        spec = locate(name) or (getattr(sys.modules.get(name), "__spec__", None) if name in further else None)
        if spec is None:
            absent.add(name)
        elif spec.name == name and is_users(spec, root):
            modules[name] = read_module(spec)
            waiting |= modules[name].imports
    return Source(modules, frozenset(absent))


def _modules_in(reference: Reference) -> Iterator[str]:
    yield reference.module
    for each in reference.arguments:
        yield from _modules_in(each)


def _reference_to(wanted: Any) -> Reference | None:
    """Return how to import a class, one with type arguments, or a plugin. None: that is impossible."""
    if (origin := typing.get_origin(wanted)) is not None:
        base = Reference("typing", "Union") if origin in (types.UnionType, typing.Union) else _reference_to(origin)
        arguments = [*map(_reference_to, typing.get_args(wanted))]
        if base is not None and all(arguments):
            return Reference(base.module, base.attribute, tuple(filter(None, arguments)))
    elif wanted is types.NoneType:
        return Reference("types", "NoneType")
    elif isinstance(wanted, type) and _is_at(wanted.__module__, wanted.__qualname__, wanted):
        return Reference(wanted.__module__, wanted.__qualname__)
    kind = origin or (wanted if isinstance(wanted, type) else type(wanted))
    if kind.__module__ in _SCRIPTS:
        return None
    for name in sorted([*sys.modules], key=lambda name: (name != kind.__module__, name)):
        module = sys.modules.get(name)
        # Not `vars`, which would load a lazy module.
        space = object.__getattribute__(module, "__dict__") if issubclass(type(module), types.ModuleType) else {}
        for attribute, value in [*space.items()] if name not in _SCRIPTS else ():
            if value is wanted:
                return Reference(name, attribute)
    # The plugin has no name, because the program has created it inline. If it has no attributes, a new instance is
    # equivalent.
    is_plain = kind is type(wanted) and getattr(wanted, "__dict__", None) == {}
    if is_plain and _is_at(kind.__module__, kind.__qualname__, kind):
        return Reference(kind.__module__, kind.__qualname__, is_called=True)
    return None


def _is_at(module: str, attribute: str, wanted: object) -> bool:
    try:
        return module not in _SCRIPTS and attrgetter(attribute)(sys.modules[module]) is wanted
    except (KeyError, AttributeError):
        return False


def _obstacle(wanted: Any) -> str:
    is_class = isinstance(typing.get_origin(wanted) or wanted, type)
    kinds = [wanted, *typing.get_args(wanted)] if is_class else [type(wanted)]
    for kind in kinds:
        if getattr(kind, "__module__", "") in _SCRIPTS:
            return (
                f"{kind.__name__} is defined in the program's script (__main__), which no other process can import; "
                "move it to a module of its own"
            )
    what = kinds[0].__name__ if is_class else f"the plugin {kinds[0].__name__}"
    return f"{what} has no name that another process can import; define it at the top level of a module"
