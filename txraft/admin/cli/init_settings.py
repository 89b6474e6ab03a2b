"""The settings that an additional server inherits from the (possibly edited) files of an earlier `raftctl init`."""

from __future__ import annotations

import functools
import pathlib
from collections.abc import Iterator, Sequence

from txraft import features
from txraft.config.keys import KEYS
from txraft.config.sources import from_file
from txraft.config_values import ADDRESS_LIST, PATH, TEXT, YES_NO, plain_key, unwrap
from txraft.errors import ConfigError
from txraft.net.addresses import format_address, is_ip_address, parse_address, wildcard_for
from txraft.util.text import decode

_KNOWN = KEYS | features.OPTIONS

_OWN = ("servers", "interface", "rpc_port", "server_id", "kv_address")
"""The keys that identify an individual server, and so are never inherited."""
_KEYS_WITH_OPTIONS = ("state_machine", "data_dir", "cluster_name")
"""The keys that have their own `raftctl init` option. `init` determines their defaults separately."""
_ONE_TIME = ("accept_changed_code",)
_COUNTED_DOWN = ("http_server_port", "client_port")
"""The port keys for which a free port is found by counting down when servers share a host. All other ports count up."""
_LISTENING = ("rpc_bind_ip", "http_bind_ip", "metrics_bind_ip", "manhole_ssh_bind_ip", "kv_interface")
_IN_DATA_DIR = ("log_file", "core_map_file", "snapshot_dir")

_OWN_ADDRESS = "\0"
"""
A placeholder that replaces each server's default bind address when settings are compared, so that those addresses don't
count as a difference.
"""

_wildcard_for = functools.cache(wildcard_for)


def bind_ip_of(host: str) -> str:
    """
    Return the bind address for a server whose `interface` is `host`: the IP address itself, or a wildcard for a name.
    """
    return host if is_ip_address(host) else _wildcard_for(host) or "0.0.0.0"


def unknown_names(hosts: Sequence[str]) -> Iterator[str]:
    """Yield a note for the user if any of these host names can't be resolved, so that `bind_ip_of` has to guess."""
    if names := sorted({host for host in hosts if not is_ip_address(host) and not _wildcard_for(host)}):
        yield f"Can't resolve {', '.join(names)} here. For a host with only IPv6, change 0.0.0.0 to :: in its file."


