"""The order in which a client tries the addresses of a host name."""

from __future__ import annotations

from collections import Counter

import pytest

from txraft.client.driver import rotate_addresses

IPV4 = [(f"10.0.0.{number}", 1) for number in (1, 2, 3)]
IPV6 = [(f"fd00::{number}", 1) for number in (1, 2, 3)]


@pytest.mark.parametrize(
    ("addresses", "accepting"),
    [
        pytest.param(IPV4 + IPV6, IPV4, id="unused IPv6"),
        pytest.param(IPV4 + IPV6, IPV6, id="unused IPv4"),
        pytest.param(IPV4, IPV4[1:], id="a server is down"),
        pytest.param(IPV4 + IPV6, IPV4[:2], id="unused IPv6, and a server is down"),
        pytest.param(IPV4 + IPV6, IPV4[:2] + IPV6[2:], id="mixed families"),
    ],
)
def test_the_addresses_that_accept_connections_get_equal_shares(addresses, accepting):
    shares = Counter(
        next(each for each in rotate_addresses(addresses, turn) if each in accepting) for turn in range(1800)
    )
    assert shares == pytest.approx(dict.fromkeys(accepting, 1800 / len(accepting)), rel=0.1)


def test_successive_attempts_start_at_each_address_and_include_all():
    orders = [rotate_addresses(IPV4 + IPV6, turn) for turn in range(100, 106)]
    assert sorted(order[0] for order in orders) == IPV4 + IPV6
    assert all(sorted(order) == IPV4 + IPV6 for order in orders)


def test_the_order_depends_only_on_the_turn_and_the_set_of_addresses():
    assert rotate_addresses(IPV4 + IPV6, 7) == rotate_addresses(IPV6 + IPV4 + IPV6, 7)
    assert rotate_addresses(IPV4[:1], 7) == IPV4[:1]
