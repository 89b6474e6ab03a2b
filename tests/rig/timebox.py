"""A plugin for pytest: run the tests in a random order, and skip those for which there is no time left."""

from __future__ import annotations

import random
import time

import pytest

FIRST = "tests/releases/"
"""These run in every soak, however short it is."""


def pytest_addoption(parser):
    parser.addoption("--until", type=float, required=True, help="begin no test after this time, in seconds since 1970")


def pytest_collection_modifyitems(config, items):
    # Each process of pytest-xdist must get the same order. A file's tests stay together, since they share fixtures.
    rng = random.Random(config.getoption("--until"))
    places = {path: rng.random() for path in sorted({item.path for item in items})}
    items.sort(key=lambda item: (not item.nodeid.startswith(FIRST), places[item.path]))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    if time.time() > item.config.getoption("--until") and not item.nodeid.startswith(FIRST):
        pytest.skip("no time left")
