"""Sets up the kv machine's Redis port on a host."""

from __future__ import annotations

from functools import partial

from txraft.frontend import ConnectionFactory, ConnectionLimits, Host
from txraft.kv.options import KeyValueOptions
from txraft.kv.server.connection import Context
from txraft.kv.server.notifications import Notifier
from txraft.kv.server.protocol import KeyValueProtocol
from txraft.kv.server.upkeep import Upkeep
from txraft.kv.store.commands import Limits
from txraft.kv.store.machine import KeyValueMachine


def serve(host: Host, machine: KeyValueMachine, options: KeyValueOptions) -> None:
    """
    Attach the Redis port and the machine's `Upkeep` service to `host`.

    :raises ConfigError: the longest allowed key and value don't fit into a command.
    """
    options.check_fits(host.settings.max_command_bytes)
    machine.read_elapsed_ms = host.elapsed_ms
    limits = Limits(options.max_key_bytes, options.max_value_bytes)
    context = Context(host, machine, limits, port=options.port, allows_scripts=options.scripts)
    listen(context, options.connection_limits, options.interface, options.address)
    Upkeep(host, machine, options.max_state_bytes, options.max_script_steps).setServiceParent(host)


def listen(context: Context, limits: ConnectionLimits, interface: str, address: str = "") -> ConnectionFactory:
    """Register the Redis port with the host, and fill in the rest of `context`. See `Host.listen` for the arguments."""
    host = context.host
    host.logins.has_keys = True
    context.max_connections = limits.connections
    context.notifier = Notifier(context.machine, context.turn, context.subscribers, lambda: host.is_quarantined)
    protocol = partial(KeyValueProtocol, context=context)
    factory = host.listen(protocol, interface, context.port, address=address, limits=limits, has_users=True)
    factory.txraft_limit_key = "kv_max_connections"
    return factory
