"""Finds, loads and validates the state machine plugin that `state_machine` in raft.conf names."""

from __future__ import annotations

import difflib
import os
import pkgutil
import re
import sys
import typing
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from importlib import import_module
from operator import attrgetter
from pathlib import Path
from typing import Any

import attrs
import twisted.plugins
from twisted.plugin import getPlugins
from zope.interface import implementer

from txraft import features
from txraft.config.keys import KEYS
from txraft.config_values import (
    INTERFACE,
    PORT,
    PORT_OR_OFF,
    PUBLIC_ADDRESS,
    Key,
    Kind,
    build_options,
    for_machine,
    plain_key,
    service_keys_attribute,
    service_keys_of,
    variables_in,
)
from txraft.core.machine_id import machine_id
from txraft.errors import CommandRefused, ConfigError
from txraft.interfaces import IStateMachine, IStateMachinePlugin, ITextPlugin
from txraft.user_code.libraries import locate


@implementer(IStateMachinePlugin)
@attrs.frozen
class NamedMachine:
    """
    A plugin that registers the typed class `module:Class` under a short name, and imports the class only when needed.
    """

    name: str
    description: str
    reference: str

    def load(self) -> IStateMachinePlugin:
        """Import the class, and return its plugin."""
        return _import_state_machine(self.reference)

    def build(self, options: dict[str, str]) -> IStateMachine:
        return self.load().build(options)

    def service(self, node: Any, machine: IStateMachine, options: dict[str, str]) -> Any:
        return self.load().service(node, machine, options)


def installed_state_machines(directories: Sequence[str] = ()) -> list[IStateMachinePlugin]:
    """
    Return all plugins, sorted by name, including those in `twisted/plugins` of the current directory and `directories`.
    """
    return _sorted([*_found_by_twisted(directories), *filter(IStateMachinePlugin.providedBy, _plugin_files()[0])])


def _found_by_twisted(directories: Sequence[str]) -> list[IStateMachinePlugin]:
    """Return the plugins in Twisted's cache. Unlike `_plugin_files`, this avoids importing other programs' plugins."""
    for directory in (os.getcwd(), *directories):
        plugins = os.path.join(directory, "twisted", "plugins")
        # Last in the path, so that nothing there can replace an installed plugin's file.
        if os.path.isdir(plugins) and plugins not in map(os.path.abspath, twisted.plugins.__path__):
            twisted.plugins.__path__.append(plugins)
            _import_from(directory)
    return _sorted(getPlugins(IStateMachinePlugin))


def _sorted(plugins: Iterable[IStateMachinePlugin]) -> list[IStateMachinePlugin]:
    return sorted({id(each): each for each in plugins}.values(), key=lambda plugin: (plugin.name, _origin(plugin)))


def find_state_machine(wanted: str, directories: Sequence[str] = ()) -> IStateMachinePlugin:
    """
    Return the plugin that `wanted` names.

    :param wanted: the name of an installed plugin, or `package.module:attribute`. Such a module needs no installation
        if it is in the current directory.
    :param directories: further places to look, in order. Each is added to `sys.path` only if the state machine hasn't
        been found yet, since that could change what the machine imports. `raftctl` passes none, because it may run as
        root.
    :raises ConfigError: no plugin has this name, or several have it, or the module can't be imported.
    """
    if ":" in wanted:
        return _import_state_machine(wanted, directories)
    for directory in dict.fromkeys([os.getcwd(), *directories]):
        if matching := [plugin for plugin in _found_by_twisted([directory]) if plugin.name == wanted]:
            break
    else:
        installed = installed_state_machines()
        matching = [plugin for plugin in installed if plugin.name == wanted]
        for plugin in matching:
            _refuse_old_copy(plugin)
    # Prefer the user's plugin, which may have used this name before txraft did.
    matching = [plugin for plugin in matching if not isinstance(plugin, NamedMachine)] or matching
    if len(matching) > 1:
        origins = " and ".join(_origin(plugin) for plugin in matching)
        raise ConfigError(f"state_machine={wanted} is the name of {len(matching)} plugins; keep one of {origins}")
    if not matching:
        _explain_plugin_files(wanted)
        names = "".join(f"{name}, " for name in sorted({plugin.name for plugin in installed}))
        raise ConfigError(f"state_machine={wanted} is not installed; use {names}or module:Class for your own class")
    return matching[0].load() if isinstance(matching[0], NamedMachine) else matching[0]


