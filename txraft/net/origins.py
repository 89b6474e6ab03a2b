"""
Protects an HTTP port against cross-site requests from web pages in a browser.

A browser sends any request that a page asks for, from its user's network and with stored credentials. So a port
refuses:

- a request that comes from a page of a different origin;
- a request with an unknown name in its Host header. An attacker can point their own name at this server's address (DNS
  rebinding), and the browser then treats the attacker's page as ours.
"""

from __future__ import annotations

from collections.abc import Collection

from txraft.net.addresses import is_ip_address, parse_address


def is_our_name(host: bytes, names: Collection[str]) -> bool:
    """Return whether a Host header has one of these names, `localhost`, or an IP address."""
    try:
        name, _ = parse_address(host.decode("latin-1"), 80)
    except ValueError:
        return False
    # An IP address is safe, since DNS rebinding needs a name.
    return name == "localhost" or name in names or is_ip_address(name)


def is_same_origin(host: bytes | None, origin: bytes | None, site: bytes | None) -> bool:
    """Return False if the Host, Origin and Sec-Fetch-Site headers show that this is a cross-origin browser request."""
    if origin is not None:
        # Behind a proxy with TLS, our own page has an https origin.
        return host is not None and origin in (b"http://" + host, b"https://" + host)
    return site in (None, b"same-origin", b"none")
