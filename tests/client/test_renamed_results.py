"""A client that stays connected while a migration renames a field of a result never reads that field's default."""

import random

import pytest

from tests.support.loaded_shops import Shops, loader
from tests.support.typed_log import Log
from txraft.client import stale
from txraft.client.call_table import CallTable
from txraft.client.calls import QUERY
from txraft.client.driver import result_of
from txraft.client.embedded.own_reads import OwnReads
from txraft.core.levels import CURRENT, Level
from txraft.errors import UpgradePending
from txraft.typed.calls.methods import encode_call, encode_result, signature_of
from txraft.typed.calls.wire import Welcome, digest
from txraft.typed.model.numbering import Numbering
from txraft.typed.versions.migration_entries import Switching

pytestmark = pytest.mark.gate

SHOP = """
from dataclasses import dataclass
from txraft import Machine, command, migration, query
from txraft.parts import Jobs


@dataclass
class Entry:
    amount: int
    {field}: str = ""


class Shop(Machine):
    added: int
    mails: Jobs[Entry]

    @command
    def add(self) -> Entry:
        self.added += 1
        return Entry(1, "rent")

    @query
    def last(self) -> Entry:
        return Entry(1, "rent")

    @query
    def count(self) -> int:
        return self.added
"""
MIGRATION = """
    version = 2

    @migration
    def from_version_1(self, old: {module}.Shop) -> None:
        self.mails.migrate_from(old.mails, lambda each: Entry(each.amount, each.memo))
"""


@pytest.fixture
def load(tmp_path, monkeypatch):
    return loader(tmp_path, monkeypatch)


@pytest.fixture
def old(load):
    return load(SHOP.format(field="memo"))


@pytest.fixture
def new(load, old):
    return load(f"import {old.__name__}\n{SHOP.format(field='note')}{MIGRATION.format(module=old.__name__)}")


def test_a_client_with_a_welcome_from_before_the_switch_is_refused_and_its_commands_dont_run(old, new):
    shops, shop, entry, watched = Shops(old, size=1), old.Shop, old.Entry(1, "rent"), []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Switching, "may_begin", False)
        shops.restart(new)
        assert shops.call(old, shop.add) == entry
        shops.call(old, shop.mails.put, entry)
        with pytest.raises(UpgradePending):
            shops.call(new, new.Shop.last)
    client = shops.client(old)
    client.call(shop.last, (), {}, watched.append, digest(encode_result(signature_of(shop.last), entry)))
    with pytest.MonkeyPatch.context() as patch:
        # No later `Welcome` tells the clients of the switch.
        patch.setattr(CallTable, "compare_types", lambda calls, welcome: None)
        shops.wait_for_version()
        assert shops.cluster.run_until(watched.__len__)
        with pytest.raises(UpgradePending, match=r"Entry\.note"):
            result_of(shop.last, watched[0])
        for method, *arguments in ([shop.add], [shop.last], [stale(shop.last)], [shop.mails.claim, "worker"]):
            with pytest.raises(UpgradePending, match=r"Entry\.note"):
                shops.call(old, method, *arguments)
        assert shops.call(old, shop.count) == 1
        assert shops.call(new, new.Shop.add) == shops.call(new, new.Shop.last) == new.Entry(1, "rent")


def test_a_copy_of_the_new_class_needs_no_version_and_no_refused_call(load, old, new):
    log, copy = Log.of_level(CURRENT, new.Shop, old.Shop), load(SHOP.format(field="note")).Shop
    assert not log.migrate(CURRENT)
    version, marks, meanings = log.replica.active_marks()
    assert Numbering.of(copy).learn(call := encode_call(copy.last, (), {}), version, marks, meanings)
    calls = CallTable(random.Random(0), 10)
    calls.numbering = Numbering.of(copy)
    calls.compare_types(Welcome(1, (), "", 1000, meanings=meanings, marks=marks))
    assert log.replica.query(call)[:1] == b"?"
    assert log.replica.query(calls.by_id[calls.begin(QUERY, call, 0, None)].body)[:1] == b"="


def test_a_migration_beside_a_server_of_0_15_marks_nothing(old, new):
    log = Log.of_level(Level.V0_15, new.Shop, old.Shop)
    assert not log.migrate(Level.V0_15)
    assert (log.replica.version_in_force, log.replica.active.marks) == (2, {})


def test_an_embedded_program_doesnt_read_the_old_class_s_results_directly(old, new):
    shops = Shops(old, size=1)

    def read():
        own = OwnReads(shops.cluster.servers["s1"].node, ("", ""))
        return own.outcome(encode_call(old.Shop.count, (), {}), 10_000)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Switching, "may_begin", False)
        shops.restart(new)
        shops.call(old, old.Shop.count)
        assert read() is None
    shops.wait_for_version()
    shops.call(new, new.Shop.count)
    assert read() is not None
