"""Machines as parts of other machines: as plain objects, and in one replica."""

from __future__ import annotations

import copy
import dataclasses
import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta, timezone
from random import Random
from typing import Any, Generic, TypeVar

import msgspec
import pytest
from twisted.logger import capturedLogs, formatEvent

from tests.support.parts import Alarms, Full, Item, Leases, Leases2, Mail, Queue, Shop
from tests.support.source_findings import findings
from txraft import Machine, command, on_leader, query
from txraft.config.plugins import id_of, plugin_of
from txraft.core.levels import Level
from txraft.errors import ConfigError, UpgradePending, UserRefused, WrongVersion
from txraft.parts import Jobs, Locks
from txraft.testing import pass_time
from txraft.typed.calls import prefixes
from txraft.typed.calls.methods import decode_outcome, encode_call
from txraft.typed.model.machine import EPOCH
from txraft.typed.model.parts import layout_of
from txraft.typed.plugin import TypedPlugin
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.versions import schemas

T = TypeVar("T")
HOUR = timedelta(hours=1)


def started(machine: Any, *others: TypedStateMachine) -> Any:
    replica = TypedStateMachine(machine)
    upgrade(replica, *others)
    return replica


def upgrade(leader: TypedStateMachine, *others: TypedStateMachine) -> None:
    entry = leader.upgrade
    assert entry is not None
    for replica in (leader, *others):
        replica.apply(4, [entry], 0)


def apply(replica: TypedStateMachine, method: Callable[..., Any], *args: Any, time_ms: int = 0) -> Any:
    return decode_outcome(method, replica.apply(5, [encode_call(method, args, {})], time_ms)[0])


def owner(version: int = 1, values: dict[str, Any] | None = None, **types: Any) -> Any:
    """Return a class `Owner` with these attributes."""
    return type("Owner", (Machine,), {"__annotations__": types, "version": version, **(values or {})})


# -- plain objects


def test_each_object_has_parts_of_its_own_that_see_its_time() -> None:
    shop, other = Shop(), Shop()
    shop.now = now = datetime(2030, 1, 1, tzinfo=UTC)
    shop.order("tea")
    assert shop.mails.items == [Item(Mail("tea"), now)]
    assert other.mails.items == shop.notes.items == []
    shop.alarms.rung.elapsed = HOUR
    assert (shop.elapsed, shop.locks.elapsed, other.locks.elapsed) == (HOUR, HOUR, timedelta())
    assert shop.alarms.rung.random is shop.random


def test_a_copy_has_its_own_time() -> None:
    shop = Shop()
    copied = copy.deepcopy(shop)
    copied.elapsed = HOUR
    assert (copied.locks.elapsed, shop.locks.elapsed) == (HOUR, timedelta())


def test_a_part_gets_settings_from_a_value_or_a_subclass() -> None:
    class Short(Queue[str]):
        limit = 2

    class Smaller(Shop):
        mails = Queue(limit=1)

    class Same(Shop):
        pass

    assert [each().mails.limit for each in (Shop, Smaller, Same)] == [3, 1, 3]
    assert (Shop().notes.limit, owner(short=Short)().short.limit) == (1000, 2)


def test_pass_time_does_what_the_servers_would_do() -> None:
    shop = Shop()
    shop.locks.take("a", 5)
    shop.alarms.set("tea", 10)
    pass_time(shop)
    pass_time(shop, timedelta(seconds=9))
    assert (shop.locks.ends, shop.alarms.rung.size()) == ({}, 0)
    pass_time(shop, timedelta(seconds=1))
    assert shop.alarms.rung.size() == 1


def test_a_part_can_not_be_replaced() -> None:
    with pytest.raises(AttributeError, match=r"Shop.notes is a part, and can't be replaced"):
        Shop().notes = Queue()


def test_a_helper_needs_a_client() -> None:
    with pytest.raises(TypeError, match="a @helper of Queue needs a client"):
        Shop().mails.remote()


class Loop(Machine):
    inner: Loop


@pytest.mark.parametrize(
    ("machine", "message"),
    [
        (owner(a=dict[str, Leases]), "Owner.a: Leases is a machine, so it can't be optional or inside of another type"),
        (owner(a=Queue[str] | None), "Owner.a: Queue is a machine, so it can't be optional"),
        (owner(a=Queue[Leases]), "Queue.items: Leases is a machine"),
        (owner(a=Queue[Random]), "values of the type Random can't be encoded"),
        (owner(values={"a": Queue()}, a=Leases), "Owner.a has the type Leases, but the value <"),
        (owner(values={"a": Queue(limit="3")}, a=Queue), "initial state of Owner.a doesn't fit its types"),  # type: ignore[arg-type]
        (owner(wake=Leases), "Owner.wake: every Machine has an attribute of this name"),
        (Loop, "Loop.inner: a machine can't be a part of itself"),
        (owner(a=type("Both", (Leases, Alarms), {})), "the timer of Alarms never fires in Both"),
    ],
)
def test_a_machine_in_a_place_where_it_can_not_work_is_refused(machine: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(message)):
        TypedPlugin(machine)


