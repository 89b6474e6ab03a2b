"""Migrations of single replicas: what is carried over, what is refused, and what a replay does."""

import dataclasses
import enum
import threading
import uuid
from datetime import timedelta
from typing import Any

import msgspec
import pytest

from tests.support.migrating import bank, bank_v1
from tests.support.typed_log import Log
from txraft import Machine, command, migration, query
from txraft.core.levels import Level
from txraft.errors import UpgradePending, WrongVersion
from txraft.parts import Jobs, Locks, Schedule
from txraft.typed.plugin import TypedPlugin
from txraft.typed.replica.offline_checks import require_fit
from txraft.typed.state_machine import TypedStateMachine

pytestmark = pytest.mark.gate


def restored(machine, replica):
    other = TypedStateMachine(machine)
    other.restore(replica.snapshot())
    return other


def old_bank(machine=bank.Bank):
    log = Log(machine, bank_v1.Bank)
    log.call(bank_v1.Bank.deposit, "ann", 20)
    log.call(bank_v1.Bank.deposit, "ann", 5000)
    return log


def test_the_old_class_runs_every_entry_until_the_switch():
    log = old_bank()
    assert log.replica.snapshot() == log.replayed(bank_v1.Bank).snapshot()
    assert log.replica.code == log.replayed(bank_v1.Bank).code != TypedStateMachine(bank.Bank).code
    with pytest.raises(UpgradePending):
        log.ask(bank.Bank.total_cents)
    assert not log.migrate()
    assert log.replica.code == TypedStateMachine(bank.Bank).code
    assert log.ask(bank.Bank.total_cents) == 502_000
    with pytest.raises(bank.Refused):
        log.call(bank.Bank.deposit, "ann", 5000)
    assert log.replayed(bank.Bank).snapshot() == log.replica.snapshot()


def test_a_state_of_release_0_2_is_migrated_only_after_its_level_is_raised():
    class Before(Machine):
        total: int

        @query
        def get(self) -> None: ...

    class After(Before):
        version = 2

        @migration
        def from_version_1(self, old: Before) -> None: ...

    replica = TypedStateMachine(After)
    replica.apply(1, [TypedStateMachine(Before).next_upgrade(Level.V0_2, True)], 0)
    assert not replica.switching.may_begin
    replica.apply(2, [replica.next_upgrade(Level.V0_3, False)], 0)
    assert replica.switching.may_begin


def test_carried_values_are_objects_of_the_new_classes():
    log = old_bank()
    log.migrate()
    machine = log.replica.machine
    assert machine.owners == {"ann": bank.Owner("ann", bank.Kind.PRIVATE, email="")}
    assert machine.newest is machine.owners["ann"]


def test_a_client_with_the_new_class_gets_its_own_exceptions_from_the_old_class():
    with pytest.raises(bank.Refused):
        old_bank().call(bank.Bank.deposit, "ann", -1)


def test_locks_and_jobs_survive_and_payloads_are_converted():
    log = old_bank()
    running = log.call(bank_v1.Bank.mails.claim, "worker")
    locks = dict(vars(log.replica.machine.locks))
    log.migrate()
    assert log.call(bank.Bank.mails.claim, "worker") == dataclasses.replace(running, payload=bank.Mail("ann", "hello"))
    assert log.call(bank.Bank.mails.claim, "other").id == running.id + 1
    assert log.replica.machine.locks._locks == locks["_locks"]


def test_an_old_client_works_if_the_new_class_accepts_its_call():
    log = old_bank()
    log.migrate()
    assert log.call(bank_v1.Bank.deposit, "bob", 3) == 3
    assert log.ask(bank_v1.Bank.kind_of, "bob") == "private", "the parameter's type has grown"
    with pytest.raises(UpgradePending, match=r"uses version 2 of Bank, which doesn't have this Bank\.total$"):
        log.ask(bank_v1.Bank.total)
    with pytest.raises(UpgradePending):
        log.call(bank_v1.Bank.mails.put, "a payload of the old type")


def test_a_server_restarts_from_a_snapshot_at_any_entry():
    log = old_bank()
    log.migrate()
    log.call(bank.Bank.deposit, "bob", 1)
    for count in range(len(log.entries) + 1):
        early = TypedStateMachine(bank.Bank if count >= 5 else bank_v1.Bank)
        early.apply(1, log.entries[:count], 1000)
        late = restored(bank.Bank, early)
        late.apply(count + 1, log.entries[count:], 1000)
        assert late.snapshot() == log.replica.snapshot(), count


