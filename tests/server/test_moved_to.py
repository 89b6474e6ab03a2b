"""Which configurations say that a server has moved away from its id."""

from types import SimpleNamespace

import pytest

from txraft.server.assembly import _moved_to


@pytest.mark.parametrize(
    ("server_id", "interface", "address"),
    [
        ("10.0.0.3:29922", "10.0.0.9", "10.0.0.9:29922"),
        ("127.0.0.1:29923", "127.0.0.1", "127.0.0.1:29922"),
        ("10.0.0.3:29922", "10.0.0.3", ""),
        ("db.example:29922", "10.0.0.9", ""),
        ("10.0.0.3:29922", "127.0.0.1", ""),
    ],
    ids=["new host", "new port", "unmoved", "host name", "default interface"],
)
def test_only_an_id_with_a_different_ip_address_or_port_means_a_move(server_id, interface, address):
    assert _moved_to(SimpleNamespace(server_id=server_id, interface=interface, rpc_port=29922)) == address
