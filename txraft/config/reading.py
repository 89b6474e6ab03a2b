"""
Builds a `Config` from raft.conf, the environment and `--set`, and validates each key and the rules between keys.

`txraft.config.sources` collects the settings, and `txraft.config_values` parses their values.
"""

from __future__ import annotations

import difflib
import functools
import itertools
import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import attrs

from txraft.config.data_paths import abandoned_data, has_started, hidden_state_files
from txraft.config.keys import KEYS, Config
from txraft.config.sources import PREFIX, Setting, from_environment, from_file, from_overrides
from txraft.config_values import PATH, Key, NotInDns, plain_key, show_size, unknown_key
from txraft.errors import ConfigError
from txraft.net.addresses import (
    UnknownName,
    format_address,
    hidden_loopback,
    interface_address,
    is_loopback,
    is_wildcard,
    look_up,
    parse_address,
    wildcard_for,
)
from txraft.util.text import decode
from txraft.util.working_directory import StartDirectory

ENVELOPE_BYTES = 4096
"""The most overhead that a message between servers adds to the commands in it."""

MAX_FILE_BYTES = 1 << 20

_RELATIVE_TO_DATA_DIR = ("log_file", "core_map_file", "snapshot_dir", "manhole_host_key")
"""
The keys whose paths are relative to `data_dir`. All other paths are relative to the configuration file's directory.
"""

_PORTS = (
    ("rpc_port", "rpc_bind_ip"),
    ("http_server_port", "http_bind_ip"),
    ("metrics_port", "metrics_bind_ip"),
    ("manhole_port", "manhole_bind_ip"),
    ("manhole_ssh_port", "manhole_ssh_bind_ip"),
)
"""The (port key, bind address key) pairs of the ports on which a server listens, without the state machine's ports."""

_SAME_PORT = "{0} and {1} are the same port on the same address; change one of them"

_MachineKeys = Callable[[str], Mapping[str, Key] | None]


@attrs.frozen
class Rule:
    """
    A constraint between configuration keys, which is satisfied if `holds` returns True.

    A violation is reported at the line of the first of `keys` that is set. The message is `problem`, in which `{0}` and
    `{1}` are replaced by `key=value`.
    """

    keys: tuple[str, ...]
    holds: Callable[[Config], bool]
    problem: str


def _can_both_listen(one: tuple[str, str], other: tuple[str, str], config: Config) -> bool:
    """Return False if two (port key, bind address key) pairs are configured with the same port on the same address."""
    (port, host), (other_port, other_host) = (
        (getattr(config, port_key), getattr(config, host_key)) for port_key, host_key in (one, other)
    )
    return port is None or not _is_same_port(host, port, other_host, other_port)


def _is_same_port(host: str, port: int, other_host: str, other_port: int | None) -> bool:
    return port == other_port and (host == other_host or is_wildcard(host) or is_wildcard(other_host))


def check_client_port(config: Config, key: str, host: str, port: int) -> None:
    """
    Check that the client port, which is set by `key`, doesn't conflict with another port of this server.

    :raises ConfigError: the ports conflict.
    """
    for port_key, host_key in _PORTS:
        if _is_same_port(host, port, getattr(config, host_key), getattr(config, port_key)):
            raise ConfigError(_SAME_PORT.format(f"{key}={port}", f"{port_key}={port}"))


def _authenticates_operators(config: Config) -> bool:
    """Return True if the admin port authenticates its clients, by a token or a certificate."""
    return config.admin_token_file is not None or (config.tls_dir is not None and not config.accept_no_tls)


def _may_be_directory(path: str) -> bool:
    """Return whether `path` is or could become a directory: False if it, or one of its parents, is a regular file."""
    while not os.path.lexists(path):
        path = os.path.dirname(path)
    return os.path.isdir(path)


def _is_log_segment(path: str, log_file: str) -> bool:
    """Return True if `path` has a name that is reserved for the segment files of `log_file`. See `txraft.storage`."""
    return re.fullmatch(re.escape(log_file) + r"\.(\d{16}|next\.tmp)", path) is not None


def _own_files(key: str, path: str) -> set[str]:
    """Return the files and directories that the server creates for a key with this path. See `txraft.storage`."""
    if key == "data_dir":
        return {os.path.join(path, "lock")}
    return {path, f"{path}.tmp", f"{path}.reserve"} if key == "core_map_file" else {path}


