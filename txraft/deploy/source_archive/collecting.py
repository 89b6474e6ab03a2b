"""Collects the contents of a source archive: the running state machine's files, and how to build it from them."""

from __future__ import annotations

import decimal
import os
from typing import Any

from txraft.config.keys import Config
from txraft.config.plugins import counted_values, counted_variables
from txraft.config_values import build_options
from txraft.deploy.rules.own_code import wants_protection
from txraft.deploy.source_archive.archives import FORMAT, KEYS, SALTED, Manifest
from txraft.errors import CannotStart
from txraft.interfaces import IComparedMachine, IStateMachine
from txraft.machine_extras import ClassPlugin, MachineExtras
from txraft.user_code.dependencies import Source, gather, with_keys
from txraft.user_code.fingerprint import Code, code_of
from txraft.user_code.layout import real_path
from txraft.user_code.references import reference_to

_sources: dict[object, Source] = {}


def codes_of(plugin: object, machine: IStateMachine) -> list[Code]:
    """
    Return the source and fingerprint of a state machine's class, and of each old class that it migrates from.

    The list is empty if the machine has no source file, or the plugin opts out of protection.
    """
    if isinstance(plugin, ClassPlugin) and isinstance(machine, MachineExtras) and machine.running_class is not None:
        return [code for _, code in plugin.class_codes()]
    code = code_of(type(machine)) if wants_protection(plugin, machine) is not False else None
    return [code] if code else []


def complete_codes(plugin: object, machine: IStateMachine, config: Config) -> None:
    """
    Hash the modules and data files that a state machine depends on, so that servers can compare their code.

    The hashes go into the cached `Code` of its class, and of each old class that it migrates from. Call this before the
    Raft node is created.

    :raises CannotStart: the source files on the disk differ from the code that this process has imported.
    """
    codes = codes_of(plugin, machine)
    data_dir = os.path.abspath(config.data_dir)
    # A plugin without digests may not be written to tolerate a second import, so skip the trial import. It is then
    # imported again only after its code has changed.
    may_import = IComparedMachine.providedBy(machine)
    if codes and (why := _source_of(plugin, codes, config.machine_options, data_dir, may_import).stale):
        raise CannotStart(why)
    # Hashing the keys is slow, so fill the cache now, while this may still be running outside the reactor thread.
    keyed_code(plugin, codes, config.machine_options)


def keyed_code(plugin: Any, codes: list[Code], options: dict[str, str]) -> Code | None:
    """
    Return a plugin's code with hashes of its configuration values, so that a changed value counts as changed code.

    None for an unprotected plugin, and for a typed machine, which has no configuration keys.
    """
    if not codes or isinstance(plugin, ClassPlugin):
        return None
    return with_keys(codes[0], counted_values(plugin, options))


def _source_of(
    plugin: object, codes: list[Code], options: dict[str, str], data_dir: str = "", may_import: bool = True
) -> Source:
    """
    Return the modules and data files of a state machine. They are cached, since a deployment may replace the files.
    """
    if isinstance(plugin, ClassPlugin):
        if plugin.machine not in _sources:
            _sources[plugin.machine] = gather(plugin.class_codes(), None, data_dir)
        return _sources[plugin.machine]
    options = build_options(plugin, options)
    key = type(plugin), codes[0].files, *sorted(options.items())
    if key not in _sources:
        _sources[key] = gather([(plugin, codes[0])], options, data_dir, may_import)
    # Update the hashes on each call, since the files that a plugin reads may depend on its options.
    for form in codes[0].forms:
        _sources[key].dependencies[form.fingerprint].record_in(form)
    return _sources[key]


def collect(plugin: Any, codes: list[Code], options: dict[str, str]) -> tuple[Manifest, Source]:
    """Return the index and the files for a source archive of the running code, which later replays use."""
    wanted = plugin.machine if isinstance(plugin, ClassPlugin) else plugin
    source = _source_of(plugin, codes, options)
    reference = reference_to(wanted)
    modules = sorted((source.modules | source.other_modules).items()) if reference else []
    home = codes[0].files[0]
    context = decimal.getcontext()
    forms = [form for code in codes for form in code.forms]
    keyed = keyed_code(plugin, codes, options)
    manifest = Manifest(
        format=FORMAT,
        codes={code.fingerprint: code.recipe for code in codes},
        machine=reference,
        obstacle="" if reference else source.failure,
        options=dict(sorted(build_options(plugin, options).items())),
        decimals=(context.prec, context.rounding, sorted(kind.__name__ for kind, on in context.traps.items() if on)),
        files={name: each.relative_path for name, each in modules},
        home=(home.name, home.path),
        absent=sorted(source.absent),
        dependencies={code.fingerprint: code.dependencies_of_0_6 for code in forms}
        | {code.fingerprint + SALTED: dict(code.dependencies) for code in forms}
        | {code.fingerprint + KEYS: code.keys or {} for code in (keyed.forms if keyed else ())},
        paths={name: real_path(each) for name, each in modules},
        data={each.path: f"txraft.data/{at}/{os.path.basename(each.path)}" for at, each in enumerate(source.files)},
        surroundings=source.file_manifest,
        aliases={code.alias.fingerprint: code.fingerprint for code in codes if code.alias},
        variables=counted_variables(plugin, options) if keyed else {},
    )
    return manifest, source
