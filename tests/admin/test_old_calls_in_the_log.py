"""The log hides an old call's secrets although the active class no longer names its parameters."""

import pytest

from tests.support.loaded_shops import loader
from tests.support.typed_log import Log
from txraft.admin.operations.entries import spelling_of
from txraft.core.levels import CURRENT
from txraft.typed.calls.methods import encode_call

pytestmark = pytest.mark.gate

SHOP = """
from txraft import Machine, command, migration


class Shop(Machine):
    @command
    def greet(self, name: str) -> None: ...

    @command
    def {method} -> None: ...
"""
MIGRATION = """
    version = 2

    @migration
    def from_version_1(self, old: {module}.Shop) -> None: ...
"""
HIDDEN = 'set_login("(hidden)", "(hidden)", 3)'


@pytest.mark.parametrize(
    ("method", "shown"),
    [
        ("log_in(self, name: str, password: str, days: int)", HIDDEN),
        ("set_login(self, name: str, word: str, days: int)", HIDDEN),
        ("set_login(self, password: str, name: str, days: int)", HIDDEN),
        ("set_login(self, name: str)", HIDDEN),
        ("set_login(self, name: str, password: str, days: int | None)", 'set_login("ann", "(hidden)", 3)'),
    ],
    ids=["a renamed method", "a renamed parameter", "swapped parameters", "a removed parameter", "a wider type"],
)
def test_a_password_stays_hidden_after_a_migration(tmp_path, monkeypatch, method, shown):
    load = loader(tmp_path, monkeypatch)
    old = load(SHOP.format(method="set_login(self, name: str, password: str, days: int)"))
    new = load(f"import {old.__name__}\n{SHOP.format(method=method)}{MIGRATION.format(module=old.__name__)}")
    log, call = Log.of_level(CURRENT, new.Shop, old.Shop), encode_call(old.Shop.set_login, ("ann", "pw", 3), {})
    assert spelling_of(log.replica)(call) == ['set_login("ann", "(hidden)", 3)']
    assert not log.migrate(CURRENT)
    spell = spelling_of(log.replica)
    assert spell(call) == [shown]
    assert spell(encode_call(old.Shop.greet, ("ann",), {})) == ['greet("ann")']
