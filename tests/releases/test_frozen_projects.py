"""
Today's server recognizes an installed project as the code that an earlier release has recorded.

A real server of that release wrote each of data/*/bakery_*.tar.xz, and was killed. Each machine of `bakery.py` has
taken two orders at 110 before its snapshot, and two after it. The archive also has the installed project.

These files are never made again. If a test fails, an upgrade counts as a deployment, or changes past results.
"""

from __future__ import annotations

import importlib.metadata
import pathlib
import shutil
import sys

import pytest

from tests.releases import bakery
from tests.releases.replaying import unpack
from tests.releases.serving import activations, serve
from tests.support.processes import wait_until
from tests.support.releases import numbers_of, since
from tests.support.rollouts import LOGGED_ALARM
from txraft.core.levels import Level

pytestmark = [
    pytest.mark.gate,
    pytest.mark.parametrize("kind", bakery.MACHINES),
    pytest.mark.parametrize("release", since("0.7")),
]

DATA = pathlib.Path(__file__).parent / "data"
SERVER_ID = "127.0.0.1:15001"
ORDERS = dict.fromkeys(["ann", "bob", "cy", "di"], 110)


def serve_bakery(directory, stack, kind):
    """Start a server with the installed project in this directory. Return a client."""
    paths = [directory / "site-packages"]
    port = serve(directory, stack, SERVER_ID, bakery.MACHINES[kind], bakery.port_key(kind), paths)
    return bakery.client(kind, [port], stack)


def test_an_unchanged_project_is_still_the_active_code(tmp_path, stack, release, kind):
    """So its source, its data file and its library have the hashes that the release gave them."""
    if sys.version_info[:2] != (3, 11) or (kind == "digests" and importlib.metadata.version("zope.interface") != "8.7"):
        pytest.skip("the versions of Python and of the libraries count as code")
    unpack(DATA / release / f"bakery_{kind}.tar.xz", tmp_path)
    shutil.rmtree(tmp_path / "data/kept-source")
    client = serve_bakery(tmp_path, stack, kind)
    assert (client.order("eve"), client.book()) == (110, ORDERS | {"eve": 110})
    # The log records no later level than this one.
    expected = 1 if numbers_of(release) >= numbers_of(Level.V0_8.release) else 2
    wait_until(lambda: activations(tmp_path) == expected, "a further entry only records a new level")
    output = (tmp_path / "output").read_text()
    assert "from the active code" not in output and LOGGED_ALARM.findall(output) == []


def test_a_changed_project_replays_with_the_archived_source_and_data_file(tmp_path, stack, release, kind):
    unpack(DATA / release / f"bakery_{kind}.tar.xz", tmp_path)
    package = tmp_path / "site-packages" / "bakery"
    (package / "prices.json").write_text('{"bread": 200}')
    (package / "prices.py").write_text((package / "prices.py").read_text().replace("+ 0", "+ 15"))
    client = serve_bakery(tmp_path, stack, kind)
    wait_until(lambda: activations(tmp_path) == 2, "the switch")
    assert (client.order("eve"), client.book()) == (235, ORDERS | {"eve": 235})