def test_a_command_after_the_beginning_voids_the_attempt():
    log = old_bank()
    end = log.begin()
    log.call(bank_v1.Bank.deposit, "ann", 1)
    log.append(end)
    assert log.replica.version_in_force == 1
    assert log.replayed(bank_v1.Bank).snapshot() == log.replica.snapshot()
    log.migrate()
    assert log.ask(bank.Bank.total_cents) == 502_100


def test_timers_wait_for_the_end_of_a_migration():
    log = old_bank()
    log.call(bank_v1.Bank.mails.claim, "worker", timedelta(seconds=5))
    end, before = log.begin(), log.replica.snapshot()[1:]
    assert log.replica.next_timer_ms is None
    log.replica.advance(len(log.entries) + 1, 1000, 60_000)
    assert log.replica.snapshot()[1:] == before
    log.append(end)
    assert log.replica.next_timer_ms == 5000


def test_a_late_entry_of_another_leader_has_no_effect():
    log = old_bank()
    begin, first = log.replica.switching.begin(), log.begin()
    log.append(log.replica.switching.end(len(log.entries)))
    second = log.begin()
    log.append(first)
    assert log.replica.version_in_force == 1
    log.append(second)
    log.append(begin)
    assert (log.replica.version_in_force, log.replica.switching.pending_index) == (2, 0)


@pytest.mark.parametrize("is_switched", [False, True])
def test_an_attempt_frees_the_state_that_is_no_longer_used(is_switched):
    log = old_bank()
    log.replica.restore(log.replica.snapshot())
    end, attempt = log.begin(), log.replica.switching._attempt
    machines = [log.replica.machine, attempt.successor.machine]
    log.append(end if is_switched else log.replica.switching.end(len(log.entries)))
    [*attempt.release()]
    assert [bool(each.owners) for each in machines] == [not is_switched, is_switched]


def test_freeing_the_old_state_leaves_a_constant_of_the_module_alone():
    log, constant = old_bank(), {"ann": 20}
    log.replica.machine.balances = constant
    end, attempt = log.begin(), log.replica.switching._attempt
    log.append(end)
    [*attempt.release()]
    assert constant == {"ann": 20}


def test_a_large_migration_gives_signs_of_life_but_not_one_for_each_record():
    log, signs = old_bank(), []
    log.replica.machine.owners |= {f"{key}": bank_v1.Owner("", bank_v1.Kind.PRIVATE) for key in range(10_000)}
    log.append(log.replica.switching.begin())
    log.replica.switching.attempt().compute(lambda: signs.append(None))
    assert 10 < len(signs) < 200


def with_method(method, base=bank.Bank, **options):
    return type(base.__name__, (base,), {"from_version_1": migration(**options)(method)})


def raising(self, old: bank_v1.Bank):
    old.balances.clear()
    raise KeyError("bob")


def test_an_abandoned_attempt_changes_nothing_and_stays_abandoned():
    log = old_bank(with_method(raising))
    before = log.replica.snapshot()[1:]
    assert log.migrate().startswith("KeyError: 'bob' (test_migration.py:")
    assert log.replica.snapshot()[1:] == before
    assert restored(with_method(raising), log.replica).switching.problem
    corrected = log.replayed(bank.Bank)
    assert (corrected.version_in_force, corrected.switching.problem) == (1, "")
    assert log.replayed(bank_v1.Bank).snapshot() == corrected.snapshot() == log.replica.snapshot()


def other_rate(self, old: bank_v1.Bank):
    bank.Bank.from_version_1(self, old)
    self.cents["ann"] += 1


@pytest.mark.parametrize(("method", "why"), [(raising, "raises KeyError"), (other_rate, "gives another state")])
def test_a_replay_refuses_a_method_that_would_change_the_past(method, why):
    log = old_bank()
    log.migrate()
    with pytest.raises(WrongVersion, match=f"at entry 5, but now it {why}"):
        log.replayed(with_method(method))


class Counter1(Machine):
    count: int
    notes: list[str]

    @command
    def add(self, amount: int) -> int:
        self.count += amount
        self.notes.append("added")
        return self.count


