"""Clients of both classes, across a migration that gives the members of an enum other values."""

import pytest

from tests.support.loaded_shops import Shops, loader
from tests.support.renumbered import INSERTED, OLD, SWAPPED, new_source
from tests.support.typed_log import Log
from txraft.client.driver import result_of
from txraft.errors import UpgradePending
from txraft.typed.calls.methods import probe_of
from txraft.typed.calls.wire import digest
from txraft.typed.plugin import TypedPlugin
from txraft.typed.versions import migration_entries

pytestmark = pytest.mark.gate


@pytest.fixture
def load(tmp_path, monkeypatch):
    return loader(tmp_path, monkeypatch)


class World(Shops):
    def calls(self, module):
        """Return a function for each kind of call with PAID. Each returns the name that the other side has read."""
        shop, paid = module.Shop, module.Status.PAID
        return [
            lambda: self.call(module, shop.set, paid),
            lambda: self.call(module, shop.set),
            lambda: self.call(module, shop.set, paid, 1 << 70),
            lambda: self.call(module, shop.change, module.Change({"a": [paid]})),
            lambda: self.call(module, shop.get).name,
            lambda: self.call(module, shop.get, seen=digest(b"an earlier result")).name,
            lambda: self.call(module, shop.mails.put, paid) and self.call(module, shop.mails.claim, "me").payload.name,
        ]

    def works(self, module):
        assert {call() for call in self.calls(module)} == {"PAID"}
        assert self.is_active(module)

    def is_refused(self, module):
        for call in [*self.calls(module), lambda: self.call(module, module.Shop.mails.claim, "me")]:
            with pytest.raises(UpgradePending):
                call()
        assert not self.is_active(module)
        assert self.call(module, module.Shop.name) == "PAID", "a call without the enum goes on"

    def is_active(self, module):
        return self.outcome(module, probe_of(self.client(module).methods[module.Shop.mails.put]))[:1] != b"?"


@pytest.mark.full
@pytest.mark.parametrize("members", [SWAPPED, INSERTED])
def test_only_clients_with_the_active_numbers_get_through(load, members):
    old = load(OLD)
    new, alone = load(new_source(members, old.__name__)), load(new_source(members))
    later = load(new_source(f"{members} LOST", version=3))
    world = World(old)
    world.works(old)
    world.is_refused(new)
    world.deploy(new)
    world.works(new)
    world.is_refused(old)
    assert world.ports.ask("POST", "/call/set", {"status": new.Status.PAID.value}).json == "PAID"
    world.works(alone)
    assert world.call(later, later.Shop.set, later.Status.PAID) == "PAID"
    world.deploy(later)
    world.is_refused(old)
    world.works(later)
    assert world.call(new, new.Shop.set, new.Status.PAID) == "PAID"


def test_a_new_watch_with_the_next_numbers_waits_for_the_migration(load):
    old = load(OLD)
    world, new, outcomes = World(old, size=1), load(new_source(SWAPPED, old.__name__)), []
    world.call(old, old.Shop.set, old.Status.PAID)
    world.client(new).call(new.Shop.get, (), {}, outcomes.append, b"")
    world.cluster.run(3)
    assert not outcomes
    world.deploy(new)
    assert [result_of(new.Shop.get, each) for each in outcomes] == [new.Status.PAID]


def test_a_client_needs_one_refusal_to_learn_a_mark(load):
    old = load(OLD)
    world, alone = World(old), load(new_source(SWAPPED))
    world.deploy(load(new_source(SWAPPED, old.__name__)))
    world.call(alone, alone.Shop.set)
    position = world.cluster.elect().raft.log.last_index
    for _ in range(10):
        world.call(alone, alone.Shop.set)
    assert world.cluster.elect().raft.log.last_index - position < 15


def test_a_cluster_that_begins_with_the_new_class_serves_its_clients(load):
    new = load(new_source(SWAPPED, load(OLD).__name__))
    World(new).works(new)


def test_a_migration_of_release_0_4_replays_as_it_ran(load, monkeypatch):
    old = load(OLD)
    new = load(new_source(SWAPPED, old.__name__))
    with monkeypatch.context() as patch:
        patch.setattr(migration_entries, "renumbered", lambda old, new: [])
        log = Log(new.Shop, old.Shop)
        offer = log.replica.switching.offer
    assert offer != Log(new.Shop, old.Shop).replica.switching.offer, "servers of both releases never begin it together"
    assert not log.migrate()
    assert b"renumbered" not in log.entries[1]
    assert log.call(old.Shop.set, old.Status.PAID) == "CANCELLED"
    assert log.replayed(new.Shop).snapshot() == log.replica.snapshot()


def test_an_old_call_is_refused_if_each_server_would_invent_a_field_for_it(load):
    old = load(OLD)
    source = new_source("NEW PAID CANCELLED", old.__name__)
    new = load(source.replace("    text: str\n", "    text: str\n    id: UUID = field(default_factory=uuid4)\n"))
    log = Log(new.Shop, old.Shop)
    assert not log.migrate()
    assert (log.call(old.Shop.set), log.call(new.Shop.note, new.Note("hello"))) == ("PAID", "hello")
    with pytest.raises(UpgradePending):
        log.call(old.Shop.note, old.Note("hello"))


def test_a_server_warns_that_http_has_only_the_values(load):
    [warning] = TypedPlugin(load(new_source(SWAPPED, load(OLD).__name__)).Shop).doubts()
    assert "get UpgradePending from change, get, set. But HTTP" in warning