# -- what earlier releases could serve


class Doors(Machine):
    def wake(self) -> None:
        raise NotImplementedError


@pytest.mark.gate
def test_two_base_classes_with_timers_are_refused_but_replay_as_before() -> None:
    class Both(Leases, Doors):
        pass

    class Joined(Leases, Doors):
        def wake(self) -> None:
            Leases.wake(self)

    [finding] = findings(Both)
    assert "the timer of Doors never fires in Both, because Leases.wake hides it; make them parts" in finding
    assert findings(Joined) == TypedPlugin(Joined).doubts() == []
    replica = started(Both)
    apply(replica, Both.take, "a", 1)
    replica.advance(6, 0, 1000)
    assert (replica.machine.ends, replica.bug) == ({}, None)


def test_txrafts_own_parts_are_refused_as_two_base_classes_and_without_a_type() -> None:
    with pytest.raises(TypeError, match="the timer of Locks never fires in Both"):

        class Both(Jobs[str], Locks):
            pass

    with pytest.raises(TypeError, match=r"Owner.locks has no type, so it isn't a part; write `locks: Locks = ...`"):
        owner(values={"locks": Locks()})()


def test_a_subclass_of_txrafts_part_has_its_type_argument_as_the_root() -> None:
    class Mails(Jobs[Mail]):
        pass

    subclass, given, plain = map(schemas.schema_of, (Mails, Jobs[Mail], Jobs))
    # The subclass's module has more dataclasses, whose outlines are constants, too.
    assert subclass.constants.items() >= given.constants.items()
    assert msgspec.structs.replace(subclass, constants=given.constants) == given != plain


@pytest.mark.gate
def test_a_part_without_a_type_gets_a_warning() -> None:
    class Forgetful(Leases):
        notes = Queue[str]()

    assert TypedPlugin(Forgetful).doubts() == [
        "Forgetful.notes has no type, so it isn't a part; write `notes: Queue = ...`"
    ]


def test_a_type_variable_of_a_machine_without_parts_still_means_any() -> None:
    class Mails(Queue[Mail]):
        pass

    assert schemas.schema_of(Mails).methods == schemas.schema_of(Queue).methods


@dataclasses.dataclass
class Record(Machine):
    number: int = 0


def test_a_machine_that_is_a_dataclass_is_still_plain_data() -> None:
    assert [*layout_of(owner(one=Record, many=list[Record])).parts] == [""]


def test_a_time_of_day_is_no_timer_in_entries_of_release_0_2() -> None:
    class Early(Machine):
        rung: bool

        @query
        def get(self) -> None: ...

        def wake_at(self) -> datetime:
            return EPOCH

        def wake(self) -> None:
            self.rung = True

    replica: Any = TypedStateMachine(Early)
    replica.apply(1, [replica.next_upgrade(Level.V0_2, True)], 0)
    with capturedLogs():
        replica.advance(2, 5, 5)
    assert not replica.machine.rung
    replica.apply(3, [replica.next_upgrade(Level.V0_3, False)], 5)
    replica.advance(4, 6, 6)
    assert replica.machine.rung


# -- calls


def test_the_owner_and_clients_call_parts_with_their_own_types() -> None:
    replica = started(Shop)
    apply(replica, Shop.order, "tea", time_ms=7)
    assert apply(replica, Shop.mails.put, Mail("bob"), time_ms=8) == 2
    assert apply(replica, Shop.alarms.rung.put, "x") == 1
    assert [each.payload for each in replica.machine.mails.items] == [Mail("tea"), Mail("bob")]
    assert [apply(replica, Shop.mails.take).at - EPOCH for _ in "12"] == [timedelta(milliseconds=ms) for ms in (7, 8)]
    with pytest.raises(TypeError, match=r"Shop.notes.put: Expected `str`, got `object` - at `payload`"):
        encode_call(Shop.notes.put, (Mail("bob"),), {})


