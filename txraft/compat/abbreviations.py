"""
Preserve flag abbreviations that became ambiguous when a flag was added. Any other unique prefix works automatically.
"""

from __future__ import annotations

from collections.abc import Sequence

KEPT = {
    "init": {"--cluster-name": "--c --cl"},
    "jobs": {"--config": "--con", "--part": "--p --pa"},
    "lock": {"--config": "--c --co --con", "--part": "--p --pa"},
    "log": {"--core-map-file": "--c --co", "--from": "--f", "--snapshot-dir": "--s", "--to": "--t"},
    "raftcore": {"--list-state-machines": "--l --li --lis --list --list-"},
    "sql": {"--server": "--s --se", "--timeout": "--ti --tim --time"},
    "user": {"--no-password": "--n --no --no-", "--server": "--s"},
    "verify": {"--core-map-file": "--c --co"},
}
"""For each `raftctl` or `twistd` command, the full flags and the abbreviations that are preserved for them."""


def spelled_out(command: str, words: Sequence[str]) -> list[str]:
    """
    Return a command's arguments with the abbreviations in `KEPT` expanded. Arguments after `--` are left unchanged.
    """
    flags = {short: flag for flag, shorts in KEPT.get(command, {}).items() for short in shorts.split()}
    end = words.index("--") if "--" in words else len(words)
    parts = (word.partition("=") for word in words[:end])
    return [*(flags.get(name, name) + equals + value for name, equals, value in parts), *words[end:]]