class Others:
    """
    The settings of the existing servers, read from their raft.conf files. Values are kept as the raw text in the files.

    :ivar shared: the settings that all servers have in common. For a port, the value of the first server on each host
        counts.
    :ivar differing: the keys that only some servers have, or that have different values.
    """

    def __init__(self, paths: Sequence[pathlib.Path]) -> None:
        self._paths = sorted(paths)
        self._files = [read_settings(path) for path in self._paths]
        self.shared: dict[str, str] = {}
        self.differing: list[str] = []
        for key in dict.fromkeys(key for file in self._files for key in file):
            values = self._values(key)
            if key in (*_OWN, *_KEYS_WITH_OPTIONS, *_ONE_TIME) or (
                key == "rpc_bind_ip" and values <= {_OWN_ADDRESS, None}
            ):
                continue
            if len(values) > 1:
                self.differing.append(key)
            else:
                value = values.pop()
                self.shared[key] = next((file[key] for file in self._files if _plain(file[key]) == value), value or "")

    def _values(self, key: str) -> set[str | None]:
        """
        Return the distinct values of `key` across the files, ignoring unavoidable differences, such as the ports of
        servers that share a host.

        None represents a file without the key.
        """
        by_host: dict[str, list[str | None]] = {}
        for file in self._files:
            host, value = _plain(file.get("interface", "")), _plain(file[key]) if key in file else None
            is_own = key in _LISTENING and value in (host, bind_ip_of(host))
            by_host.setdefault(host, []).append(_OWN_ADDRESS if is_own else value)
        found: set[str | None] = set()
        for values in by_host.values():
            if all(_is_port(key, value) for value in values):
                found.add(str((max if key in _COUNTED_DOWN else min)(int(value or 0) for value in values)))
            elif key in _IN_DATA_DIR and None not in values:
                found.add(min(map(str, values)))
            else:
                found.update(values)
        return found

    def listed(self) -> Iterator[str]:
        """Yield each address listed under `servers` in the existing files, as `host:port`."""
        for path, file in zip(self._paths, self._files, strict=True):
            try:
                port = int(_plain(file.get("rpc_port", "")) or KEYS["rpc_port"].default or 0)
                for text in ADDRESS_LIST.parse(unwrap(file["servers"], ADDRESS_LIST)) if file.get("servers") else ():
                    yield format_address(*parse_address(text, port))
            except ValueError as error:
                raise ConfigError(f"correct servers or rpc_port: {error}", str(path)) from None

    def all_auto_join(self) -> bool:
        """Return whether there are existing servers and all of them have `auto_join` enabled."""
        try:
            return bool(YES_NO.parse(_plain(self.shared.get("auto_join") or "no")))
        except ValueError as error:
            raise ConfigError(f"auto_join={self.shared['auto_join']} {error}", str(self._paths[0])) from None

    def is_unset_everywhere(self, key: str) -> bool:
        """Return whether there are existing servers and none of them sets `key`."""
        return bool(self._files) and not any(key in file for file in self._files)

    def settings_for(self, host: str, rpc_port: int, ports: dict[str, str]) -> dict[str, str]:
        """
        Return the shared settings for a new server, adjusted so that it shares no port or file with a server on the
        same host.

        :param ports: the default ports that the server needs even if the existing files don't set them.
        """
        neighbours = [file for file in self._files if _plain(file.get("interface", "")) == host]
        taken = {rpc_port} | {
            int(_plain(text)) for file in neighbours for key, text in file.items() if _is_port(key, _plain(text))
        }
        settings = {}
        for key, text in (ports | self.shared).items():
            if text == _OWN_ADDRESS:
                text = bind_ip_of(host)
            elif _is_port(key, _plain(text)):
                port = int(_plain(text))
                while port in taken:
                    port += -1 if key in _COUNTED_DOWN else 1
                taken.add(port)
                text = str(port)
            elif neighbours and key in _IN_DATA_DIR and _plain(text).startswith(("/", "~", "$")):
                text = f'"{_plain(text)}-{len(neighbours) + 1}"'
            settings[key] = text
        return settings

    def notes(self) -> Iterator[str]:
        """Yield a note for each step that the user must still do by hand for the new servers."""
        if self.differing:
            yield f"The other servers differ in {', '.join(self.differing)}. Check these keys in each new file."
        for key, text in self.shared.items():
            is_path = key in _KNOWN and _KNOWN[key].kind is PATH and not _plain(text).startswith("/")
            if is_path and (file := self._paths[0].parent / _plain(text)).is_file():
                yield f"{key} names a file. Give each new server a file like {file}."


def read_settings(path: pathlib.Path) -> dict[str, str]:
    """
    Return the raw text of each key in an existing server's raft.conf.

    :raises ConfigError: the file isn't UTF-8, or has a malformed line, whose setting a new server would otherwise miss.
    """
    problems: list[ConfigError] = []
    try:
        settings = from_file(decode(path.read_bytes()), str(path), problems)
    except ValueError as error:
        raise ConfigError(str(error), str(path)) from None
    if problems:
        raise problems[0]
    return {plain_key(setting.name): setting.value or "" for setting in settings}


def _plain(text: str) -> str:
    """
    Return a value without its quotes. A malformed value is returned as is, since the server reports it at startup.
    """
    try:
        return unwrap(text, TEXT)
    except ValueError:
        return text


def _is_port(key: str, value: str | None) -> bool:
    return key.endswith("_port") and value is not None and value.isascii() and value.isdecimal() and len(value) < 6