def test_type_arguments_reach_base_classes_and_parts_of_parts() -> None:
    inner = type("Inner", (Machine,), {})

    class Lists(Queue[list[T]]):
        pass

    class Pair(Machine, Generic[T]):
        pass

    Pair.__annotations__ = {"last": T, "lists": Lists[T], "inner": inner}  # type: ignore[valid-type]
    machine = owner(pair=Pair[int])
    parts = layout_of(machine).parts
    assert parts["pair.lists"].attributes["items"] == list[Item[list[int]]]
    assert machine().pair.last == 0


def test_a_generic_part_can_be_the_root() -> None:
    assert id_of(plugin_of(Queue[Mail], "")) == "queue/1"
    replica, methods = started(Queue[Mail]), layout_of(Queue[Mail]).methods
    apply(replica, methods["put"], Mail("ann"))
    assert replica.machine.items[0].payload == apply(replica, methods["take"]).payload == Mail("ann")


def test_the_exceptions_of_parts_and_of_txraft_keep_their_class_in_a_module_that_lacks_them() -> None:
    space: dict[str, Any] = {"__name__": "elsewhere"}
    exec("def fill(self, error: bool) -> None:\n self.q.put(0) if not error else self.fail()", space)

    def fail(self: object) -> None:
        raise UserRefused("no")

    machine = owner(values={"fill": command(space["fill"]), "fail": fail, "q": Queue(limit=0)}, q=Queue[int])
    replica, fill = started(machine), layout_of(machine).methods["fill"]
    with pytest.raises(Full):
        apply(replica, fill, False)
    with pytest.raises(UserRefused):
        apply(replica, fill, True)


def test_a_check_before_sending_runs_only_at_the_caller() -> None:
    with pytest.raises(ValueError, match="'a b' is no word"):
        encode_call(Shop.alarms.set, ("a b",), {"seconds": 1})
    Shop().alarms.set("a b", 1)


def test_a_name_that_is_no_method_of_the_part_is_refused() -> None:
    with pytest.raises(AttributeError, match=r"for a @helper, write client.part\(Shop.mails\).next"):
        _ = Shop.mails.next
    with pytest.raises(TypeError, match=r"Shop.mails.put only names the method"):
        Shop.mails.put(Mail("ann"))


# -- snapshots, digests, metrics and checks


def test_a_snapshot_and_a_digest_have_all_parts() -> None:
    replica, restored = started(Shop), TypedStateMachine(Shop)
    apply(replica, Shop.order, "tea")
    apply(replica, Shop.locks.take, "a", 5)
    before = replica.digest(lambda _: None)
    apply(replica, Shop.alarms.rung.put, "x")
    after = replica.digest(lambda _: None)
    assert [name for name in after if after[name] != before[name]] == ["alarms.rung.items"]
    restored.restore(replica.snapshot())
    assert (restored.snapshot(), restored.digest(lambda _: None)) == (replica.snapshot(), after)
    assert restored.next_timer_ms == 5000
    assert restored.metrics() == {"mails_size": 1, "notes_size": 0, "alarms_rung_size": 1}


def test_a_large_part_is_written_in_small_chunks() -> None:
    replica, restored = started(Shop), TypedStateMachine(Shop)
    replica.machine.notes.items = [Item(f"note {number}", EPOCH) for number in range(20_000)]
    chunks = replica.snapshot()
    assert max(map(len, chunks)) < 200_000 < sum(map(len, chunks)) / 2
    restored.restore(chunks)
    assert restored.parts["notes"].items == replica.machine.notes.items  # type: ignore[attr-defined]


@dataclasses.dataclass
class Parcel:
    weight: int


def test_a_part_can_hold_objects_of_the_owners_module() -> None:
    machine = owner(values={"__module__": __name__}, q=Queue[Any])
    replica, restored = started(machine), started(machine)
    replica.machine.q.put(Parcel(3))
    restored.restore(replica.snapshot())
    assert restored.machine.q.take().payload == Parcel(3)


def test_the_simulation_checks_parts_and_invents_their_calls() -> None:
    plugin, replica, rng = TypedPlugin(Shop), started(Shop), Random(0)
    names = {replica.method_of(plugin.command(rng)).__name__ for _ in range(200)}
    assert {"order", "mails.put", "alarms.rung.take", "alarms.set"} <= names
    assert not [name for name in names if "plan" in name]
    replica.machine.alarms.rung.limit = -1
    with pytest.raises(AssertionError, match="too long"):
        plugin.check(replica)


class Clocked(Machine):
    @command
    def stamp(self) -> datetime:
        return datetime.now(UTC)


class Peeking(Machine):
    notes: Queue[str]

    @query
    def peek(self) -> int:
        self.notes.size()
        return self.notes.put("peeked")


