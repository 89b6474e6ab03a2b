"""The base class of plugins whose ports stand on a `Host`."""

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
    A state machine, and the ports for its clients. Set `name` and `description`, and write `build` and `front_end`.

    Such a plugin runs in `twistd`, in `RaftService`, and under asyncio. See `IStateMachinePlugin` for its members.

    :ivar keys: the plugin's keys in raft.conf. Each begins with `name` and `_`. The server checks them before `build`,
        and refuses all others with this beginning. None: the plugin gets all of them, and checks them itself.
    :ivar service_keys: optional. The set of keys that `front_end` gets, and `build` doesn't.
    :ivar protected: optional. Set it to True to protect the deployments of a cluster from before txraft 0.7. With
        False, a rollout can leave the replicas different for good. See docs/deploy.md#plugins.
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
        Return the value of each of `keys`. A key that isn't in `options` has its default, or None if it has none.

        Inside `build`, the result lacks the keys in `service_keys`.

        :raises txraft.errors.ConfigError: a key is unknown, or a value isn't valid.
        """
        # An archive by txraft 0.8 has all keys, whatever the plugin lists.
        omitted = service_keys_of(self) - {*map(plain_key, options)} if is_for_machine.get() else ()
        keys = {name: key for name, key in (self.keys or {}).items() if plain_key(name) not in omitted}
        return parse_keys(keys, options)

    def doubts(self) -> list[str]:
        """Return a warning for each likely mistake in the machine. `--check-config` and the log show them."""
        return []

    def service(self, node: Any, machine: IStateMachine, options: dict[str, str]) -> object:
        """Return the ports of `front_end` on the installed reactor, for a program that makes its `RaftNode` itself."""
        from twisted.internet import reactor

        host = Host(node, reactor)
        self.front_end(host, machine, options)
        return host if any(host) else None