class Counter2(Counter1):
    version = 2

    @migration
    def from_version_1(self, old: Counter1):
        self.count *= 10


class Counter3(Counter2):
    version = 3
    extra: int = 7


class Counter4(Machine):
    version = 4
    text: str

    @query
    def get(self) -> str:
        return self.text

    @migration(drop="notes")
    def from_version_3(self, old: Counter3):
        self.text = f"{old.count} {old.extra}"


class Plain2(Counter1):
    version = 2


def test_a_chain_of_old_classes_runs_each_migration():
    log = Log(Counter4, Counter1)
    log.call(Counter1.add, 2)
    assert not log.migrate()
    assert log.call(Counter1.add, 1) == 21
    assert not log.migrate()
    assert log.ask(Counter4.get) == "21 7"
    assert log.replayed(Counter4).snapshot() == log.replica.snapshot()


def test_a_later_class_repeats_the_switch_to_an_earlier_version():
    log = Log(Counter2, Counter1)
    log.call(Counter1.add, 2)
    log.migrate()
    later = log.replayed(Counter4)
    assert later.snapshot() == log.replica.snapshot()
    assert not later.switching.offer, "version 3 comes first"
    later.switching.run_all()
    assert later.machine.get() == "20 7"


def test_a_replay_needs_the_migration_although_the_types_are_the_same():
    log = Log(Counter2, Counter1)
    log.migrate()
    for attempt in (log.replayed, lambda machine: require_fit(machine, None, enumerate(log.entries, 1))):
        attempt(Counter2)
        with pytest.raises(WrongVersion, match="Put the method and the old file back"):
            attempt(Plain2)
    require_fit(Plain2, log.replica.snapshot()[0], [])
    with pytest.raises(WrongVersion, match="the cluster uses version 2"):
        require_fit(Counter1, log.replica.snapshot()[0], [])


def test_a_version_that_came_without_a_migration_is_not_migrated():
    log = Log(Plain2, Counter1)
    log.call(Counter1.add, 2)
    log.append(log.replica.upgrade)
    assert log.replayed(Counter2).snapshot() == log.replica.snapshot()


def test_a_new_cluster_needs_no_old_class():
    log = Log(bank.Bank)
    assert (log.replica.version_in_force, log.replica.switching.offer) == (2, "")


def test_an_old_class_that_is_not_the_clusters_is_refused():
    with pytest.raises(WrongVersion, match=r"reads \S+bank_v1.Bank, which isn't the class that the data has.*`count"):
        Log(bank.Bank, Counter1)


def test_a_change_without_a_migration_is_told_of_migrations():
    changed = type("Bank", (Counter1,), {"version": 2})
    with pytest.raises(WrongVersion, match=r"write a migration: .* see docs/migrations\.md#write-a-migration"):
        Log(changed, bank_v1.Bank)


# -- what is carried over


def machine_with(version, annotations, **members):
    @query
    def get(self) -> int:
        return 0

    return type("Box", (Machine,), {"version": version, "__annotations__": annotations, "get": get, **members})


def migrated(before, after, state, method=lambda self, old: None, drop=(), **members):
    """Return the new machine, or the problem."""
    old = machine_with(1, before)
    method.__annotations__ = {"old": old}
    log = Log(machine_with(2, after, convert=migration(drop=drop)(method), **members), old)
    vars(log.replica.machine).update(state)
    return log.migrate() or log.replica.machine


def test_nothing_is_dropped_by_omission():
    before = {"a": int, "b": list[int], "mails": Jobs[str], "locks": Locks}
    after = {"a": str, "mails": Jobs[int]}
    problem = migrated(before, after, {})
    assert "would lose old.a, old.b, old.locks, old.mails:" in problem
    assert "@migration(drop=['a', 'b', 'locks', 'mails'])" in problem
    assert migrated(before, after, {"a": 1}, drop=[*before]).a == ""


def forgets_self(self, old):
    b = [*old.a]  # noqa: F841


def changes_the_old_state(self, old):
    old.a.append(1)


def returns_the_state(self, old):
    self.b.clear()
    return {"b": old.a}


