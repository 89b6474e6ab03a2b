"""
Today's code opens what release 0.8 stored.

A real server of 0.8 wrote data/0.8/stall.tar.xz with `read_lease=100ms`, and was killed. Its plugin has no digests, and
takes the price from the key `stall_price=$PRICE`. It has sold 1 to 4 at a price of 3. A timed snapshot has two of these
sales.

This file is never made again. If a test fails, servers in production lose data or differ after an upgrade.
"""

from __future__ import annotations

import pathlib
import sys

import pytest

from tests.releases.replaying import unpack
from tests.releases.serving import activations, serve
from tests.support.processes import ask, wait_until
from txraft.deploy.source_archive import archives

DATA = pathlib.Path(__file__).parent / "data" / "0.8"
SERVER_ID = "127.0.0.1:15001"
SOLD = (1 + 2 + 3 + 4) * 3


def test_the_keys_and_the_variables_in_a_source_archive_are_read(tmp_path):
    unpack(DATA / "stall.tar.xz", tmp_path)
    [path] = tmp_path.glob("data/kept-source/*.zip")
    manifest = archives.read(str(path))[0]
    assert (manifest.options["stall_price"], manifest.variables) == ("$PRICE", {"PRICE": "3"})
    assert manifest.key_of("2fbe7d526133") == "b007642065c3"
    assert manifest.dependencies["b007642065c3" + archives.KEYS] == {"stall_price": "4dba18857de7"}


def serve_stall(directory, stack, price):
    """Start a server with this price. Return the port for clients."""
    unpack(DATA / "stall.tar.xz", directory)
    return serve(directory, stack, SERVER_ID, "stall:plugin", "stall_port", stall_price=price, read_lease="100ms")


@pytest.mark.long
def test_an_unchanged_key_is_still_the_active_code(tmp_path, stack):
    if sys.version_info[:2] != (3, 11):
        pytest.skip("the version of Python counts as code")
    port = serve_stall(tmp_path, stack, 3)
    wait_until(lambda: ask(port, "total").isdigit(), "the replay")
    assert int(ask(port, "5")) == SOLD + 5 * 3
    assert "standby" not in (tmp_path / "output").read_text()


@pytest.mark.long
def test_the_log_is_replayed_with_the_value_that_a_key_had(tmp_path, stack):
    port = serve_stall(tmp_path, stack, 100)
    wait_until(lambda: activations(tmp_path) == 2, "the switch")
    assert int(ask(port, "5")) == SOLD + 5 * 100
