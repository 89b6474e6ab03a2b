"""The kv machine's settings in raft.conf, which are all declared in `KeyValueOptions`."""

from __future__ import annotations

from collections.abc import Mapping

import attrs

from txraft.errors import ConfigError
from txraft.frontend import ConnectionLimits
from txraft.frontend.options import (
    INTERFACE,
    PORT,
    PUBLIC_ADDRESS,
    YES_NO,
    Key,
    key,
    keys_of,
    milliseconds,
    parse_keys,
    size,
    whole,
)
from txraft.kv.store.budget import MAX_WORK, MIN_WORK
from txraft.kv.store.entries import MAX_OVERHEAD_BYTES
from txraft.net.addresses import is_wildcard

_STATE_SIZE = size(0)
_LEAST_STATE_BYTES = 4096
_STEPS = whole(MIN_WORK, MAX_WORK)


def _parse_state_size(text: str) -> int | None:
    if not text:
        return None
    number: int = _STATE_SIZE.parse(text)
    if 0 < number < _LEAST_STATE_BYTES:
        raise ValueError("is too small for any data; write the unit, such as 2 GiB, or 0 for no limit")
    return number


def _parse_steps(text: str) -> int | None:
    return _STEPS.parse(text) if text else None


@attrs.frozen
class KeyValueOptions:
    """The parsed `kv_*` settings, named without the prefix: `port` is `kv_port`. Sizes are in bytes."""

    port: int = key(
        PORT,
        "8877",
        "Port for Redis clients and telnet. Change it if another program uses this port.",
        section="Key-value store",
    )
    interface: str = key(
        INTERFACE,
        "127.0.0.1",
        "Address on which kv_port listens. Other servers redirect clients to it, so it can't be a loopback address if "
        "clients are on other hosts. Every client that it admits can read and change the data, unless you add "
        "users with `raftctl user`.",
    )
    address: str = key(
        PUBLIC_ADDRESS,
        "",
        "Address to which other servers redirect clients, if it isn't kv_interface and kv_port. Set it if clients "
        "reach this server through NAT, or if kv_interface is 0.0.0.0.",
    )
    max_key_bytes: int = key(size(1, 1 << 28), "16 KiB", "The longest key that a client may use.")
    max_value_bytes: int = key(
        size(1, 1 << 28),
        "512 KiB",
        "The longest value that a client may store. If you raise it, you may also have to raise max_command_bytes, "
        "which is the limit for key and value together.",
    )
    max_connections: int = key(whole(1, 10**6), "1000", "How many clients may be connected at the same time.")
    max_pipeline: int = key(
        whole(1, 10**6),
        "1024",
        "How many pending requests one client may have. At this limit, the server stops reading from that client until "
        "it has answered some.",
    )
    max_unread_bytes: int = key(
        size(1 << 10),
        "256 MiB",
        "How much memory the unread replies to one client may take. At this limit, the client is disconnected if it "
        "reads nothing for 5 seconds. Raise it if clients send many requests before they read the first reply.",
    )
    idle_timeout: int = key(
        milliseconds(10**9, minimum=0, plausible_ms=10_000),
        "0",
        "A client that sends no request for this long is disconnected. 0 means never. A client whose "
        "host has vanished is always disconnected after about a minute.",
    )
    max_state_bytes: int | None = key(
        attrs.evolve(_STATE_SIZE, parse=_parse_state_size),
        "",
        "How large the data may grow. Above it, writes that add data are refused with OOM. 0 means no limit. The "
        "leader's value applies to all servers. Without this key, the cluster keeps its limit: 2 GiB for a new "
        "cluster. Give each server three times as much memory.",
    )
    scripts: bool = key(
        YES_NO,
        "yes",
        "Whether this server's clients may use Lua scripts. Set it to no on all servers if no client needs them. A "
        "server always runs the scripts that are in the log.",
    )
    max_script_steps: int | None = key(
        attrs.evolve(_STEPS, parse=_parse_steps),
        "",
        "How much work one script or transaction may do. It blocks the server, so lower the limit for shorter pauses. "
        "A command in a script costs about 1000 steps. The leader's value applies to all servers. Without this key, "
        f"the cluster keeps its limit, initially {MAX_WORK}.",
    )

    @property
    def connection_limits(self) -> ConnectionLimits:
        """The limits that apply to client connections on the Redis port."""
        # Allow twice the key and value limits, so that a client whose value is slightly too long still gets a proper
        # error.
        request_bytes = 2 * (self.max_key_bytes + self.max_value_bytes) + 64 * 1024
        return ConnectionLimits(
            request_bytes,
            pending=self.max_pipeline,
            pending_bytes=2 * request_bytes,
            unread_bytes=self.max_unread_bytes,
            idle_s=self.idle_timeout / 1000,
            connections=self.max_connections,
        )

    def check_fits(self, max_command_bytes: int) -> None:
        """
        Check that a command with the longest allowed key and value fits within `max_command_bytes`.

        :raises ConfigError: such a command would be too large.
        """
        longest = self.max_key_bytes + self.max_value_bytes + MAX_OVERHEAD_BYTES
        if longest > max_command_bytes:
            raise ConfigError(
                f"kv_max_value_bytes={self.max_value_bytes} and kv_max_key_bytes={self.max_key_bytes} allow commands "
                f"of {longest} bytes; lower them, or raise max_command_bytes={max_command_bytes}"
            )


OPTIONS: dict[str, Key] = keys_of(KeyValueOptions, "kv_")
"""All `kv_*` keys of raft.conf by name, in the order in which `--list-keys` prints them."""


def parse_options(options: Mapping[str, str]) -> KeyValueOptions:
    """
    Parse and validate the `kv_*` settings from raft.conf. Missing keys get their defaults.

    :raises ConfigError: a key is unknown, or a value isn't valid.
    """
    parsed = KeyValueOptions(*parse_keys(OPTIONS, options).values())
    if is_wildcard(parsed.interface) and not parsed.address:
        raise ConfigError(
            f"kv_interface={parsed.interface} means all addresses of this host; set kv_address to the one that "
            "clients should use"
        )
    return parsed