def plugin_of(machine: object, name: str) -> IStateMachinePlugin:
    """
    Return the plugin for a typed class, or `machine` itself if it is already a plugin.

    :param name: how error messages refer to `machine`.
    :raises ConfigError: `machine` is neither, or the class can't be served.
    """
    if features.has_typed_classes() and features.is_machine(machine):
        return features.TypedPlugin(typing.cast(typing.Any, machine))
    if isinstance(machine, type) and IStateMachinePlugin.implementedBy(machine):
        raise ConfigError(f"{name} is a class, but a plugin is an instance; {_instantiate(machine)}, and name that")
    if not IStateMachinePlugin.providedBy(machine):
        raise ConfigError(
            f"{name} is not a plugin; name a subclass of txraft.Machine, or an object that provides IStateMachinePlugin"
        )
    return machine


def id_of(plugin: IStateMachinePlugin) -> str:
    """Return the id of the plugin's state machine, with which its data is labelled."""
    return machine_id(plugin.name, getattr(plugin, "version", None))


def declared_keys(plugin: IStateMachinePlugin) -> Mapping[str, Key] | None:
    """
    Return the plugin's keys in raft.conf, or None if it declares none. See `Plugin.keys`.

    :raises ConfigError: the declaration is wrong.
    """
    from txraft.frontend import Plugin

    keys = plugin.keys if isinstance(plugin, Plugin) else None
    for name, key in (keys or {}).items():
        if not isinstance(key, Key) or not name.startswith(f"{plugin.name}_") or name in KEYS:
            raise ConfigError(
                f"the plugin {plugin.name} can't declare {name}; each of its `keys` must be a Key, have a name that "
                f"begins with {plugin.name}_, and differ from the server's keys"
            )
        if not isinstance(key.kind, Kind) or not isinstance(key.default, str | None):
            raise ConfigError(
                f"the plugin {plugin.name} can't declare {name}; give it a kind from txraft.frontend.options, and its "
                'default as text or None, as in Key(PORT, "8900", "Port for clients.")'
            )
    return keys


def check_service_keys(plugin: IStateMachinePlugin, options: Mapping[str, str]) -> None:
    """
    Validate the plugin's `service_keys` attribute.

    An older plugin may use that attribute name for something else, so it is checked only if it resembles a list of
    keys.

    :raises ConfigError: it is a single string, or contains a name that can't be a key of this plugin.
    """
    listed, prefix = service_keys_attribute(plugin), plain_key(f"{plugin.name}_")
    names = listed if isinstance(listed, Set | list | tuple) else [listed] if isinstance(listed, str) else []
    declared = declared_keys(plugin)
    known = {*map(plain_key, [*(declared or ()), *options])}
    plain = sorted(plain_key(str(name)) for name in names)
    if not any(name.startswith(prefix) or name in KEYS or _closest_key(name, known, prefix) for name in plain):
        return
    start = f"service_keys of the plugin {plugin.name}"
    if isinstance(listed, str):
        raise ConfigError(f'{start} is a string; write a set of names, such as {{"{prefix}token", "{prefix}debug"}}')
    for name in plain:
        # Python joins two strings that have no comma between them.
        parts = re.split(f"(?<=[^_])(?={re.escape(prefix)})", name)
        if name not in known and not known.isdisjoint(parts):
            raise ConfigError(f"{start} has {name!r}; is a comma missing after {parts[0]}?")
        is_valid = re.fullmatch(re.escape(prefix) + r"[^\s,*?]+", name) if declared is None else name in known
        if name in KEYS or not is_valid:
            meant = _closest_key(name, known, prefix)
            advice = f"did you mean {meant}?" if meant else f"list full names, which begin with {prefix}"
            raise ConfigError(f"{start} has {name!r}, which isn't one of its keys; {advice}")


def _closest_key(name: str, known: Iterable[str], prefix: str) -> str:
    """Return the key in `known` of which `name` may be a misspelling, even with a wrong or missing prefix; else ""."""
    endings = {each.removeprefix(prefix): each for each in known}
    for ending in (name.removeprefix(prefix), name.partition("_")[2]):
        if similar := difflib.get_close_matches(ending, endings, n=1, cutoff=0.75):
            return endings[similar[0]]
    return ""


