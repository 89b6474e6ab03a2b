"""Gives each server of `raftctl dev` its own ports, since all servers share one host."""

from __future__ import annotations

import contextlib
import itertools
import os
from collections.abc import Collection, Sequence

import attrs

from txraft.config.keys import KEYS
from txraft.config.plugins import declared_keys
from txraft.config_values import PORT, Key, plain_key
from txraft.dev.cluster import Server, why_taken
from txraft.errors import ConfigError
from txraft.interfaces import IStateMachinePlugin

LAST_PORT = 65535
BASE_PORT, API_PORT = 8877, 8080


def plan_servers(directory: str, count: int, base_port: int) -> list[Server]:
    """
    Return `count` servers, named n1, n2 and so on.

    Clients connect to `base_port` and up, other servers to 100 ports above that, operators to 200 ports above.

    :raises ValueError: `count` is out of range, or there aren't enough ports.
    """
    if not 1 <= count <= 99:
        raise ValueError(f"--nodes {count} is out of range; use 1 to 99")
    if not 1 <= base_port <= LAST_PORT - 200 - count:
        raise ValueError(f"--base-port {base_port} is out of range; use 1 to {LAST_PORT - 200 - count}")
    return [
        Server(f"n{number}", os.path.join(directory, f"n{number}", "raft.conf"), port, port + 100, port + 200)
        for number, port in enumerate(range(base_port, base_port + count), start=1)
    ]


def check_ports(servers: Sequence[Server]) -> None:
    """
    Check that all ports are free. Otherwise `raftctl dev` could mistake another cluster's answers for its own.

    :raises ValueError: a port is in use.
    """
    for server in servers:
        for port in filter(None, (server.client_port, server.rpc_port, server.http_port)):
            if reason := why_taken(port):
                raise ValueError(f"port {port}, for {server.name}: {reason}; free it, or choose another --base-port")


def with_api_ports(servers: Sequence[Server], settings: Sequence[str]) -> list[Server]:
    """
    Return the servers with a free `api_port` each. Port 8080 is popular, so the ports may differ from run to run.

    :param settings: `key=value`. If `api_port` is among them, the first server gets that port.
    :raises ValueError: that port is in use, or there aren't enough free ports.
    """
    base_port = servers[0].client_port
    first = API_PORT if base_port == BASE_PORT else min(base_port + 300, LAST_PORT - 1000)
    chosen = [text for name, text in _texts(settings).items() if plain_key(name) == "api_port"]
    if chosen and not (first := KEYS["api_port"].parse("api_port", chosen[-1] or "off")):
        return [*servers]
    servers = _with_key(servers, "api_port", first)
    if chosen and servers[0].ports["api_port"] != first:
        raise ValueError(f"api_port={first} is in use; choose another one with --set api_port=PORT")
    return servers


def with_plugin_ports(
    servers: Sequence[Server], plugin: IStateMachinePlugin, settings: Sequence[str], shared: Collection[str]
) -> list[Server]:
    """
    Return the servers with their own value for each key `NAME_…_port` that has a port as its default or in `settings`.

    The first server gets that port, and the others get the next free ones.

    :param shared: the keys that keep the same value for all servers.
    :raises ValueError: the first server's port is in use, or `shared` has an unknown key.
    """
    firsts, shared = _port_values(plugin, settings), {*map(plain_key, shared)}
    if unknown := shared - {*map(plain_key, firsts)}:
        advice = f"use {' or '.join(firsts)}" if firsts else "only a plugin's port from --set or its `keys` needs that"
        raise ValueError(f"--shared-port {min(unknown)} isn't among the keys that differ between servers; {advice}")
    own = {name: first for name, first in firsts.items() if plain_key(name) not in shared}
    # `client_port` is only in use if it is the value of `NAME_port`.
    key, declared = f"{plugin.name}_port", declared_keys(plugin)
    if plain_key(key) in map(plain_key, firsts) or (firsts and declared is not None and key not in declared):
        servers = [attrs.evolve(each, client_port=0) for each in servers]
    if len(servers) == 1:
        # No value changes, so it doesn't matter whether a port belongs to another service.
        return [attrs.evolve(servers[0], ports=own)]
    for name, first in own.items():
        servers = _with_key(servers, name, first, {*firsts.values()} - {first})
        if servers[0].ports[name] != first:
            raise ValueError(
                f"{name}={first}: {why_taken(first) or 'another key has this port'}; choose another one with --set "
                f"{name}=PORT. If it is the port of another service, add --shared-port {name}"
            )
    return [*servers]


def _port_values(plugin: IStateMachinePlugin, settings: Sequence[str]) -> dict[str, int]:
    """Return the plugin's port keys with their values. `NAME_port` counts only if it is among the `settings`."""
    prefix, given, found = plain_key(f"{plugin.name}_"), _texts(settings), {}
    overridden = {f"{prefix}port", *map(plain_key, given)}
    declared = declared_keys(plugin) or {}
    defaults = {name: key.default for name, key in declared.items() if plain_key(name) not in overridden}
    for name, text in (defaults | given).items():
        if (plain := plain_key(name)).startswith(prefix) and plain.endswith("_port") and plain not in KEYS:
            # Leave a value such as "off" to the plugin.
            with contextlib.suppress(ConfigError):
                found[name] = Key(PORT, None, "").parse(name, text or "")
    return found


def _texts(settings: Sequence[str]) -> dict[str, str]:
    return {name.strip(): text.strip() for name, _, text in (each.partition("=") for each in settings)}


def _with_key(servers: Sequence[Server], name: str, first: int, reserved: Collection[int] = ()) -> list[Server]:
    """Return the servers with the first free ports from `first` on as the values of the key `name`."""
    own = {*reserved, *(port for each in servers for port in (each.rpc_port, each.http_port, *each.ports.values()))}
    own |= {each.client_port for each in servers}
    free = (port for port in range(first, LAST_PORT + 1) if port not in own and not why_taken(port))
    if len(ports := [*itertools.islice(free, len(servers))]) < len(servers):
        raise ValueError(f"{name}={first} is too high; choose another one with --set {name}=PORT")
    return [attrs.evolve(each, ports={**each.ports, name: port}) for each, port in zip(servers, ports, strict=True)]