def _paths_are_distinct(key: str, other: str, config: Config) -> bool:
    """
    Return False if the paths of two keys collide: they need the same name, or one needs the other's file as a
    directory.
    """
    files, others = (_own_files(name, getattr(config, name)) for name in (key, other))
    if other == "log_file":
        return not any(_is_log_segment(path, config.log_file) for path in files)
    inside_others = {os.path.dirname(path) for path in files}
    inside_files = {os.path.dirname(path) for path in others}
    return not (
        files & others
        or (other != "snapshot_dir" and inside_others & others)
        or (key != "snapshot_dir" and inside_files & files)
    )


def _below(key: str, other: str, margin: int, why: str) -> Rule:
    """Return the rule that `key` is at least `margin` less than `other`. `why` is appended to the error message."""
    words = {0: "not be more than", 1: "be less than"}.get(margin, f"be at least {show_size(margin)} less than")
    problem = f"{{0}} must {words} {{1}}{why}"
    return Rule((key, other), lambda config: getattr(config, key) + margin <= getattr(config, other), problem)


_RULES = (
    _below("min_election_timeout", "max_election_timeout", 1, ", or servers keep campaigning at the same time"),
    _below("heartbeat_rate", "min_election_timeout", 1, ", or followers campaign against a healthy leader"),
    Rule(
        ("fsync", "accept_data_loss"),
        lambda config: config.fsync or config.accept_data_loss,
        "{0} can lose acknowledged writes; add accept_data_loss=yes if you accept that",
    ),
    Rule(
        ("http_bind_ip", "admin_token_file"),
        lambda config: is_loopback(config.http_bind_ip) or _authenticates_operators(config),
        "{0} lets other hosts connect, so it needs admin_token_file, or tls_dir without accept_no_tls",
    ),
    Rule(
        ("monitor_token_file", "admin_token_file"),
        lambda config: config.monitor_token_file is None or _authenticates_operators(config),
        "{0} has no effect, because operators need no token; set admin_token_file, too",
    ),
    *(
        Rule(
            (key, "log_file"),
            functools.partial(_paths_are_distinct, key, "log_file"),
            "{0} conflicts with the log files of {1}; use another name",
        )
        for key in ("core_map_file", "snapshot_dir", "manhole_host_key")
    ),
    *(
        Rule(
            (key, other),
            functools.partial(_paths_are_distinct, key, other),
            "{0} conflicts with the files of {1}; use another name",
        )
        for key, other in itertools.combinations(("core_map_file", "snapshot_dir", "manhole_host_key", "data_dir"), 2)
    ),
    Rule(
        ("data_dir",),
        lambda config: _may_be_directory(config.data_dir),
        "{0} can't be a directory, because there is a file of this name, or a parent is a file; use another path",
    ),
    _below("max_append_bytes", "max_message_bytes", ENVELOPE_BYTES, ", or followers refuse the message"),
    _below("max_command_bytes", "max_message_bytes", ENVELOPE_BYTES, ", or long commands can't be replicated"),
    _below("max_command_bytes", "max_uncommitted_bytes", ENVELOPE_BYTES, ", or long commands are always refused"),
    _below("max_append_bytes", "max_inflight_bytes", 0, ""),
    _below("max_message_bytes", "max_peer_queue_bytes", 0, ", or long messages can't be sent"),
    Rule(
        ("manhole_port", "manhole_password_file"),
        lambda config: config.manhole_port is None or config.manhole_password_file is not None,
        "{0} needs manhole_password_file; `raftctl manhole-password` creates the file",
    ),
    Rule(
        ("manhole_ssh_port", "manhole_authorized_keys"),
        lambda config: config.manhole_ssh_port is None or config.manhole_authorized_keys is not None,
        "{0} needs manhole_authorized_keys, or nobody can log in",
    ),
    Rule(("api_port", "client_port"), lambda config: config.api_port != config.client_port, _SAME_PORT),
    *(
        Rule((one[0], other[0]), functools.partial(_can_both_listen, one, other), _SAME_PORT)
        for one, other in itertools.combinations(_PORTS, 2)
    ),
)