def service_keys_warnings(plugin: IStateMachinePlugin, options: Mapping[str, str]) -> Iterator[str]:
    """
    Yield warnings if `service_keys` is ignored, or seems to have a typo that can't be confirmed without declared keys.
    """
    listed, prefix = service_keys_of(plugin), plain_key(f"{plugin.name}_")
    if not listed and service_keys_attribute(plugin):
        yield (
            f"txraft ignores {type(plugin).__name__}.service_keys, since it isn't a set of keys that begin with "
            f"{prefix}. If it has another purpose, rename it."
        )
    given = {*map(plain_key, options)}
    for name in sorted(listed - given) if declared_keys(plugin) is None else ():
        if meant := _closest_key(name, given - listed, prefix):
            yield (
                f"service_keys has {name}, but the settings have {meant}, which therefore counts as code, and whose "
                "value is stored on disk. If they are the same key, correct the typo in the plugin or in the settings."
            )


def counted_values(plugin: IStateMachinePlugin, options: Mapping[str, str]) -> dict[str, str]:
    """
    Return the plugin's settings that count as part of its code, so that changing one is a deployment.

    Numbers are normalized, so that equal values have equal text. A declared key is omitted while it has its default,
    which is already part of the plugin's source.
    """
    declared, values = declared_keys(plugin) or {}, {}
    for name, text in _counted_texts(plugin, options).items():
        if (key := declared.get(name)) is None:
            values[name] = text
        elif (
            key.default is None
            or variables_in(key.default)
            or _normalized_text(key, text) != _normalized_text(key, key.default)
        ):
            values[name] = _normalized_text(key, text)
    return values


def counted_variables(plugin: IStateMachinePlugin, options: Mapping[str, str]) -> dict[str, str | None]:
    """
    Return the environment variables used in the settings that count as plugin code (see `counted_values`), with their
    values; None for an unset variable.
    """
    texts = _counted_texts(plugin, options).values() if declared_keys(plugin) else ()
    return {name: os.environ.get(name) for text in texts for name in variables_in(text)}


def _counted_texts(plugin: IStateMachinePlugin, options: Mapping[str, str]) -> dict[str, str]:
    """Return the text of each plugin key that is set or has a default, except for service keys, ports and addresses."""
    declared = declared_keys(plugin) or {}
    texts = {name: key.default for name, key in declared.items() if key.default is not None} | {**options}
    addresses = [f"{plugin.name}_port", f"{plugin.name}_interface"]
    addresses += [name for name, key in declared.items() if key.kind in (PORT, PORT_OR_OFF, INTERFACE, PUBLIC_ADDRESS)]
    return {name: text for name, text in sorted(build_options(plugin, texts).items()) if name not in addresses}


def _normalized_text(key: Key, text: str) -> str:
    """
    Return the normalized text of a declared key. Only numbers are parsed, since other `repr`s may vary by process.
    """
    try:
        value = key.kind.parse(text := key.expanded(text))
    except Exception:
        # Defaults haven't been validated, and a plugin's own value type may raise anything.
        return text
    return repr(value) if type(value) in (bool, int, float) else text


def command_from_text(plugin: IStateMachinePlugin, options: dict[str, str], text: str) -> bytes:
    """
    Convert the text that an operator has typed into a command for the plugin's state machine.

    :raises CommandRefused: the plugin doesn't accept commands as text, or rejects this text.
    """
    if not ITextPlugin.providedBy(plugin):
        raise CommandRefused(
            f"the state machine {plugin.name} takes no commands as text: its plugin doesn't provide ITextPlugin"
        )
    try:
        with for_machine():
            command: bytes = plugin.command_from_text(text, build_options(plugin, options))
    except ValueError as error:
        raise CommandRefused(f"not a command for the state machine {plugin.name}: {error}") from error
    return command


def _import_from(directory: str) -> None:
    # Scripts such as twistd don't import from the current directory. Last in the path, so that nothing there can
    # replace another module. An empty entry doesn't count, because it would follow the user's `os.chdir`.
    if directory not in sys.path:
        sys.path.append(directory)


def _instantiate(plugin_class: type) -> str:
    return f"add the line `plugin = {plugin_class.__name__}()` to its file"


