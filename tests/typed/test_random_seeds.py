"""On a real server, no two uses of `self.random` share a seed, and no seed is public."""

import copy
import os
import pickle
from dataclasses import dataclass
from datetime import UTC, datetime

import pytest

from tests.support.simulated_deployments import visible_code  # noqa: F401
from tests.support.tills import tokens
from tests.support.tills.tokens import Till
from tests.support.token_worlds import call, replica_at, token_world
from tests.support.typed_log import Log
from txraft import Machine, command, migration, query
from txraft.core.levels import CURRENT, Level
from txraft.errors import WrongVersion
from txraft.testing import InMemory
from txraft.typed.state_machine import TypedStateMachine


@dataclass(eq=False)
class Key:
    data: bytes


class Signer(Machine):
    key: Key | None
    label: str

    def __init__(self, size=16):
        self.key, self.label = Key(self.random.randbytes(size)), "new"


class Office(Machine):
    signer: Signer


def labelled(signer):
    signer.label = "mine"
    return signer


class Shop(Machine):
    key: bytes
    plain: Signer
    assigned: Signer = labelled(Signer(size=24))
    office: Office = Office()
    copied: Signer = copy.deepcopy(Signer(20))

    def __init__(self):
        self.key = self.random.randbytes(16)

    @query
    def keys(self) -> list[bytes]:
        return [self.key, *(each.key.data for each in (self.plain, self.assigned, self.office.signer, self.copied))]

    @command
    def draw_with_copies(self) -> list[bytes]:
        early, first = copy.deepcopy(self), self.random.randbytes(16)
        others = early, copy.deepcopy(self), pickle.loads(pickle.dumps(self)), copy.deepcopy(self.plain), Office()
        return [first, *(each.random.randbytes(16) for each in (*others, self))]

    @query
    def draw_in_a_copy(self) -> bytes:
        return copy.deepcopy(self).random.randbytes(16)

    def wake_at(self):
        return None if self.plain.label == "woken" else self.elapsed

    def wake(self):
        self.plain.label, self.key = "woken", copy.deepcopy(Office()).random.randbytes(16)


class Dice(Machine):
    @command
    def roll(self) -> bytes:
        return self.random.randbytes(16)


class MigratedShop(Shop, Dice):
    version = 2
    rolled: list[bytes]

    @migration
    def from_version_1(self, old: Dice) -> None:
        self.rolled = [self.roll(), old.roll(), copy.deepcopy(old).roll(), copy.deepcopy(self).roll()]


class Served(Log):
    """The log of a real server whose cluster has this level."""

    def __init__(self, machine, level=CURRENT, first=None):
        self.replica, self.entries = TypedStateMachine(machine), []
        leader = TypedStateMachine(first or machine)
        for each in self.replica, leader:
            each.use_entropy(os.urandom)
        self.append(leader.next_upgrade(level, True))


def are_distinct(*lists):
    values = [value[:16] for each in lists for value in each]
    return len({*values}) == len(values)


def test_each_cluster_has_its_own_initial_values_which_a_replay_repeats():
    first, second = Served(Shop), Served(Shop)
    assert are_distinct(first.ask(Shop.keys), second.ask(Shop.keys), Shop().keys()[:1])
    assert first.replayed(Shop).machine.keys() == first.ask(Shop.keys)


@pytest.mark.gate
def test_the_entry_of_a_deployment_has_its_own_initial_values_too():
    logs = Served(Dice), Served(Dice)
    for log in logs:
        log.replica = log.replayed(type("Dice", (Shop, Dice), {"version": 2}))
        log.replica.use_entropy(os.urandom)
        log.append(log.replica.versions_entry(CURRENT))
    assert are_distinct(*(log.replica.machine.keys() for log in logs))


def test_a_part_from_the_class_body_keeps_its_arguments_and_later_changes():
    part = Served(Shop).replica.machine.assigned
    assert (len(part.key.data), part.label) == (24, "mine")


def test_copies_in_a_command_draw_their_own_secret_values_which_a_replay_repeats():
    first, second = Served(Shop), Served(Shop)
    outcome = first.call(Shop.draw_with_copies)
    assert are_distinct(outcome, second.call(Shop.draw_with_copies))
    first.replica, first.entries = TypedStateMachine(Shop), first.entries[:1]
    first.replica.apply(1, first.entries, 1000)
    assert first.call(Shop.draw_with_copies) == outcome


def test_an_object_that_only_some_servers_build_doesnt_change_the_commands_values():
    class Lazy(Machine):
        @command
        def roll(self, builds: bool) -> bytes:
            if builds:
                Signer()
            return self.random.randbytes(16)

    first, second = Served(Lazy), Served(Lazy)
    second.replica = first.replayed(Lazy)
    assert first.call(Lazy.roll, True) == second.call(Lazy.roll, False)


@pytest.mark.gate
def test_an_offline_migration_doesnt_repeat_the_last_commands_values():
    log = Served(MigratedShop, first=Dice)
    token = log.call(Dice.roll)
    log.replica.switching.run_all()
    assert token not in log.replica.machine.rolled


def test_a_plain_object_in_a_timer_draws_secret_values():
    replicas = Served(Shop).replica, Served(Shop).replica
    for replica in replicas:
        replica.advance(2, 2000, 1000)
    assert are_distinct([replica.machine.key for replica in replicas])
    assert {replica.machine.plain.label for replica in replicas} == {"woken"}


def test_a_copy_in_a_query_draws_new_values():
    log = Served(Shop)
    assert are_distinct([log.ask(Shop.draw_in_a_copy) for _ in range(3)])


def test_copies_in_the_commands_of_release_0_14_keep_their_values():
    first, early, late, *_, last = Served(Shop, Level.V0_14).call(Shop.draw_with_copies)
    plain = Office()
    plain._position = 2, 1000, 0
    assert (early, late) == (plain.random.randbytes(16), last) and first != early


def test_all_machines_of_a_migration_draw_their_own_secret_values_which_a_replay_repeats():
    logs = Served(MigratedShop, first=Dice), Served(MigratedShop, first=Dice)
    assert [log.migrate(CURRENT) for log in logs] == ["", ""]
    drawn = [[*log.replica.machine.rolled, *log.replica.machine.keys()] for log in logs]
    assert are_distinct(*drawn)
    replayed = logs[0].replayed(MigratedShop).machine
    assert [*replayed.rolled, *replayed.keys()] == drawn[0]


def test_the_leaders_method_never_draws_a_callers_token():
    world = token_world()
    token = call(world, Till.issue)
    drawn = set()
    world.wait(lambda: drawn.add(tokens.SEEN.pop("drawn by plan", None)) or len(drawn) > 3)
    assert token not in drawn


def test_plain_objects_and_in_memory_repeat():
    def in_memory():
        with InMemory(Shop, now=datetime(2030, 1, 1, tzinfo=UTC)).connect() as shop:
            return shop.keys(), shop.draw_with_copies()

    assert in_memory() == in_memory()
    assert Shop().keys() == Shop().keys()


def test_a_new_cluster_logs_the_level_of_this_release():
    world = token_world()
    assert replica_at(world, world.leader()).active.level == CURRENT


def test_the_level_of_a_later_release_is_refused():
    with pytest.raises(WrongVersion, match="Upgrade txraft here"):
        Served(Dice, CURRENT + 1)