@pytest.mark.parametrize(
    ("method", "why"),
    [
        (forgets_self, "reads old.a, but never uses `self`"),
        (changes_the_old_state, "reads old.a, but never uses `self`"),
        (returns_the_state, "returns a dict"),
    ],
)
def test_a_method_whose_result_does_not_get_into_the_new_state_fails(method, why):
    assert why in migrated({"a": list[int]}, {"b": list[int]}, {"a": [5]}, method)


def test_a_method_may_use_self_indirectly_or_only_check_what_it_drops():
    def nested(this, old):
        [this.b.append(each) for each in old.a]

    def checking(self, old):
        assert old.a == [5]

    class Later(Counter2):
        @migration
        def from_version_1(self, old: Counter4):
            super().add(len(old.text))

        version = 5

    types = {"a": list[int]}, {"b": list[int]}
    assert migrated(*types, {"a": [5]}, nested).b == [5]
    assert migrated(*types, {"a": [5]}, checking, drop="a").b == []
    assert not Log(Later, Counter4).migrate()


def test_a_dropped_attribute_begins_anew():
    assert migrated({"a": int}, {"a": int}, {"a": 5}, drop="a", a=3).a == 3


def test_an_attribute_that_a_loop_would_read_may_be_unread_only_while_it_is_empty():
    def method(self, old):
        self.c = [old.b[key] for key in old.a]

    types = {"a": list[str], "b": dict[str, int]}, {"c": list[int]}
    assert migrated(*types, {}, method).c == []
    assert "would lose old.b:" in migrated(*types, {"b": {"x": 1}}, method)


def test_a_part_can_be_renamed():
    def method(self, old):
        old.mails.put("x")
        self.outbox = old.mails

    assert migrated({"mails": Jobs[str]}, {"outbox": Jobs[str]}, {}, method).outbox.claim("w").payload == "x"
    assert "call self.outbox.migrate_from(old.mails, convert)" in migrated(
        {"mails": Jobs[str]}, {"outbox": Jobs[int]}, {}, method
    )


def test_a_part_cannot_be_replaced_after_the_migration():
    machine = migrated({"locks": Locks}, {"locks": Locks}, {})
    with pytest.raises(AttributeError, match="can't be replaced"):
        machine.locks = Locks()


def test_an_object_of_an_old_class_becomes_one_of_the_new_class_only_if_it_loses_nothing():
    old_point = dataclasses.make_dataclass("Point", [("x", int)])
    wider = dataclasses.make_dataclass("Point", [("x", int), ("y", int, 4)])

    def method(self, old):
        self.b = old.a

    def moved(point):
        return migrated({"a": list[old_point]}, {"b": list[point]}, {"a": [old_point(1)]}, method)

    assert moved(wider).b == [wider(1, 4)]
    for fields in ([("z", int, 0)], [("x", str)], [("x", int), ("y", int)]):
        assert "Point, but it doesn't fit" in moved(dataclasses.make_dataclass("Point", fields))
    assert "the new version has no class Point" in moved(msgspec.defstruct("Place", [("x", int)]))


def test_an_enum_is_carried_only_if_its_members_keep_their_values():
    before = enum.Enum("Size", "SMALL LARGE")

    def carried(after):
        return migrated({"a": list[before]}, {"a": list[after]}, {"a": [before.SMALL]})

    for after in (enum.Enum("Size", "SMALL LARGE HUGE"), enum.Enum("Format", "SMALL LARGE")):
        assert carried(after).a == [after.SMALL]
    assert "would lose old.a" in carried(enum.Enum("Size", "TINY SMALL LARGE"))


def test_an_object_of_a_class_that_no_annotation_names_is_carried_only_if_it_fits():
    def carried(*fields):
        after = dataclasses.make_dataclass("Gift", fields)
        before = dataclasses.make_dataclass("Gift", [("paper", str)])
        old = machine_with(1, {"a": list[Any]}, Gift=before)

        def method(self, old: old): ...

        log = Log(machine_with(2, {"a": list[Any]}, convert=migration(method), Gift=after), old)
        log.replica.machine.a.append(before("red"))
        return log.migrate() or log.replica.machine.a == [after("red")]

    assert carried(("paper", str), ("price", int, 0)) is True
    assert "name the attribute in `drop`, and convert it" in carried(("wrapping", str, ""))


