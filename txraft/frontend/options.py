"""
What a plugin needs to declare its keys in raft.conf: `Key`, and the kinds of values. See `Plugin.keys`.

    keys = {"counter_port": Key(PORT, "8900", "Port for clients.")}
"""

from txraft.config_values import (
    INTERFACE,
    MILLISECONDS,
    PORT,
    PORT_OR_OFF,
    PUBLIC_ADDRESS,
    TEXT,
    YES_NO,
    Key,
    Kind,
    key,
    keys_of,
    milliseconds,
    one_of,
    parse_keys,
    size,
    whole,
)

__all__ = [
    "INTERFACE",
    "MILLISECONDS",
    "PORT",
    "PORT_OR_OFF",
    "PUBLIC_ADDRESS",
    "TEXT",
    "YES_NO",
    "Key",
    "Kind",
    "key",
    "keys_of",
    "milliseconds",
    "one_of",
    "parse_keys",
    "size",
    "whole",
]
