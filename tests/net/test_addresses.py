"""Each address has one spelling, and an invalid address is refused with a reason."""

from __future__ import annotations

import collections
import socket

import psutil
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.systems import LOOPBACK
from txraft.net.addresses import format_address, interface_address, parse_address

PORTS = st.integers(1, 65535)
HOSTS = st.one_of(
    st.ip_addresses().map(str),
    st.from_regex(r"[a-z]([a-z0-9-]{0,20}[a-z0-9])?(\.[a-z]([a-z0-9-]{0,20}[a-z0-9])?){0,3}", fullmatch=True),
)


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("10.0.0.1:29922", ("10.0.0.1", 29922)),
        ("10.0.0.1", ("10.0.0.1", 44497)),
        ("node-1.example.org:1", ("node-1.example.org", 1)),
        ("localhost", ("localhost", 44497)),
        ("[::1]:65535", ("::1", 65535)),
        ("[::1]", ("::1", 44497)),
        ("::1", ("::1", 44497)),
        ("2001:db8::1:8877", ("2001:db8::1:8877", 44497)),
        # Each spelling of an address gives the same server id.
        ("Node-1.Example.ORG.:1", ("node-1.example.org", 1)),
        ("[2001:DB8:0:0::1]:7", ("2001:db8::1", 7)),
        ("10.0.0.1:00007", ("10.0.0.1", 7)),
    ],
)
def test_an_address_is_read_in_its_canonical_form(text: str, address: tuple[str, int]) -> None:
    assert parse_address(text, 44497) == address


@pytest.mark.full
@given(host=HOSTS, port=PORTS)
def test_a_formatted_address_can_be_read(host: str, port: int) -> None:
    assert parse_address(format_address(host, port), None) == (host, port)


@given(text=st.text(max_size=20))
def test_any_text_is_an_address_or_a_value_error(text: str) -> None:
    try:
        host, port = parse_address(text, 1)
    except ValueError:
        return
    assert parse_address(format_address(host, port), None) == (host, port)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "host name"),
        (":80", "host name"),
        ("a b:80", "host name"),
        ("-a:80", "host name"),
        ("a..b:80", "host name"),
        ("1.2.3:80", "host name"),
        ("300.1.1.1:80", "host name"),
        ("a" * 64, "host name"),
        ("a." * 128, "host name"),
        ("a:", "port ''"),
        ("a:0", "port '0'"),
        ("a:65536", "port '65536'"),
        ("a:+1", r"port '\+1'"),
        ("a:١", "port '١'"),
        ("[::1", "IPv6"),
        ("[::1]80", "IPv6"),
        ("[10.0.0.1]:80", "IPv6"),
        ("[::g]:80", "host name"),
        ("a\n:80", "host name"),
    ],
)
def test_a_bad_address_is_refused_with_the_reason(text: str, why: str) -> None:
    with pytest.raises(ValueError, match=why):
        parse_address(text, 44497)


def test_an_address_without_port_is_refused_where_there_is_no_default() -> None:
    with pytest.raises(ValueError, match="'node1' has no port"):
        parse_address("node1", None)


def test_an_interface_has_its_ipv4_address() -> None:
    assert interface_address(LOOPBACK) == "127.0.0.1"


def give_addresses(monkeypatch: pytest.MonkeyPatch, **interfaces: list[str]) -> None:
    Row = collections.namedtuple("Row", "family address")
    hardware = Row(psutil.AF_LINK, "02:00:00:00:00:01")
    table = {
        name: [hardware, *(Row(socket.AF_INET6 if ":" in each else socket.AF_INET, each) for each in addresses)]
        for name, addresses in interfaces.items()
        if addresses
    }
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: table)
    monkeypatch.setattr(socket, "if_nameindex", lambda: [*enumerate(interfaces)])


def test_the_first_ipv4_address_of_an_interface_is_preferred(monkeypatch: pytest.MonkeyPatch) -> None:
    give_addresses(monkeypatch, en0=["2001:db8::7", "192.0.2.9", "192.0.2.1"])
    assert interface_address("en0") == "192.0.2.9"


def test_an_interface_without_ipv4_has_its_first_global_ipv6_address(monkeypatch: pytest.MonkeyPatch) -> None:
    give_addresses(monkeypatch, eth1=["2001:db8::9"], eth0=["fe80::1%eth0", "2001:db8::7", "2001:db8::1"])
    assert interface_address("eth0") == "2001:db8::7"


@pytest.mark.parametrize("addresses", [[], ["fe80::1%eth0"]])
def test_an_interface_without_any_address_is_refused(monkeypatch: pytest.MonkeyPatch, addresses: list[str]) -> None:
    give_addresses(monkeypatch, eth0=addresses)
    with pytest.raises(ValueError, match="'eth0' has no address"):
        interface_address("eth0")


@pytest.mark.parametrize(("name", "host"), [("10.0.0.7", "10.0.0.7"), ("::1", "::1"), ("LocalHost", "localhost")])
def test_ip_addresses_and_host_names_are_kept(name: str, host: str) -> None:
    assert interface_address(name) == host


@pytest.mark.parametrize("name", ["0.0.0.0", "::", "0::0"])
def test_a_wildcard_address_is_refused(name: str) -> None:
    with pytest.raises(ValueError, match="means all addresses of this host"):
        interface_address(name)


def test_an_unknown_name_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    def unknown(*args: object, **kwargs: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    with pytest.raises(ValueError, match=r"'eth9' is not a network interface of this host, and can't be resolved"):
        interface_address("eth9")


def test_the_zone_of_an_ipv6_address_is_the_name_of_an_interface() -> None:
    assert parse_address("[fe80::1%eth0.5]:7", None) == ("fe80::1%eth0.5", 7)
    for zone in ("a\nforged", "\x1b[2J", "a b", "<b>", ""):
        with pytest.raises(ValueError, match="network interface") as caught:
            parse_address(f"[fe80::1%{zone}]:7", None)
        assert str(caught.value).isprintable()