@pytest.mark.gate
def test_the_source_of_parts_is_checked_except_for_helpers_and_the_leaders_methods() -> None:
    assert findings(Shop) == TypedPlugin(Shop).doubts() == []
    [clock], [change] = findings(owner(a=owner(b=Clocked))), findings(Peeking)
    assert "Clocked.stamp uses datetime.datetime.now" in clock
    assert "Queue.put is called by Peeking.peek, which is a @query, but changes self.items" in change


# -- timers


def test_the_timers_of_all_parts_fire() -> None:
    replica = started(Shop)
    apply(replica, Shop.locks.take, "a", 2)
    apply(replica, Shop.doors.take, "b", 1)
    assert replica.next_timer_ms == 1000
    replica.advance(6, 0, 1000)
    assert (len(replica.machine.locks.ends), replica.machine.doors.ends, replica.next_timer_ms) == (1, {}, 2000)
    replica.advance(7, 0, 2000)
    assert replica.next_timer_ms is None


class Waker(Machine):
    woken: int

    @query
    def get(self) -> None: ...

    def wake_at(self) -> Any:
        return (
            None if self.woken else (None, HOUR, (EPOCH + timedelta(microseconds=9_000_001)).astimezone(timezone(HOUR)))
        )

    def wake(self) -> None:
        self.woken += 1


def test_a_time_of_day_is_due_by_the_entrys_time_of_day() -> None:
    replica = started(Waker)
    replica.advance(5, 4000, 100)
    assert (replica.next_timer_ms, replica.next_time_ms) == (3_600_000, 9001)
    replica.advance(6, 9000, 8000)
    assert replica.machine.woken == 0
    replica.advance(7, 9001, 8001)
    assert replica.machine.woken == 1


def test_a_part_whose_timer_fails_does_not_stop_the_others() -> None:
    broken = type("Broken", (Waker,), {"wake_at": lambda self: datetime(2030, 1, 1)})
    replica = started(owner(a=broken, b=Waker))
    with capturedLogs() as events:
        replica.advance(5, 10_000, 1)
        replica.advance(6, 10_000, 2)
    assert replica.machine.b.woken == 1
    [event] = events
    assert "a datetime with a time zone" in str(event["log_failure"].value)


# -- commands of the leader


def test_the_leader_proposes_at_a_limited_rate_and_clients_can_not() -> None:
    replica = started(Shop)
    assert replica.next_command(1) is None
    for name in "ab":
        apply(replica, Shop.alarms.set, name, 1)
    first = replica.next_command(2)
    replica.advance(6, 0, 3)
    assert [replica.next_command(ms) for ms in (100, 900, 1900)] == [None, None, first]
    assert first[:1] == prefixes.UPGRADE, "the port refuses such commands"
    assert replica.apply(7, [first.removeprefix(prefixes.FROM_LEADER)], 0)[0][:1] == b"?"
    assert replica.machine.alarms.due == {}
    replica.apply(8, [first, first], 0)
    assert [*replica.machine.alarms.due] == ["a"]
    assert replica.next_command(1910) is None
    assert replica.next_command(1950) not in (None, first)


class Asking(Machine):
    answer: Any
    asked: int

    @query
    def get(self) -> None: ...

    @command
    def take(self, text: str) -> None:
        raise ValueError(text)

    @on_leader(take)
    def _ask(self) -> Any:
        self.asked += 1
        return self.answer


def test_an_idle_leader_asks_once_a_second() -> None:
    replica = started(Asking)
    for ms in range(1, 3000, 10):
        replica.next_command(ms)
    assert replica.machine.asked == 3
    assert "is @on_leader, but changes self.asked" in findings(Asking)[0]


@pytest.mark.parametrize(
    ("answer", "message"), [("x", "as a tuple"), ((1,), "Expected `str`"), (("x" * 70_000,), "at most 65536")]
)
def test_wrong_arguments_from_the_leader_are_logged(answer: object, message: str) -> None:
    replica = started(Asking)
    replica.machine.answer = answer
    with capturedLogs() as events:
        assert replica.next_command(1) is None
    assert message in str(events[0]["log_failure"].value)


def test_a_repeated_exception_of_the_leaders_command_is_logged_once() -> None:
    replica = started(Asking)
    replica.machine.answer = ("no",)
    with capturedLogs() as events:
        replica.apply(5, [replica.next_command(1)] * 3, 0)
    assert [*map(formatEvent, events)] == ["the leader's command Asking.take raised ValueError: no"]


# -- versions


