"""`Plan`, from which a server is assembled: a validated configuration, and the plugin of its state machine."""

from __future__ import annotations

import functools
import os
from collections.abc import Mapping, Sequence

import attrs
import google_crc32c

from txraft.config import report
from txraft.config.data_paths import refuse_new_data_among_messages
from txraft.config.disk import refuse_hidden_data, stored_ids
from txraft.config.keys import Config
from txraft.config.plugins import check_service_keys, declared_keys, find_state_machine, service_keys_warnings
from txraft.config.reading import load_config
from txraft.config_values import Key, NotInDns, may_be_secret, service_keys_of
from txraft.errors import CannotStart, ConfigError
from txraft.frontend import Plugin
from txraft.interfaces import IStateMachinePlugin
from txraft.server.late_addresses import LateAddress
from txraft.server.secret_values import SecretKey
from txraft.source_check.undeclared import undeclared_interfaces
from txraft.util.working_directory import StartDirectory


@attrs.frozen
class Plan:
    """A validated configuration, and the plugin of its state machine."""

    config: Config
    plugin: IStateMachinePlugin

    def warnings(self, machine: object = None) -> list[str]:
        """Return warnings about likely mistakes in the configuration, the state machine and the installation."""
        doubts = self.plugin.doubts() if isinstance(self.plugin, Plugin) else []
        doubts = [*doubts, *service_keys_warnings(self.plugin, self.config.machine_options)]
        return [*report.warnings(self.config), *doubts, *undeclared_interfaces(self.plugin, machine), *slow_checksums()]


def slow_checksums() -> list[str]:
    """Return a warning if google-crc32c has no C extension, so that all checksums are computed in pure Python."""
    if google_crc32c.implementation == "c":
        return []
    return [
        "google-crc32c lacks its C extension, so checksums are over 1,000 times slower, and a large command can cause "
        "an election. Install a C compiler and the library crc32c (on Alpine: `apk add build-base crc32c-dev`), run "
        "`CRC32C_PURE_PYTHON=0 pip install --force-reinstall --no-cache-dir google-crc32c`, and restart the server"
    ]


def make_plan(
    path: str | None,
    overrides: Sequence[str] = (),
    plugin: IStateMachinePlugin | None = None,
    directories: Sequence[str] = (),
    start: StartDirectory | None = None,
) -> Plan:
    """
    Read and check the configuration. For `path`, `overrides` and `start`, see `load_config`.

    :param plugin: the state machine; None for the one that the configuration names.
    :param directories: see `find_state_machine`.
    :raises CannotStart: the configuration has errors. The message has one line for each.
    :raises LateAddress: the only errors are names of this server that have no address.
    """
    # Without the cache, Twisted would log a broken plugin several times.
    find = functools.cache(lambda wanted: plugin or find_state_machine(wanted, directories))

    def keys(wanted: str) -> Mapping[str, Key] | None:
        declared = declared_keys(find(wanted))
        listed = service_keys_of(find(wanted))
        return declared and {
            name: SecretKey(key.kind, key.default, key.help, declared=key) if may_be_secret(name, listed) else key
            for name, key in declared.items()
        }

    try:
        config = load_config(path, overrides, lambda wanted: str(find(wanted).name), machine_keys=keys, start=start)
    except ExceptionGroup as problems:
        kind = LateAddress if all(isinstance(problem, NotInDns) for problem in problems.exceptions) else CannotStart
        raise kind("\n".join(str(problem) for problem in problems.exceptions)) from None
    if path is not None and not config.places and not overrides and not os.path.exists(config.core_map_file):
        raise CannotStart(
            f"{path}: this file has no settings, so the server would wait for ever. For a cluster of one, add the line "
            "servers=127.0.0.1. `raftctl init` writes a file for several servers"
        )
    try:
        refuse_hidden_data(config)
        refuse_new_data_among_messages(config)
        check_service_keys(find(config.state_machine), config.machine_options)
    except ConfigError as error:
        raise CannotStart(str(error)) from None
    _require_stored_address_family(config)
    return Plan(config, find(config.state_machine))


def _require_stored_address_family(config: Config) -> None:
    """
    Refuse to start yet if the server's stored id is an IPv4 address, but its interface has only an IPv6 address.

    An interface such as eth0 often gets its IPv6 address first. Until DHCP answers, the server would have a different
    id.

    :raises LateAddress: in that case, so that the start is retried.
    """
    name = config.texts.get("interface", "")
    if ":" in name or ":" not in config.interface or "server_id" in config.places:
        return
    server_id, _ = stored_ids(config)
    if server_id and not server_id.startswith("["):
        raise LateAddress(
            f"{config.places['interface']}: interface={name} has no IPv4 address, but the data belongs to server "
            f"{server_id}; bring its network up, or set server_id to that id if the server has moved"
        )