def load_config(
    path: str | None,
    overrides: Iterable[str] = (),
    machine_name: Callable[[str], str | None] = lambda value: value,
    environ: Mapping[str, str] | None = None,
    machine_keys: _MachineKeys = lambda value: None,
    start: StartDirectory | None = None,
) -> Config:
    """
    Read and validate the configuration file at `path` and the environment variables. Nothing is created on disk.

    :param path: None if there is no file. Then relative paths start at the current directory, and a server on a
        loopback address is a cluster of one, unless `servers` is set or removed.
    :param overrides: `key=value` from the command line. They take precedence over all other sources. `key=` removes a
        key.
    :param machine_name: returns the state machine's name for the value of `state_machine`, or raises `ConfigError`. If
        it returns None, the state machine isn't needed, and unknown keys are tolerated since they may belong to it.
    :param environ: None for the environment of this process.
    :param machine_keys: returns the keys that the plugin declares for the value of `state_machine`, or None.
    :param start: replaces the current directory, if the state machine may have been imported already.
    :raises ExceptionGroup: of one `ConfigError` for each problem.
    """
    environ = os.environ if environ is None else environ
    if path is None:
        return parse_config("", "", overrides, machine_name, environ, machine_keys, start)
    file = start.locate(path) if start else path
    try:
        content = _read(file) if os.path.isfile(file) else _read_once(os.path.abspath(file))
    except OSError as error:
        advice = "; `raftctl init` writes one" if isinstance(error, FileNotFoundError) else ""
        raise ExceptionGroup(path, [ConfigError(f"can't read this file: {error.strerror}{advice}", path)]) from None
    try:
        if len(content) > MAX_FILE_BYTES:
            raise ValueError("this isn't a short text; is it the right file?")
        text = decode(content)
    except ValueError as error:
        raise ExceptionGroup(path, [ConfigError(str(error), path)]) from None
    return parse_config(text, path, overrides, machine_name, environ, machine_keys, start)


def find_state_file(path: str | None, overrides: Iterable[str]) -> str | None:
    """Return the real path of `core_map_file` for these arguments of `load_config`, even if other keys are wrong."""
    reading = _Reading(path or "")
    with suppress(OSError, ValueError):
        reading.add(from_file(decode(_read(path)), path, []) if path else [])
    reading.add(from_environment(os.environ))
    reading.add(from_overrides(overrides, []))
    found: str | None = reading.values()["core_map_file"]
    return found and os.path.realpath(found)


def _read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read(MAX_FILE_BYTES + 1)


_read_once = functools.cache(_read)
"""
A cached `_read` for pipes, as in `--config <(envsubst < raft.conf)`, since a server loads its configuration repeatedly.
"""


def parse_config(
    text: str,
    path: str,
    overrides: Iterable[str] = (),
    machine_name: Callable[[str], str | None] = lambda value: value,
    environ: Mapping[str, str] | None = None,
    machine_keys: _MachineKeys = lambda value: None,
    start: StartDirectory | None = None,
) -> Config:
    """Like `load_config`, but with the file's contents given as `text`. If `environ` is None, no variables are used."""
    reading = _Reading(path, start=start)
    problems = reading.problems
    reading.add(from_file(text, path, problems))
    in_file = dict(reading.found)
    reading.add(from_environment(environ or {}))
    reading.add(from_overrides(overrides, problems))
    options = reading.machine_options(machine_name, machine_keys)
    values = reading.values()
    reading.check_variables_resembling_servers(values["core_map_file"])
    reading.refuse_ambiguous_defaults(options)
    reading.refuse_data_after_chdir()
    if not problems:
        reading.resolve_addresses(values)
    if problems:
        raise ExceptionGroup(path, problems)
    config = Config(
        file=path,
        machine_options=options,
        machine_keys=reading.machine_keys or {},
        places={name: reading.found[name].where for name in reading.texts},
        texts=reading.texts,
        warnings=tuple(reading.warnings),
        hidden_state_files=hidden_state_files(reading.found, in_file, reading.home),
        **values,
    )
    for rule in _RULES:
        if not rule.holds(config):
            shown = [f"{name}={show_value(getattr(config, name))}" for name in rule.keys]
            reading.refuse(rule.problem.format(*shown), *rule.keys)
    if problems:
        raise ExceptionGroup(path, problems)
    return config