def _plugin_files() -> tuple[list[Any], dict[str, str]]:
    """
    Import every file in `twisted/plugins`. Return the values that they define, and an error message per broken file.
    A message's key is the file's absolute path, without the suffix if the file is a module.

    This bypasses Twisted's discovery, which skips files with a hyphen in their name, and whose `dropin.cache` misses
    changes in the modules that a file imports.
    """
    values: list[Any] = []
    broken = {}
    for directory in twisted.plugins.__path__:
        # Twisted's own files need packages that may be missing.
        skipped = ("twisted_", "cred_") if directory == os.path.dirname(twisted.plugins.__file__) else ()
        for name in [found.name for found in pkgutil.iter_modules([directory]) if not found.name.startswith(skipped)]:
            try:
                values += vars(import_module(f"twisted.plugins.{name}")).values()
            except (Exception, SystemExit) as error:
                problem = f"twisted.plugins.{name} can't be imported: {type(error).__name__}: {error}"
                broken[os.path.abspath(os.path.join(directory, name))] = problem
        for path in Path(directory).glob("[!.]*.*.py"):
            broken[os.path.abspath(path)] = f"{path} has a dot in its name; rename it"
    return values, broken


def _refuse_old_copy(plugin: IStateMachinePlugin) -> None:
    """
    Check a plugin that Twisted didn't find, because its file may be an old copy, such as meter-old.py of meter.py.

    :raises ConfigError: a file beside it can't be imported, and has the plugin's name or the start of the copy's name.
    """
    origin = os.path.abspath(_origin(plugin))
    for path, problem in _plugin_files()[1].items():
        # mail.py is unrelated to mailer-tickets.py.
        is_prefix = origin.startswith(path) and not origin[len(path) :][:1].isalpha()
        if is_prefix or path == os.path.join(os.path.dirname(origin), plugin.name):
            raise ConfigError(f"state_machine={plugin.name}: {problem}. Fix that file; {origin} may be an old copy")


def _explain_plugin_files(wanted: str) -> None:
    """
    Look in the plugin files for the reason why no plugin is named `wanted`. Return normally if none is found.

    :raises ConfigError: a class with that name isn't registered correctly, or a file can't be imported.
    """
    values, broken = _plugin_files()
    for value in values:
        kind = value if isinstance(value, type) else type(value)
        if getattr(kind, "name", None) == wanted:
            is_marked = IStateMachinePlugin.implementedBy(kind)
            advice = _instantiate(kind) if is_marked else "decorate it with `@implementer(IStateMachinePlugin)`"
            raise ConfigError(
                f"state_machine={wanted}: {_origin(value)} has the class {kind.__name__}, but Twisted finds only "
                f"an instance that provides IStateMachinePlugin; {advice}"
            )
    if problem := next(iter(broken.values()), ""):
        raise ConfigError(f"state_machine={wanted} is not installed, perhaps because {problem}")


def _import_state_machine(wanted: str, directories: Sequence[str] = ()) -> IStateMachinePlugin:
    module, _, attribute = wanted.partition(":")
    searched = [*dict.fromkeys([os.getcwd(), *directories])]
    for directory in searched:
        _import_from(directory)
        # Python treats any directory as a namespace package, without an origin, such as `bank` in
        # `--config bank/raft.conf`.
        if getattr(locate(module), "origin", None):
            break
    try:
        plugin = attrgetter(attribute)(import_module(module))
    except Exception as error:
        # The module may raise anything while it is imported.
        why = _file_path_advice(error, module, attribute) or _why_not_imported(error, module, searched)
        raise ConfigError(f"state_machine={wanted} can't be imported: {why}") from error
    return plugin_of(plugin, f"state_machine={wanted}")


def _file_path_advice(error: Exception, module: str, attribute: str) -> str:
    """
    If the import failed because `module` is a file path, return advice on what to write instead. Otherwise return "".
    """
    is_missing = isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}.")
    if not (module.endswith(".py") or "/" in module) or not (is_missing or module.startswith(".")):
        return ""
    path = os.path.relpath(module.removesuffix(".py") or ".")
    if all(step.isidentifier() for step in path.split("/")):
        return f"name the module, and not its file: {path.replace('/', '.')}:{attribute}"
    return f"name the module, and not its file: {os.path.basename(path)}:{attribute}, with its directory in PYTHONPATH"


def _why_not_imported(error: Exception, module: str, searched: Sequence[str]) -> str:
    package = module.partition(".")[0]
    if isinstance(error, ModuleNotFoundError) and error.name == package:
        places = " or ".join(searched)
        return f"there is no module {package} in {places}, and none is installed; run this command in its directory"
    return f"{type(error).__name__}: {error}"


def _origin(plugin: object) -> str:
    """Return the path of the file that registers `plugin`, or the name of its class if no file does."""
    for name, module in sorted(sys.modules.items()):
        if name.startswith("twisted.plugins.") and any(value is plugin for value in vars(module).values()):
            return str(module.__file__)
    return f"{type(plugin).__module__}.{type(plugin).__qualname__}"
