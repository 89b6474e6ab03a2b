"""
Records the settings of an embedded server, so that the command-line tools can find them.

A program names its state machine in code, and may pass all its settings as arguments. So at each start, an embedded
server writes its effective settings to `embedded.conf` in its data directory. That file is valid for `--config`, and it
also supplies the state machine for a raft.conf that doesn't name one.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence

from txraft.config.keys import KEYS, Config
from txraft.config.reading import load_config
from txraft.config.sources import from_file
from txraft.config_values import PATH, in_quotes, plain_key
from txraft.util.atomic import replacing

FILE = "embedded.conf"


def as_overrides(settings: Mapping[str, object]) -> list[str]:
    """Convert keyword arguments to `key=value` overrides. None removes a key, or turns a port off."""
    return [f"{name}={_text(name, value)}" for name, value in settings.items()]


def _text(name: str, value: object) -> str:
    if value is None or value is False:
        return "off" if name.endswith("_port") else "" if value is None else "no"
    if name in KEYS and KEYS[name].kind is PATH:
        return in_quotes(value)
    if isinstance(value, list | tuple):
        return ",".join(map(str, value))
    if isinstance(value, set) and value:
        # Sort the set, since its order differs between processes, and a change in a plugin key's text is a deployment.
        return f"{{{', '.join(sorted(map(repr, value)))}}}"
    return "yes" if value is True else str(value)


def reference_to(machine: object) -> str:
    """
    Return the `module:attribute` reference to a class or a plugin, or an empty string if tools couldn't import it.
    """
    module = machine.__module__
    # Importing a script might run the whole program.
    if module in ("__main__", "__mp_main__") or module not in sys.modules:
        return ""
    return next((f"{module}:{name}" for name, value in vars(sys.modules[module]).items() if value is machine), "")


def write_settings(config: Config, reference: str, service_keys: Collection[str]) -> None:
    """
    Write the server's settings to `embedded.conf` in its data directory, unless the file is up to date.

    :param reference: see `reference_to`.
    :param service_keys: the keys whose values must not be written to disk.
    :raises OSError: the file can't be written.
    """
    path = os.path.join(config.data_dir, FILE)
    text = "".join(f"{line}\n" for line in _lines(config, reference, service_keys))
    if _read(path) != text:
        with replacing(path, f"{path}.tmp"), open(f"{path}.tmp", "w", encoding="utf-8") as file:
            file.write(text)


def _lines(config: Config, reference: str, service_keys: Collection[str]) -> Iterator[str]:
    yield "# The embedded server writes this file at each start, for `raftctl --config`. Changes have no effect."
    texts = {"data_dir": "", "servers": ",".join(config.founders), **config.texts, "state_machine": reference}
    for name, text in texts.items():
        is_path = name in KEYS and KEYS[name].kind is PATH and getattr(config, name) is not None
        if plain_key(name) in service_keys:
            yield f"# {name} is left out, since the plugin lists it in service_keys."
        elif is_path:
            yield f"{name}={in_quotes(getattr(config, name))}"
        elif text:
            yield f"{name}={text}"


def machine_overrides(path: str | None, overrides: Sequence[str] = ()) -> list[str]:
    """
    If a configuration names no state machine, return the `state_machine=...` override from its `embedded.conf`.

    Return an empty list if it names one, if it is invalid, or if there is no such setting.
    """
    try:
        config = load_config(path, overrides, lambda wanted: None)
    except ExceptionGroup:
        return []  # The caller reads it again, and reports the problems.
    written = (
        [] if "state_machine" in config.places else from_file(_read(os.path.join(config.data_dir, FILE)), FILE, [])
    )
    return [f"{each.name}={each.value}" for each in written if each.name == "state_machine"]


def _read(path: str) -> str:
    with contextlib.suppress(OSError, UnicodeError), open(path, encoding="utf-8") as file:
        return file.read()
    return ""
