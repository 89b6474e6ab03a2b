"""On real servers, a seed of `self.random` never consists of public values alone."""

import copy
import hmac
from datetime import UTC, datetime
from random import Random

import msgspec

from tests.support.old_worlds import old_world
from tests.support.simulated_deployments import World, visible_code  # noqa: F401
from tests.support.tills import listing, tokens
from tests.support.tills.tokens import Till
from tests.support.token_worlds import WithEntropy, call, peek, replica_at, token_world
from tests.support.typed_log import Log
from txraft import Machine, command, migration
from txraft.admin.operations.entries import describe, spelling_of, without_secrets
from txraft.core.levels import Level
from txraft.core.log import EntryKind
from txraft.testing import InMemory
from txraft.typed.calls.methods import decode_outcome, encode_call
from txraft.typed.calls.packs import encode_pack, outcomes_in
from txraft.typed.calls.prefixes import UPGRADE
from txraft.typed.versions.schemas import upgrades

SECRET = bytes(range(32))


class Dice(Machine):
    @command
    def roll(self) -> str:
        return self.random.randbytes(16).hex()


class NewDice(Dice):
    version = 2
    rolled: list[str]

    @migration
    def from_version_1(self, old: Dice) -> None:
        self.rolled = [self.roll(), old.roll()]


def drawn(seed, secret=b""):
    return Random(hmac.digest(secret, seed.encode(), "sha256") if secret else seed).randbytes(16).hex()


def with_secret(machine, first=None, secret=SECRET):
    """Return a log as release 0.14 writes it."""
    log = Log(machine, first)
    log.replica.use_entropy(lambda count: secret)
    log.append(log.replica.next_upgrade(Level.V0_14, False))
    return log


def upgrades_in(world):
    log = world.node(world.leader()).raft.log
    entries = (log.command(index) for index in range(1, log.last_index + 1) if log.kind(index) is EntryKind.COMMAND)
    return [each for each in entries if each.startswith(UPGRADE)]


def secrets_of(world):
    world.catch_up()
    return {replica_at(world, name).active.secret for name in world.up()}


# -- one replica


def test_only_the_entries_after_the_secret_use_it_also_in_a_replay():
    log = Log(Dice)
    log.replica.use_entropy(lambda count: SECRET)
    before = log.call(Dice.roll)
    log.append(log.replica.next_upgrade(Level.V0_14, False))
    assert [before, log.call(Dice.roll)] == [drawn("2 1000"), drawn("4 1000", SECRET)]
    outcomes = type(log.replica)(Dice).apply(1, log.entries, 1000)
    assert [decode_outcome(Dice.roll, outcomes[at]) for at in (1, 3)] == [before, drawn("4 1000", SECRET)]


def test_an_upgrade_to_a_lower_level_carries_no_secret():
    log = Log(Dice)
    log.replica.use_entropy(lambda count: SECRET)
    log.append(log.replica.next_upgrade(Level.V0_11, False))
    assert log.call(Dice.roll) == drawn("3 1000")


def test_the_values_for_a_secret_never_change():
    assert with_secret(Dice).call(Dice.roll) == "ebbde86684397078d1fb7011713118c2"


def test_each_call_of_a_pack_has_its_own_secret_seed():
    outcomes = outcomes_in(with_secret(Dice).append(encode_pack([encode_call(Dice.roll, (), {})] * 2)))
    assert [decode_outcome(Dice.roll, each) for each in outcomes] == [drawn(f"3 1000 {at}", SECRET) for at in (0, 1)]


def test_a_timer_uses_the_secret():
    log = with_secret(Till)
    log.call(Till.set_alarm, 1)
    log.replica.advance(4, 3000, 2000)
    assert log.replica.machine.drawn_at_alarm == drawn("wake 4 3000", SECRET)