@pytest.mark.gate
def test_a_part_changes_at_one_entry_without_a_new_version_of_its_owner() -> None:
    before, after = owner(locks=Leases), owner(locks=Leases2)
    new = TypedStateMachine(after)
    old = started(before, new)
    assert [id_of(TypedPlugin(each)) for each in (before, after)] == ["owner/1,locks=1", "owner/1,locks=2"]
    assert old.digest_method == new.digest_method
    calls = [encode_call(after.locks.take, ("a", 1), {}), encode_call(after.locks.clear, (), {})]
    assert old.apply(5, calls, 0) == new.apply(5, calls, 0)
    assert old.snapshot() == new.snapshot()
    with pytest.raises(UpgradePending, match=r"version 1 of Owner.locks, which doesn't have this Owner.locks.clear$"):
        apply(new, after.locks.clear)
    entry = new.upgrade
    with capturedLogs() as events:
        upgrade(new)
    assert [*map(formatEvent, events)] == ["version 2 of Owner.locks is active"]
    apply(new, after.locks.take, "b", 1)
    new.apply(6, [entry], 0)  # type: ignore[list-item]
    assert (new.version_in_force, new.parts_in_force, new.upgrade) == (1, {"locks": 2}, None)
    assert (new.parts["locks"].taken, new.parts["locks"].ends["b"].seconds) == (101, 2)  # type: ignore[attr-defined]
    too_old = r"this server has version 1 of Owner.locks, but the cluster uses version 2"
    with pytest.raises(WrongVersion, match=too_old):
        old.apply(6, [entry], 0)
    with pytest.raises(WrongVersion, match=too_old):
        old.restore(new.snapshot())


def test_a_late_entry_does_not_bring_back_an_earlier_version_of_a_part() -> None:
    new = TypedStateMachine(owner(locks=Leases2))
    late = started(owner(locks=Leases), new)._version.upgrade_to(Level.V0_3, False)
    upgrade(new)
    new.apply(6, [late], 0)
    assert new.parts_in_force == {"locks": 2}


def test_a_part_is_added_with_a_new_version_of_its_owner() -> None:
    class Before(Leases):
        pass

    class After(Leases):
        version = 2
        alarm: Waker
        mails: Queue[Mail] = Queue(limit=7)

    old, new = TypedStateMachine(Before), TypedStateMachine(After)
    for replica in (old, new):
        replica.apply(1, [TypedStateMachine(Before).next_upgrade(Level.V0_2, True)], 0)  # type: ignore[list-item]
        replica.advance(2, 10_000, 1)
    assert old.snapshot() == new.snapshot()
    with pytest.raises(UpgradePending):
        apply(new, After.mails.put, Mail("ann"))
    new.restore(old.snapshot())
    upgrade(new)
    assert new.machine.alarm.woken == 0  # type: ignore[attr-defined]
    new.advance(6, 10_000, 2)
    assert (new.machine.alarm.woken, new.machine.mails.limit) == (1, 7)  # type: ignore[attr-defined]
    assert apply(new, After.mails.put, Mail("ann")) == 1


def test_settings_are_those_of_the_entry_that_adds_the_part() -> None:
    other: Any = TypedStateMachine(owner(values={"q": Queue(limit=9)}, q=Queue[str]))
    started(owner(values={"q": Queue(limit=2)}, q=Queue[str]), other)
    assert other.machine.q.limit == 2


@pytest.mark.gate
@pytest.mark.parametrize(
    ("after", "message"),
    [
        (owner(q=Queue[str], more=Leases), "Owner has changed, but its version is still 1: `more: part` is new"),
        (owner(2, other=Queue[str]), "version 2 of Owner can't replace version 1: `q: part` is missing"),
        (owner(q=Queue[str | None]), r"Owner.q has changed, .* Write `version = 2` in the class Owner"),
        (owner(2, q=Queue[int]), "Owner.q can't change like this: `@command put"),
        (owner(2, q=Queue[str | None]), None),
    ],
)
def test_the_rules_for_versions_cover_parts(after: Any, message: str | None) -> None:
    replica, snapshot = TypedStateMachine(after), started(owner(q=Queue[str])).snapshot()
    if message is None:
        replica.restore(snapshot)
        upgrade(replica)
        assert apply(replica, after.q.put, None) == 1
        return
    with pytest.raises(WrongVersion, match=message):
        replica.restore(snapshot)


@pytest.mark.parametrize("duration", [60, 0.5, "60", None])
def test_time_passes_only_by_a_timedelta(duration):
    with pytest.raises(TypeError, match=r"is not a timedelta; pass a value such as timedelta\(seconds=30\)"):
        pass_time(Locks(), duration)