class _Reading:
    """
    Collects the settings, errors and warnings while a configuration is parsed. `path` is empty if there is no file.
    """

    def __init__(self, path: str, start: StartDirectory | None = None) -> None:
        self.path = path
        # Resolve this before the state machine is imported, because its module may call `os.chdir`.
        self.home = _directory_of(start.locate(path) if start else path)
        self.found: dict[str, Setting] = {}
        self._like_servers: list[Setting] = []
        self.machine_keys: Mapping[str, Key] | None = None
        self.problems: list[ConfigError] = []
        self.warnings: list[str] = []

    @property
    def texts(self) -> dict[str, str]:
        """The value of each key that is set, as it was written."""
        return {name: setting.value for name, setting in self.found.items() if setting.value is not None}

    def where(self, *keys: str) -> str:
        """Return where the first of `keys` was set, such as `file:line`, or the file's path if none of them is set."""
        return next((self.found[key].where for key in keys if key in self.found), self.path)

    def refuse(self, problem: str, *keys: str) -> None:
        self.problems.append(ConfigError(problem, self.where(*keys)))

    def warn(self, problem: str, key: str) -> None:
        self.warnings.append(str(ConfigError(problem, self.where(key))))

    def add(self, settings: Sequence[Setting]) -> None:
        """Add the settings of one source. They replace those of earlier sources."""
        new: dict[str, Setting] = {}
        for setting in settings:
            name = plain_key(setting.name)
            if name in new:
                problem = f"{name} is already set at {new[name].where}; remove one line"
                self.problems.append(ConfigError(problem, setting.where))
            elif "\ufffd" in (setting.value or ""):
                # An editor leaves this character when it opens a file in the wrong encoding.
                self.problems.append(ConfigError(f"the value of {name} isn't UTF-8; type it again", setting.where))
            else:
                new[name] = setting
        self.found |= new

    def machine_options(self, machine_name: Callable[[str], str | None], machine_keys: _MachineKeys) -> dict[str, str]:
        """
        Return the state machine's own settings, and report an error for any other unknown key.

        If the state machine itself is unknown, report only that, since any key might belong to it.
        """
        wanted = self._value("state_machine")
        try:
            machine = wanted and machine_name(wanted)
            self.machine_keys = machine_keys(wanted) if machine else None
        except ConfigError as error:
            self.refuse(error.problem, "state_machine")
            return {}
        if machine is None:
            return {}
        options, prefix = {}, f"{machine}_"
        for name, setting in list(self.found.items()):
            if name in KEYS:
                if prefix == "api_" and name.startswith(prefix) and setting.value is not None:
                    # A plugin named "api" may have used these keys before txraft did.
                    options[name] = setting.value
                continue
            if not name.startswith(plain_key(prefix)):
                self._refuse_unknown(name, machine, machine_name)
            elif setting.value is not None:
                # A plugin may spell its keys in its own way.
                own = setting.name if setting.name.startswith(prefix) else prefix + name[len(prefix) :]
                options[own] = setting.value
                self.found[own] = self.found.pop(name)
                self._check_own(own, setting.value)
        return options

    def _check_own(self, name: str, text: str) -> None:
        """Check a setting of the state machine, if its plugin declares its keys."""
        if self.machine_keys is None:
            return
        try:
            if name not in self.machine_keys:
                raise ConfigError(unknown_key(name, self.machine_keys))
            self.machine_keys[name].parse(name, text)
        except ConfigError as error:
            kind = NotInDns if isinstance(error, NotInDns) else ConfigError
            self.problems.append(kind(error.problem, self.where(name)))

    def _refuse_unknown(self, name: str, machine: str, machine_name: Callable[[str], str | None]) -> None:
        known = [*KEYS, *(self.machine_keys or ())]
        similar = difflib.get_close_matches(name, [*known, f"{machine}_port"], n=1, cutoff=0.75)
        if not self.found[name].is_variable:
            self.refuse(_unknown_key(name, self.machine_keys, machine, machine_name), name)
        elif name.startswith(f"{KEYS['state_machine'].default}_"):
            # Ignore the default machine's variables when a different machine is chosen, since one image or manifest may
            # serve all state machines.
            del self.found[name]
        elif similar == ["servers"]:
            self._like_servers.append(self.found.pop(name))
        elif similar:
            self.refuse(f"unknown variable; did you mean {PREFIX}{similar[0].upper()}?", name)
        else:
            # A script may have variables of its own, such as TXRAFT_VERSION.
            self.warn(f"this variable is ignored, because there is no key {name}", name)
            del self.found[name]

    def check_variables_resembling_servers(self, core_map_file: str | None) -> None:
        """
        Report variables that resemble TXRAFT_SERVERS, such as TXRAFT_SERVER, which clients use for their own purposes.

        Normally this only warns that the variable is ignored. It is an error if a typo would matter: on a first start
        without `servers`, the server could bootstrap a cluster of one.
        """
        for variable in self._like_servers:
            if "servers" in self.found or has_started(core_map_file):
                problem = f"this variable is ignored, because there is no key {variable.name}"
                self.warnings.append(str(ConfigError(problem, variable.where)))
            else:
                problem = (
                    f"unknown variable; did you mean {PREFIX}SERVERS? If it is for another program, unset it "
                    "for this server's first start"
                )
                self.problems.append(ConfigError(problem, variable.where))

    def refuse_ambiguous_defaults(self, options: Mapping[str, str]) -> None:
        """Refuse a plugin's key that doesn't get the shell's value. The message omits the value: it may be secret."""
        for name, key in (self.machine_keys or {}).items():
            if key.is_ambiguous(options.get(name, key.default or "")):
                self.refuse(
                    f"{name} has `$`, a backtick or quotes inside a ${{NAME:-default}}, and the plugin would receive "
                    "them literally, unlike in a shell. Put the value that you want into an environment variable, and "
                    f"write {name}=$VARIABLE. If your cluster already ran with this setting, it used the literal value",
                    name,
                )

    def values(self) -> dict[str, Any]:
        """Return the value of each key, with absolute paths."""
        paths = [name for name, key in KEYS.items() if key.kind is PATH]
        return {name: self._value(name) for name in KEYS if name not in paths} | self._paths(paths)

    def _paths(self, names: Iterable[str]) -> dict[str, str | None]:
        """Return the absolute paths of `data_dir` and of these keys."""
        values: dict[str, str | None] = {}
        for name in dict.fromkeys(["data_dir", *names]):
            start = (values["data_dir"] or self.home) if name in _RELATIVE_TO_DATA_DIR else self.home
            values[name] = self._path(name, start)
        return values

    def refuse_data_after_chdir(self) -> None:
        """
        Refuse a relative `data_dir` if it leads to data from the directory into which the state machine's import moved.

        Earlier releases stored the data there, so this server would otherwise start an empty cluster.
        """
        moved, path = _directory_of(self.path), self._value("data_dir")
        if moved == self.home or not path:
            return
        used, meant = (os.path.normpath(os.path.join(start, path)) for start in (moved, self.home))
        # A package may have an unrelated directory of the same name, such as "data".
        if used != meant and os.path.exists(used) and has_started(self._path("core_map_file", used)):
            self.refuse(
                f"data_dir means {meant!r}, but there is data in {used!r}, because your code calls os.chdir when it "
                "is imported. Set data_dir to the absolute path that you want",
                "data_dir",
            )

    def _value(self, name: str) -> Any:
        """
        Return the parsed value of a key, or its default. Return None if it isn't set, or after recording it as invalid.
        """
        text = self.texts.get(name, KEYS[name].default)
        try:
            return None if text is None else KEYS[name].parse(name, text)
        except ConfigError as error:
            if all(error.problem != known.problem for known in self.problems):
                self.refuse(error.problem, name)
            return None

    def _path(self, name: str, directory: str) -> str | None:
        """Return the absolute path for the key `name`. Refuse it if that abandons the data of an earlier release."""
        value, text = self._value(name), self.texts.get(name)
        path = os.path.normpath(os.path.join(directory, value)) if value else None
        if text and (problem := abandoned_data(name, text, directory, path)):
            self.refuse(problem, name)
        return path

    def resolve_addresses(self, values: dict[str, Any]) -> None:
        """Canonicalize the addresses in `values`, derive this server's id, and validate the list of servers."""

        def attempt(key: str, function: Callable[[], Any]) -> Any:
            try:
                return function()
            except ValueError as error:
                kind = NotInDns if isinstance(error, UnknownName) else ConfigError
                self.problems.append(kind(f"{key}: {error}", self.where(key)))
                return None

        host = attempt("interface", lambda: interface_address(values["interface"]))
        port, given = values["rpc_port"], values["server_id"]
        values["servers"] = tuple(
            attempt("servers", functools.partial(_server_id, text, port)) for text in values["servers"] or ()
        )
        if self.problems:
            return
        values["interface"], values["rpc_bind_ip"] = host, values["rpc_bind_ip"] or host
        values["metrics_bind_ip"] = values["metrics_bind_ip"] or values["rpc_bind_ip"]
        values["server_id"] = attempt("server_id", lambda: _server_id(given or format_address(host, port), port))
        if not self.path and "servers" not in self.found and is_loopback(host):
            values["servers"] = (values["server_id"],)
        if not self.problems:
            # A server that has started before ignores the list, so the list needn't contain it.
            is_first_start = not has_started(values["core_map_file"])
            self._check_servers(values["servers"], values["server_id"], is_first_start, values["auto_join"])
            self._check_own_name(values["rpc_bind_ip"], values["servers"], is_first_start)
            if values["rpc_bind_ip"] == "0.0.0.0" and wildcard_for(host) == "::":
                self.warn(f"{host} has only an IPv6 address; change 0.0.0.0 to :: in each key", "rpc_bind_ip")

    def _check_servers(self, servers: Sequence[str], server_id: str, is_first_start: bool, auto_join: bool) -> None:
        # If one server were listed under two names, only one of them would ever answer.
        addresses = [re.sub(r"^localhost:", "127.0.0.1:", server) for server in servers]
        repeated = sorted({address for address in addresses if addresses.count(address) > 1})
        if repeated:
            self.refuse(f"servers: {', '.join(repeated)} is in the list more than once", "servers")
        if not servers or server_id in servers or not is_first_start:
            return
        problem = f"servers={','.join(servers)} doesn't contain this server"
        is_alias = re.sub(r"^localhost:", "127.0.0.1:", server_id) in addresses
        if is_alias or all(is_loopback(_host(server)) != is_loopback(_host(server_id)) for server in servers):
            self.refuse(f"{problem}; add {server_id}, or correct `interface`", "servers")
        elif not auto_join:
            self.warn(f"{problem}, so it waits for `raftctl add {server_id}`", "servers")

    def _check_own_name(self, host: str, servers: Sequence[str], is_first_start: bool) -> None:
        own = hidden_loopback(host)
        if own is None:
            return
        problem = (
            f"interface={host} means {own} on this host, so other hosts can't connect. Set "
            f"rpc_bind_ip to this host's address or to 0.0.0.0, or correct {host} in /etc/hosts"
        )
        others = (address for server in servers for address in look_up(_host(server)))
        is_fatal = is_first_start and not all(map(is_loopback, others))
        (self.refuse if is_fatal else self.warn)(problem, "interface")