def test_a_migration_of_release_0_14_uses_the_secret_and_keeps_it():
    log = with_secret(NewDice, first=Dice)
    assert log.migrate() == ""
    assert log.replica.machine.rolled == log.replayed(NewDice).machine.rolled == [drawn("3 1000", SECRET)] * 2
    assert log.call(NewDice.roll) == drawn("5 1000", SECRET)


def test_a_second_leaders_secret_doesnt_replace_the_first():
    log = with_secret(Dice)
    log.append(with_secret(Dice, secret=bytes(32)).entries[-1])
    assert log.call(Dice.roll) == drawn("4 1000", SECRET)


def test_a_snapshot_keeps_the_secret():
    log = Log(Dice)
    log.replica.restore(with_secret(Dice).replica.snapshot())
    assert log.call(Dice.roll) == drawn("2 1000", SECRET)


def test_the_stored_revision_keeps_earlier_releases_out_but_isnt_a_revision():
    log = with_secret(NewDice, first=Dice)
    log.migrate()
    for schema in upgrades.decode(log.entries[1][1:]).schema, log.replica.active.schema:
        assert (msgspec.msgpack.decode(schema.constants["txraft-parts"]), schema.revision) == (1001, 1)
    assert (log.replica.upgrade, log.replica.parts_in_force) == (None, {})


def test_a_copy_of_the_machine_doesnt_contain_the_secret():
    log = with_secret(Dice)
    assert repr(SECRET) not in repr(vars(copy.deepcopy(log.replica.machine)))


def test_the_log_shows_the_entry_without_its_secret():
    log = with_secret(Dice)
    entry = log.entries[-1]
    assert upgrades.decode(without_secrets(EntryKind.COMMAND, entry)[1:]).secret == b"hidden"
    assert describe(EntryKind.COMMAND, entry, spelling_of(log.replica)) == [
        "activate version 1 again, with a secret for self.random"
    ]
    assert describe(EntryKind.COMMAND, entry, spelling_of(object()))[0].endswith("hidden")


def test_in_memory_still_draws_the_values_of_earlier_releases():
    began = datetime(2030, 1, 1, tzinfo=UTC)
    with InMemory(Dice, now=began).connect() as dice:
        assert dice.roll() == drawn(f"2 {int(began.timestamp() * 1000)}")


# -- a cluster


def test_a_new_cluster_gets_a_secret_of_its_own_with_its_first_upgrade():
    worlds = token_world(entropy_seed=1), token_world(entropy_seed=2)
    assert call(worlds[0], Till.issue) != call(worlds[1], Till.issue)
    [entry] = upgrades_in(worlds[0])
    assert secrets_of(worlds[0]) == {upgrades.decode(entry[1:]).secret} != {b""}


def test_a_simulated_cluster_has_no_secret():
    assert secrets_of(World(code=tokens)) == {b""}


def test_each_query_draws_new_values_and_never_those_of_a_command():
    world = token_world()
    token = call(world, Till.issue)
    world.catch_up()
    assert len({token, *(peek(world, name, Till.draw) for name in world.ids * 2)}) == 7
    assert len({peek(world, "s1", Till.select, "SELECT random()") for _ in range(3)}) == 3


def test_a_cluster_from_before_0_14_gets_a_secret():
    world = old_world("level_9_no_secret", kind=WithEntropy())
    world.start_all(listing)
    world.check(listing)
    [secret] = secrets_of(world)
    assert len(secret) == 32
    assert [upgrades.decode(entry[1:]).secret for entry in upgrades_in(world)] == [b"", secret]


def test_tokens_survive_a_crash_of_all_servers_and_a_change_of_leader():
    world = token_world()
    issued = {call(world, Till.issue)}
    secrets = secrets_of(world)
    world.start_again(*world.ids)
    issued.add(call(world, Till.issue))
    assert secrets_of(world) == secrets
    assert [{*dict(replica_at(world, name).machine.tokens)} for name in world.ids] == [issued] * 3