def test_what_post_init_makes_is_there_after_a_migration():
    def finish(self):
        self.lock = threading.Lock()
        self.calls += 1

    before, after = (
        dataclasses.make_dataclass("Door", [("calls", int)], namespace={"__post_init__": finish}) for _ in range(2)
    )
    [door] = migrated({"a": list[before]}, {"a": list[after]}, {"a": [before(0)]}).a
    assert (type(door), door.calls, door.lock.locked()) == (after, 1, False)


def test_a_machine_that_is_a_queue_converts_its_own_payloads():
    class Texts(Jobs[str]):
        pass

    class Numbers(Jobs[int]):
        version = 3

        @migration
        def from_version_1(self, old: Texts):
            self.migrate_from(old, int)

    log = Log(Numbers, Texts)
    log.replica.machine.put("12")
    assert not log.migrate()
    assert log.replica.machine.claim("worker").payload == 12


def test_parts_of_parts_are_carried_and_renamed():
    def method(self, old):
        old.cron.add("daily", every=timedelta(days=1))
        old.cron.jobs.set_limits(7)
        self.plans = old.cron

    plans = migrated({"cron": Schedule}, {"plans": Schedule}, {}, method).plans
    assert ([*plans._entries], plans.jobs.max_jobs) == (["daily"], 7)
    assert migrated({"cron": Schedule}, {"cron": Schedule}, {}).cron.jobs.max_jobs == 10_000
    assert "would lose old.cron:" in migrated({"cron": Schedule}, {}, {})


def test_a_result_that_no_snapshot_can_hold_is_refused():
    def method(self, old):
        self.a = object()

    assert "Box.a has an instance of object" in migrated({}, {"a": Any}, {}, method)


@pytest.mark.parametrize("error", [SystemExit(1), RecursionError(), ValueError("\ud800" * 10_000)])
def test_no_exception_of_the_method_stops_a_server(error):
    def method(self, old):
        raise error

    problem = migrated({}, {}, {}, method)
    assert problem.startswith(type(error).__name__)
    assert len(problem) < 1000


def test_the_method_sees_the_time_and_random_numbers_of_the_log():
    def method(self, old):
        self.a = f"{self.now:%S} {old.now:%S} {uuid.UUID(int=self.random.getrandbits(128))}"

    first, second = (migrated({}, {"a": str}, {}, method).a for _ in range(2))
    assert first == second
    assert first.startswith("01 01 ")


# -- mistakes in the class


def untyped(self, old): ...
def too_many(self, old: Counter1, more): ...
def same_version(self, old: Counter2): ...
def undefined(self, old: "bank_v0.Bank"): ...  # noqa: F821
async def waiting(self, old: Counter1): ...
def right(self, old: Counter1): ...


@pytest.mark.parametrize(
    ("method", "drop", "why"),
    [
        (untyped, (), "must be the old class"),
        (too_many, (), "must take one argument"),
        (same_version, (), "write `version = 3` in the new class"),
        (undefined, (), "import the old class"),
        (waiting, (), "neither `async` nor `yield`"),
        (right, ["note"], "drops 'note', but"),
        (right, [1], "write the names of attributes"),
    ],
)
def test_a_wrong_declaration_is_refused_at_the_start(method, drop, why):
    with pytest.raises(TypeError, match=why):
        TypedStateMachine(with_method(method, Plain2, drop=drop))


class Hiding(Counter1):
    """As after `from bank_v1 import Bank`, with a quoted annotation. No higher version would help."""

    version = 2

    @migration
    def from_version_1(self, old: "Hiding"): ...


def test_a_migration_from_its_own_class_is_refused():
    with pytest.raises(TypeError, match="reads its own class"):
        TypedStateMachine(Hiding)


def test_a_migration_of_a_part_is_refused():
    with pytest.raises(TypeError, match="is a @migration of a part; move it to Box"):
        TypedStateMachine(machine_with(1, {"counter": Counter2}))


def test_a_server_warns_of_a_command_whose_result_old_clients_cannot_read():
    class Texts(Counter2):
        @command
        def add(self, amount: int) -> str:
            return ""

    [warning] = TypedPlugin(Texts).doubts()
    assert warning.startswith("Texts.add returns a different type than in version 1: `int` is now `str`.")
    assert TypedPlugin(bank.Bank).doubts() == []
