"""
Finds the raft.conf key that has set a plugin's port or address, so that an error names the right line.

A plugin passes only the values to Twisted, so the key is found by its value.
"""

from __future__ import annotations

import contextlib
import re

from txraft.config.keys import Config
from txraft.config_values import TEXT, expand, unwrap


def port_key(config: Config, port: object) -> str:
    """Return the key whose value has this port, as in 8053 or tcp:8053, or this socket path. Return "" if none does."""
    return _key_with(config, "port", rf"(.*[:=])?{re.escape(str(port))}(:.*)?")


def interface_key(config: Config, machine: str, host: str, port: object) -> str:
    """Return the key to blame for the address `host` of a port of the plugin that is named `machine`."""
    # `zone_web_interface` belongs to `zone_web_port`, even if another key has the same address.
    sibling = f"{port_key(config, port).removesuffix('port')}interface"
    if sibling in config.machine_options:
        return sibling
    usual = f"{machine}_interface"
    return _key_with(config, "interface", re.escape(host)) or (usual if usual in config.places else "state_machine")


def _key_with(config: Config, ending: str, pattern: str) -> str:
    """Return a plugin's key whose value or default matches. Prefer one with this `ending`, and then the last one."""
    defaults = {name: key.default for name, key in config.machine_keys.items() if name not in config.machine_options}
    found = []
    for name, text in (defaults | config.machine_options).items():
        with contextlib.suppress(ValueError):
            if text and re.fullmatch(pattern, expand(unwrap(text, TEXT))):
                found.append(name)
    return max(reversed(found), key=lambda name: name.endswith(f"_{ending}"), default="")
