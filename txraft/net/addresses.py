"""
Parses and formats addresses: `host:port`, `[IPv6]:port`, or just a host if there is a default port.

A server's id is usually its address, so each address needs one canonical spelling, which `format_address` produces.
"""

from __future__ import annotations

import ipaddress
import re
import socket
from typing import Any

from txraft.net.lookups import find_addresses

_LABEL = re.compile(r"(?!-)[a-z0-9_-]{1,63}(?<!-)")
_ZONE = re.compile(r"[A-Za-z0-9_.-]{1,32}")
MAX_HOST_BYTES = 253


class UnknownName(ValueError):
    """A host name can't be resolved, or a network interface has no address. The condition may be temporary."""


def parse_address(text: str, default_port: int | None) -> tuple[str, int]:
    """
    Return the host and the port of an address.

    The host is in lower case and without a final dot, and an IPv6 address is in its shortest form.

    :param text: `host:port`, `[IPv6]:port`, a host or an IPv6 address.
    :param default_port: the port if `text` has none; None if `text` must have one.
    :raises ValueError: `text` isn't an address, or has no port although it must have one.
    """
    host, port_text = _split_port(text)
    port = default_port if port_text is None else _parse_port(port_text, text)
    if port is None:
        raise ValueError(f"{text!r} has no port: write host:port")
    return _canonical_host(host, text), port


def format_address(host: str, port: int) -> str:
    """Return `host:port`, with brackets around an IPv6 address. `parse_address` can read it."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def interface_address(name: str) -> str:
    """
    Return the address at which other hosts reach this one.

    This can block for name resolution.

    :param name: a network interface, an IP address or a host name. For an interface, the result is its IPv4 address, or
        its first IPv6 address that isn't link-local. A host name is kept, because its address can change.
    :raises ValueError: the interface has no address, the name can't be resolved, or the address is a wildcard such as
        0.0.0.0.
    """
    if name in {interface for _, interface in socket.if_nameindex()}:
        return _first_address(name)
    host = _canonical_host(name, name)
    if is_wildcard(host):
        raise ValueError(f"{name!r} means all addresses of this host: choose the one that other servers can reach")
    try:
        find_addresses(host, 0)
    except OSError as error:
        raise UnknownName(
            f"{name!r} is not a network interface of this host, and can't be resolved as a host name: {error}"
        ) from None
    return host


def look_up(host: str) -> list[str]:
    """Return the IP addresses of a host, or an empty list if its name can't be resolved. This can block."""
    try:
        return [address for address, _ in find_addresses(host, 0)]
    except OSError:
        return []


def addresses_to_bind(host: str, port: int) -> list[tuple[socket.AddressFamily, Any]]:
    """
    Return the address family and the `bind` argument for each address of a host. This can block.

    :raises OSError: the name can't be resolved.
    """
    found = [socket.getaddrinfo(*address, type=socket.SOCK_STREAM)[0] for address in find_addresses(host, port)]
    return [(family, address) for family, *_, address in found]


def wildcard_for(host: str) -> str | None:
    """
    Return the wildcard address to listen on in order to be reachable under the name `host`. This can block.

    That is `::` if the name has only IPv6 addresses, and `0.0.0.0` otherwise. Return None if it can't be resolved.
    """
    found = look_up(host)
    reachable = [address for address in found if not is_loopback(address)] or found
    if not reachable:
        return None
    return "::" if all(":" in address for address in reachable) else "0.0.0.0"


def hidden_loopback(host: str) -> str | None:
    """
    Return the loopback address to which a host name unexpectedly resolves, or None. This can block.

    For example, Debian's /etc/hosts maps the host's own name to 127.0.1.1. Obvious cases such as `localhost` give None.
    """
    return None if is_loopback(host) else next(filter(is_loopback, look_up(host)[:1]), None)


def is_ip_address(host: str) -> bool:
    """Return True for an IP address, and False for a host name."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def is_wildcard(host: str) -> bool:
    """Return True for addresses such as 0.0.0.0, which mean all addresses of this host."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False


def is_loopback(host: str) -> bool:
    """Return True if `host` is an address that other hosts can't reach."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _split_port(text: str) -> tuple[str, str | None]:
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        if not bracket or ":" not in host or (rest and not rest.startswith(":")):
            raise ValueError(f"{text!r} is not an address: write [IPv6 address]:port")
        return host, rest[1:] if rest else None
    if text.count(":") > 1:
        # This is an IPv6 address. Without brackets, it can't have a port.
        return text, None
    host, colon, port = text.partition(":")
    return host, port if colon else None


def _parse_port(port: str, text: str) -> int:
    if not (port.isascii() and port.isdigit() and len(port) <= 5 and 1 <= int(port) <= 65535):
        raise ValueError(f"{text!r}: port {port!r} is not a number from 1 to 65535")
    return int(port)


def _canonical_host(host: str, text: str) -> str:
    # `ipaddress` accepts any text as the zone of an IPv6 address, even line breaks.
    if "%" in host and not _ZONE.fullmatch(host.partition("%")[2]):
        raise ValueError(f"{text!r}: the part after % is not the name or number of a network interface")
    try:
        return str(ipaddress.ip_address(host))
    except ValueError:
        pass
    name = host.lower().removesuffix(".")
    labels = name.split(".")
    if len(name) > MAX_HOST_BYTES or not all(_LABEL.fullmatch(label) for label in labels) or labels[-1].isdigit():
        raise ValueError(f"{text!r}: {host!r} is neither an IP address nor a host name")
    return name


def _first_address(interface: str) -> str:
    # Clients import this module, too, and should start quickly.
    import psutil

    for family, address, *_ in sorted(psutil.net_if_addrs().get(interface, ()), key=lambda each: each.family):
        if family == socket.AF_INET or (family == socket.AF_INET6 and not ipaddress.ip_address(address).is_link_local):
            return str(ipaddress.ip_address(address))
    raise UnknownName(f"network interface {interface!r} has no address: give it one, or choose another interface")
