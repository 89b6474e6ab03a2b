"""
Collects settings from raft.conf, the environment and `--set`. A later source overrides an earlier one.

This module only splits them into keys and raw text. `txraft.config_values` parses the text.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping

import attrs

from txraft.errors import ConfigError

PREFIX = "TXRAFT_"
FILE_VARIABLE = "TXRAFT_CONFIG"
TOKEN_VARIABLE = "TXRAFT_TOKEN"
"""Not a setting: `raftctl lock` sets this variable for the command that it runs, which may be a server or raftctl."""
DEFAULT_FILE = "raft.conf"

_NO_KEY = re.compile(
    r"""TXRAFT_(
        CONFIG | TOKEN | TEST_.*
        # Kubernetes sets these for each service whose name begins with txraft.
        | (.*_)?SERVICE_(HOST|PORT.*) | (.*_)?PORT_\d+_(TCP|UDP).*
    )""",
    re.VERBOSE,
)
_SETTING = re.compile(r"(?:(\w[^\s=:]*)\s*=|([A-Za-z][\w-]*)\s*:)(.*)", re.DOTALL)
_SECTION = re.compile(r"\[[\w .-]+\]\s*([#;].*)?")


@attrs.frozen
class Setting:
    """
    One unparsed `key=value` setting, with its source.

    :ivar value: the raw text, without any `# comment`. None removes the key.
    :ivar where: `file:line`, the name of an environment variable, or `--set key`.
    """

    name: str
    value: str | None
    where: str

    @property
    def is_variable(self) -> bool:
        """Whether the setting comes from an environment variable."""
        return self.where == PREFIX + self.name.upper()


def default_file() -> str | None:
    """Return the file to read if the user names none: $TXRAFT_CONFIG, or a raft.conf in the current directory."""
    return os.environ.get(FILE_VARIABLE) or (DEFAULT_FILE if os.path.lexists(DEFAULT_FILE) else None)


def from_file(text: str, file: str, problems: list[ConfigError]) -> list[Setting]:
    """Return the settings in `text`, in order. Add lines that can't be understood to `problems`."""
    settings: list[Setting] = []
    section = ""
    for number, line in enumerate(map(str.strip, text.splitlines()), start=1):
        where = f"{file}:{number}"
        if not line or line.startswith(("#", ";")):
            continue
        if match := _SETTING.fullmatch(line):
            settings.append(Setting(match[1] or match[2], _without_comment(match[3]), where))
        elif not _SECTION.fullmatch(line):
            problems.append(_malformed(line, where))
        elif section:
            # Several sections may be meant as alternatives, such as [production] and [test].
            problems.append(ConfigError(f"{line} is a second section, after {section}; remove both headers", where))
        else:
            section = line
    return settings


def from_environment(environ: Mapping[str, str]) -> list[Setting]:
    """Return a setting for each variable such as TXRAFT_DATA_DIR."""
    return [
        Setting(name.removeprefix(PREFIX).lower(), _without_comment(value), name.upper())
        for name, value in sorted(environ.items())
        # Kubernetes sets TXRAFT_KV_PORT=tcp://... for a service txraft-kv.
        if name.startswith(PREFIX) and not _NO_KEY.fullmatch(name) and not value.startswith("tcp://")
        # Skip empty variables, which templates leave behind. But keep an empty data_dir, since falling back to the
        # default would start an empty store.
        if value.strip() or name == f"{PREFIX}DATA_DIR"
    ]


def from_overrides(overrides: Iterable[str], problems: list[ConfigError]) -> list[Setting]:
    """Return a setting for each `--set key=value`. `key=` removes the key."""
    settings = []
    for override in overrides:
        where = f"--set {key_in(override)}"
        match = _SETTING.fullmatch(override.strip())
        if match and match[1]:
            value = _without_comment(match[3]) if override.partition("=")[2] else None
            settings.append(Setting(match[1], value, where))
        else:
            problems.append(_malformed(override.strip(), where))
    return settings


def key_in(line: str) -> str:
    """
    Return the key of a setting line, even if its `=` is missing. Messages show only this, as the rest may be a secret.
    """
    return re.split(r"""[\s=]|(?<=.)[:"']""", line.strip(), maxsplit=1)[0][:80]


def _malformed(line: str, where: str) -> ConfigError:
    shown = line if key_in(line) == line else f"{key_in(line)} ..."
    advice = "" if line[:1].isalnum() else "; remove it, or write # before a comment"
    return ConfigError(f"{shown!r} is not key=value{advice}", where)


def _without_comment(value: str) -> str:
    """Strip a trailing comment, which starts at a `#` that follows white space or a closing quote."""
    quoted = re.match(r"""\s*("[^"]*"|'[^']*')""", value)
    start = quoted.end() if quoted else 0
    comment = re.search(r"^#|\s#" if quoted else r"\s#", value[start:])
    return value[: start + comment.start() if comment else None].strip()
