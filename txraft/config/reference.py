"""
Generates a raft.conf that documents every key. `twistd raftcore --list-keys` prints it, as does running this module.
"""

from __future__ import annotations

import textwrap
from collections.abc import Mapping

from txraft.config.keys import KEYS
from txraft.config.plugins import declared_keys, find_state_machine
from txraft.config_values import Key

SHIPPED = {"servers": "127.0.0.1"}
"""The keys that are set by default, as in the short raft.conf that ships. They make a cluster of one server."""
_PREAMBLE = """\
# Configuration of a txraft server. Start it with: twistd -n raftcore --config raft.conf
#
# Each line is key=value. # begins a comment. The environment variable TXRAFT_DATA_DIR replaces
# data_dir, and so on for every key.
# This file has every key. To change one, remove the # before it.
# A size is in bytes, unless it has a unit: 64 KiB, 10 MB, 1.5 GiB.
# A time is in milliseconds, unless it has a unit: 150ms, 5s, 2min.
"""


def render_reference(active: Mapping[str, str] = SHIPPED) -> str:
    """
    Return a raft.conf with an explanation of each key, including those that the state machine's plugin declares.

    :param active: the keys to set, with their values. The other keys are commented out and show their defaults.
    :raises ConfigError: `active` names a state machine that isn't installed.
    """
    plugin = find_state_machine(active.get("state_machine") or str(KEYS["state_machine"].default))
    keys = {**KEYS, **(declared_keys(plugin) or {})}
    return "\n".join([_PREAMBLE, *(_render(name, key, active.get(name)) for name, key in keys.items())])


def _render(name: str, key: Key, value: str | None) -> str:
    heading = [f"# ---- {key.section} ----", ""] if key.section else []
    default = f"Default: {key.default}" if key.default else "Not set by default"
    comment = [
        f"# {line}" for line in [*textwrap.wrap(key.help, 98, break_on_hyphens=False), f"{key.kind.words}. {default}"]
    ]
    setting = f"#{name}={key.default or ''}" if value is None else f"{name}={value}"
    return "\n".join([*heading, *comment, setting, ""])


if __name__ == "__main__":
    print(render_reference(), end="")
