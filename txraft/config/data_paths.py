"""
Finds the mistakes in paths that would make a server start without its data, or store it where it gets deleted.

Nothing here opens the data. `txraft.config.disk` compares the server id in a hidden state file.
"""

from __future__ import annotations

import glob
import itertools
import os
import re
import shlex
from collections.abc import Iterator, Mapping
from contextlib import suppress

from txraft.config.keys import KEYS, Config
from txraft.config.sources import Setting
from txraft.config_values import parse_path
from txraft.errors import ConfigError

_FOR_MESSAGES = re.compile(r"^/(dev(?!/shm/)|proc|run/log)/|/(var/log|Library/Logs)/")
"""Matches the directories and devices for log messages. The prefix varies, as in Homebrew's /opt/homebrew/var/log."""


def has_started(core_map_file: str | None) -> bool:
    """Return True if the state file exists, so a server has run here before. The path is None if it was invalid."""
    return core_map_file is not None and os.path.exists(core_map_file)


def is_absent(path: str) -> bool:
    """Return True if `path` doesn't exist, and False if it does, or if only a different account could tell."""
    try:
        os.stat(path)
    except (OSError, ValueError) as error:
        return not isinstance(error, PermissionError)
    return False


def _has_segments(log_file: str) -> bool:
    return bool(glob.glob(f"{glob.escape(log_file)}.{'[0-9]' * 16}"))


def _holds_data(path: str) -> bool:
    """Return True if `path` is a file, a non-empty directory, or the base name of existing log segments."""
    # A path that the system can't encode raises ValueError.
    with suppress(OSError, ValueError):
        return bool(os.listdir(path)) if os.path.isdir(path) else os.path.isfile(path) or _has_segments(path)
    return False


def _meanings(name: str, text: str, directory: str) -> list[str]:
    """
    Return each absolute path that some release has used for `name=text`.

    The first releases took quotes, `~` and comments literally, and those up to 0.15 a variable inside a default.
    """
    paths = [text]
    with suppress(ConfigError):
        paths.append(KEYS[name].parse(name, text))
    if earlier := KEYS[name].literal_value(text):
        paths.append(parse_path(earlier))
    return [os.path.normpath(os.path.join(directory, path)) for path in paths]


def abandoned_data(name: str, text: str, directory: str, path: str | None) -> str:
    """
    Return an error message if an earlier release understood `name=text` as a different path, and stored data there.

    :param path: what `text` means now, or None if it is invalid.
    """
    old = next((each for each in _meanings(name, text, directory) if each != path and _holds_data(each)), None)
    if old is None or (path and os.path.realpath(old) == os.path.realpath(path)):
        return ""
    problem = f"there is data in {old!r}, because an earlier release took {name}={text} literally"
    if os.path.islink(old):
        return f"{problem}. Set {name} to {os.path.realpath(old)!r}"
    if not path or _holds_data(path):
        return f"{problem}. Stop the server, move that data to an unused path, and set {name} to that path"
    if not os.path.isdir(old):
        return f"{problem}. Stop the server, and move that data to {path!r}"
    # `rmdir` keeps `mv` from nesting the data in an existing directory. The link keeps this check effective, since the
    # server's $HOME may differ from the operator's, and lets the earlier release find the data after a rollback.
    command = "mkdir -p {1} && rmdir {1} && mv {0} {1} && ln -s {1} {0}".format(shlex.quote(old), shlex.quote(path))
    return f"{problem}. Stop the server, and run `{command}`"


def hidden_state_files(
    found: Mapping[str, Setting], in_file: Mapping[str, Setting], home: str
) -> dict[str, tuple[str, str]]:
    """
    Return the state files that would be used without TXRAFT_DATA_DIR, TXRAFT_CORE_MAP_FILE, or both.

    Each path maps to a variable that hides it, and to the value that the variable would need. The other path keys need
    no check, because a server that finds its state file refuses to start without its log or a snapshot that it needs.

    :param found: the effective settings.
    :param in_file: the settings of raft.conf, whose directory is `home`.
    """

    def choices(name: str, directory: str) -> Iterator[tuple[str, str]]:
        used = found.get(name)
        hidden = [(in_file.get(name), used.where)] if used and used.is_variable else []
        for setting, variable in [(used, ""), *hidden]:
            text = (setting.value if setting else None) or KEYS[name].default or ""
            yield from zip(_meanings(name, text, directory), itertools.repeat(variable))

    files: dict[str, tuple[str, str]] = {}
    for data_dir, of_directory in choices("data_dir", home):
        for path, of_file in choices("core_map_file", data_dir):
            if of_directory or of_file:
                files.setdefault(path, (of_directory, data_dir) if of_directory else (of_file, path))
    return files


def data_among_messages(config: Config) -> ConfigError | None:
    """Return an error for the first data path that is in a place for log messages, such as /var/log or /dev/stdout."""
    for name in ("data_dir", "log_file", "core_map_file", "snapshot_dir"):
        path = getattr(config, name)
        real = os.path.realpath(path)
        if _FOR_MESSAGES.search(f"{path}/") or _FOR_MESSAGES.search(f"{real}/"):
            return ConfigError(
                f"{name}={path!r}{'' if real == path else f', which leads to {real!r},'} is a place for log messages, "
                "which get rotated or deleted, but this key says where your data is stored",
                config.places.get(name, config.file),
            )
    return None


def refuse_new_data_among_messages(config: Config) -> None:
    """
    Check the paths of a server that has no data yet. An existing server keeps its paths.

    :raises ConfigError: see `data_among_messages`.
    """
    error = data_among_messages(config)
    # A log without a state file suggests an unmounted disk, which the store reports. Our advice would abandon that log.
    if error and is_absent(config.core_map_file) and not _has_segments(config.log_file):
        action = "Remove the setting, or choose a path in /var/lib/txraft. For messages, use `twistd --logfile`"
        raise ConfigError(f"{error.problem}. {action}", error.where)
