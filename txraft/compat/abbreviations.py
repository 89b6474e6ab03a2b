"""Keeps the abbreviations of flags that a later flag has made ambiguous. Any other unique prefix works by itself."""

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
"""By the command of `raftctl` or `twistd`."""


def spelled_out(command: str, words: Sequence[str]) -> list[str]:
    """Return a command's words with whole flags in place of these abbreviations. Words after `--` stay."""
    flags = {short: flag for flag, shorts in KEPT.get(command, {}).items() for short in shorts.split()}
    end = words.index("--") if "--" in words else len(words)
    parts = (word.partition("=") for word in words[:end])
    return [*(flags.get(name, name) + equals + value for name, equals, value in parts), *words[end:]]