def _directory_of(path: str) -> str:
    """Return the absolute directory of the configuration file. Without a file name, `path` is that directory."""
    return os.path.abspath(os.path.dirname(path))


def _host(server_id: str) -> str:
    return parse_address(server_id, None)[0]


def _unknown_key(
    key: str, declared: Mapping[str, Key] | None, machine: str, machine_name: Callable[[str], str | None]
) -> str:
    """Return an error message for a key that `machine` doesn't have. Another state machine may have it."""
    if key == "service_keys":
        return "service_keys is an attribute of the plugin's class; see docs/plugin-keys.md#keys-of-the-service"
    owner = key.partition("_")[0]
    if owner != key and not any(name.startswith(f"{owner}_") for name in KEYS):
        with suppress(ConfigError):
            if machine_name(owner) == owner:
                return (
                    f"{key} is a key of the state machine {owner}, but state_machine is {machine}; correct "
                    f"state_machine, or remove this line"
                )
    if f"{machine}_{key}" in (declared or ()):
        return f"unknown key {key}; did you mean {machine}_{key}? The state machine's keys need its name as a prefix"
    problem = unknown_key(key, ["max_clients"] if key == "max_connections" else [*KEYS, *(declared or ())])
    # A user's plugin that declares no keys may have any key. But a very close match is more likely a typo.
    if declared is not None or machine == "kv" or difflib.get_close_matches(key, KEYS, cutoff=0.85):
        return problem
    return f"{problem}{'' if problem.endswith('?') else '.'} If it is a plugin's key, add the prefix: {machine}_{key}"


def _server_id(text: str, default_port: int) -> str:
    host, port = parse_address(text, default_port)
    if is_wildcard(host):
        raise ValueError(f"{text!r} means all addresses of a host: name the one that other servers can reach")
    return format_address(host, port)


def show_value(value: object) -> str:
    """Return a value as it is spelt in raft.conf. None gives an empty string."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, tuple):
        return ",".join(value)
    return "" if value is None else str(value)
