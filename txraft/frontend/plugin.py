"""The base class of plugins that serve their clients through a `Host`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from zope.interface import implementer

from txraft.config_values import is_for_machine, plain_key, service_keys_of
from txraft.frontend.host import Host
from txraft.frontend.options import Key, parse_keys
from txraft.interfaces import IStateMachine, IStateMachinePlugin


@implementer(IStateMachinePlugin)
class Plugin:
    """
    A state machine, and the ports for its clients. Set `name` and `description`, and implement `build` and `front_end`.

    Such a plugin runs in `twistd`, in `RaftService`, and under asyncio. See `IStateMachinePlugin` for its members.

    :ivar keys: the plugin's keys in raft.conf. Each starts with `name` and `_`. The server validates them before
        `build`, and rejects any other key with that prefix. If None, the plugin gets all keys with the prefix, and
        validates them itself.
    :ivar service_keys: optional. The set of keys that are passed to `front_end` but not to `build`.
    :ivar protected: optional. True protects deployments in any cluster. With False, a rollout can leave the replicas
        permanently different. See docs/plugin-deployments.md#protected-plugins for the default.
    """

    name: str
    description: str
    keys: Mapping[str, Key] | None = None

    def build(self, options: dict[str, str]) -> IStateMachine:
        """Return a new machine in its initial state. See `IStateMachinePlugin.build`."""
        raise NotImplementedError(f"{type(self).__name__} needs a method build(options) that returns its machine")

    def front_end(self, host: Host, machine: Any, options: dict[str, str]) -> None:
        """
        Declare the ports for clients with `host.listen`. They open when the server starts.

        This must have no other side effects, because `--check-config` calls it, too. For other work, make a Twisted
        service a child of `host`.

        :param machine: the machine that `build` returned.
        :param options: the same as for `build`, and also the keys in `service_keys`.
        :raises txraft.errors.ConfigError: the options don't fit together.
        """

    def parse(self, options: Mapping[str, str]) -> dict[str, Any]:
        """
        Parse the value of each of `keys`. A key missing from `options` gets its default, or None without one.

        Inside `build`, the result omits the keys in `service_keys`.

        :raises txraft.errors.ConfigError: a key is unknown, or a value isn't valid.
        """
        # Keep service keys that are in `options`: a source archive written by txraft 0.8 contains all keys.
        omitted = service_keys_of(self) - {*map(plain_key, options)} if is_for_machine.get() else ()
        keys = {name: key for name, key in (self.keys or {}).items() if plain_key(name) not in omitted}
        return parse_keys(keys, options)

    def doubts(self) -> list[str]:
        """Return a warning for each likely mistake in the machine. `--check-config` and the log show them."""
        return []

    def service(self, node: Any, machine: Any, options: dict[str, str]) -> object:
        """
        Return a service with the ports of `front_end`, on the installed reactor, for programs that create their own
        `RaftNode`.
        """
        from twisted.internet import reactor

        host = Host(node, reactor)
        self.front_end(host, machine, options)
        return host if any(host) else None
