"""A client whose types differ from the servers' never misreads a value, and is never misread."""

import pickle
import random
from collections import deque

import pytest

from tests.support.edits import EDITS
from tests.support.loaded_shops import Shops, loader
from tests.support.simulated_clients import Network
from tests.support.simulated_deployments import World, show_code
from txraft.client import connect, stale
from txraft.client.call_table import CallTable
from txraft.client.calls import COMMAND, QUERY
from txraft.client.driver import result_of
from txraft.client.packing import make_pack
from txraft.errors import OutcomeUnknown, UpgradePending
from txraft.sessions.passwords import PasswordHash
from txraft.sessions.users import User, UserChange
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import encode_call, encode_result, probe_of, signature_of
from txraft.typed.calls.packs import calls_in
from txraft.typed.calls.wire import Reason, Refused, Result, Welcome, digest
from txraft.typed.model.numbering import SUSPECT, Numbering, encode_meanings, marked, moved_methods, renumbered
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.versions import migration_entries

pytestmark = pytest.mark.gate

SHOP = """
from txraft import Machine, command, migration, query
from txraft.parts import Jobs


class Shop(Machine):
    taken: int
    mails: Jobs[Edited]

    @command
    def take(self, value: Edited) -> bool:
        self.taken += 1
        return value == shared()

    @command
    def give(self) -> Edited:
        self.taken += 1
        return shared()

    @query
    def show(self) -> list[Edited]:
        return [shared()]

    @command
    def open_mail(self) -> bool:
        return self.mails.claim("shop").payload == shared()

    @query
    def effects(self) -> int:
        return self.taken + len(self.mails._jobs)
"""
MIGRATION = """
    version = 2

    @migration
    def from_version_1(self, old: {module}.Shop) -> None:
        self.mails.migrate_from(old.mails, lambda _: shared())
"""
TILL = """
import enum
from txraft import Machine, command, query

Status = enum.Enum("Status", "{members}")


class Till(Machine):
    paid: int

    @command
    def pay(self) -> Status:
        self.paid += 1
        return Status.PAID

    @query
    def status(self) -> Status:
        return Status.PAID

    @command
    def count(self) -> int:
        return self.paid
"""

BY_NAME = {str(edit): edit for edit in EDITS}
SORTED, REORDERED = BY_NAME["enum: the members are sorted"], BY_NAME["named tuple: the fields are reordered"]
MOVES = [
    SORTED,
    REORDERED,
    BY_NAME["named tuple: the first field is removed"],
    BY_NAME["enum: a member is inserted"],
    BY_NAME["enum: the first member is removed"],
    BY_NAME["flag: a flag is inserted"],
]
RENAMES = [BY_NAME["record: a field with a default is renamed"], BY_NAME["record: a required field is renamed"]]


@pytest.fixture
def load(tmp_path, monkeypatch):
    return loader(tmp_path, monkeypatch)


def migrating(load, edit, old):
    return load(f"import {old.__name__}\n{edit.new.source}{SHOP}{MIGRATION.format(module=old.__name__)}")


def verdicts(shops, module):
    """Return what becomes of the client's value in each place: "kept", "wrong", "unreadable", "refused" or "named"."""
    shop, value = module.Shop, module.shared()
    places = {
        "argument": lambda: shops.call(module, shop.take, value),
        "job": lambda: shops.call(module, shop.mails.put, value) and shops.call(module, shop.open_mail),
        "result": lambda: shops.call(module, shop.give) == value,
        "query": lambda: shops.call(module, shop.show) == [value],
        "stale query": lambda: shops.call(module, stale(shop.show)) == [value],
        "watch": lambda: shops.call(module, shop.show, seen=digest(b"an earlier result")) == [value],
    }
    found = {}
    for place, is_kept in places.items():
        effects = shops.call(module, shop.effects)
        try:
            found[place] = "kept" if is_kept() else "wrong"
        except TypeError:
            found[place] = "unreadable"
        except UpgradePending as error:
            found[place] = "named" if "`Edited." in str(error) else "refused"
            assert shops.call(module, shop.effects) == effects
    return found


def is_active(shops, module):
    return shops.outcome(module, probe_of(shops.client(module).methods[module.Shop.mails.put]))[:1] != b"?"


@pytest.mark.parametrize("client", ["ahead", "behind", "behind a migration"])
@pytest.mark.parametrize(
    "edit", [pytest.param(it, marks=() if it in (SORTED, RENAMES[0]) else pytest.mark.gate) for it in EDITS], ids=str
)
def test_a_value_keeps_its_meaning_or_the_call_fails(load, edit, client):
    old, new = load(edit.old.source + SHOP), load(edit.new.source + SHOP)
    shops, module = Shops(new if client == "behind" else old, size=1), new if client == "ahead" else old
    if client == "behind a migration":
        shops.deploy(migrating(load, edit, old))
    found = verdicts(shops, module)
    if edit in MOVES:
        assert {*found.values()} == {"named"}
        assert not is_active(shops, module)
    elif edit in RENAMES:
        assert (found.pop("argument"), found.pop("job"), {*found.values()}) == ("refused", "refused", {"named"})
    elif edit.is_harmless and edit.family in ("enum", "flag") and client != "behind":
        assert {*found.values()} == {"kept"}
    else:
        assert not {"wrong", "named"} & {*found.values()}
    if module.own() is not None:
        for method in (module.Shop.take, module.Shop.mails.put):
            with pytest.raises(UpgradePending):
                shops.call(module, method, module.own())


@pytest.mark.parametrize("edit", [SORTED, REORDERED], ids=str)
def test_connections_that_stay_open_through_a_migration_follow_the_switch(load, edit):
    old, ahead = load(edit.old.source + SHOP), load(f"{edit.new.source}{SHOP}\n    version = 2\n")
    shops, new = Shops(old, size=1), migrating(load, edit, old)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(migration_entries.Switching, "may_begin", False)
        shops.restart(new)
        assert {*verdicts(shops, old).values()} == {"kept"}
        assert {*verdicts(shops, new).values()} == {*verdicts(shops, ahead).values()} == {"named"}
    wires = {*shops.network.wires}
    shops.wait_for_version()
    assert {*verdicts(shops, old).values()} == {"named"}
    assert {*verdicts(shops, new).values()} == {*verdicts(shops, ahead).values()} == {"kept"}
    assert shops.network.wires == wires


def test_a_tuple_that_was_reordered_under_release_0_13_has_no_mark_and_is_still_checked(load):
    old = load(REORDERED.old.source + SHOP)
    shops, new = Shops(old, size=1), migrating(load, REORDERED, old)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(migration_entries, "renumbered", lambda old, new: [])
        shops.deploy(new)
    shops.deploy(new)
    assert not shops.cluster.servers["s1"].machine.active.marks
    assert {*verdicts(shops, new).values()} == {"kept"}
    assert {*verdicts(shops, old).values()} == {"named"}


def test_a_new_field_is_dropped_only_if_it_has_exactly_its_default(load):
    record = (
        "from dataclasses import dataclass\n@dataclass\nclass Edited:\n    size: int\n{}\nshared = lambda: Edited(7)"
    )
    shops, ahead = Shops(load(record.format("") + SHOP), size=1), load(record.format("    more: int | bool = 0") + SHOP)
    assert shops.call(ahead, ahead.Shop.take, ahead.Edited(7, 0))
    with pytest.raises(UpgradePending):
        shops.call(ahead, ahead.Shop.take, ahead.Edited(7, False))


def test_a_copy_with_the_migrated_tuple_needs_no_version(load):
    old = load(REORDERED.old.source + SHOP)
    shops = Shops(old, size=1)
    shops.deploy(migrating(load, REORDERED, old))
    assert {*verdicts(shops, load(REORDERED.new.source + SHOP)).values()} == {"kept"}


MARKED = """
from enum import Enum
from typing import NamedTuple
from txraft import Machine, command

Kind, First, Second = Enum("Kind", {kind}), Enum("{first}", {status}), Enum("Status", {status})
Point = NamedTuple("{point}", [("x", int), ("y", int)])


class Shop(Machine):
    @command
    def give(self) -> tuple[Kind, First, Second, Point]: ...
"""


@pytest.mark.parametrize(
    ("both", "own", "is_accepted"),
    [
        ({}, {"point": "Place"}, True),
        ({}, {"kind": "'A B C'"}, True),
        ({}, {"kind": "{'A': 10, 'B': 20}"}, False),
        ({"first": "Status"}, {"status": "'PAID OPEN'"}, False),
    ],
    ids=["a renamed tuple", "an appended member", "fresh values", "renumbered namesakes"],
)
def test_a_client_with_a_lower_version_adopts_a_mark_only_if_all_its_types_match(load, both, own, is_accepted):
    names = {"kind": "'A B'", "first": "First", "status": "'OPEN PAID'", "point": "Point"} | both
    served, client = load(MARKED.format(**names)).Shop, load(MARKED.format(**names | own)).Shop
    call = encode_call(client.give, (), {})
    assert Numbering.of(client).learn(call, 2, {"give": 2}, encode_meanings(served)) == is_accepted


STUB = """
from enum import Enum
from txraft import Machine, command

{declaration}


class Shop(Machine):
    unknown: "NotImported"

    @command
    def give(self) -> {name}: ...

    @command
    def never_called(self) -> "NotImported": ...
"""


@pytest.mark.parametrize(
    ("name", "members", "works"),
    [
        ("Edited", {"PAID": 2}, True),
        ("Edited", {"PAID": 2, "SETTLED": 2, "LOST": 9}, True),
        ("Other", {"OPEN": 1, "PAID": 2}, True),
        ("Edited", {"PAID": 1, "CLOSED": 2}, False),
        ("Other", {"PAID": 1, "CLOSED": 2}, False),
        ("Other", {"DRAFT": 1, "OPEN": 2, "PAID": 3, "CLOSED": 4}, False),
    ],
)
def test_a_partial_copy_of_the_class_is_refused_only_if_it_would_misread(load, name, members, works):
    shops = Shops(load(SORTED.old.source + SHOP), size=1)
    stub = load(STUB.format(declaration=f"{name} = Enum({name!r}, {members})", name=name))
    if works:
        assert shops.call(stub, stub.Shop.give).name == "PAID"
    else:
        with pytest.raises(UpgradePending, match="now belongs to"):
            shops.call(stub, stub.Shop.give)


def test_two_enums_with_one_name_are_told_apart_by_their_methods(load):
    def shop(members):
        other = """
    @query
    def other(self) -> Twin:
        return Twin.PAID
"""
        return load(f"{SORTED.old.source}Twin = Enum('Edited', {members!r})\n{SHOP}{other}")

    shops, client = Shops(shop("PAID OPEN"), size=1), shop("OPEN PAID")
    assert {*verdicts(shops, client).values()} == {"kept"}
    with pytest.raises(UpgradePending, match=r"servers' class, the value of `Edited\.OPEN` now belongs to"):
        shops.call(client, client.Shop.other)


RECEIPTS = """
from dataclasses import dataclass
from typing import NotRequired, TypedDict
import attrs, msgspec
from txraft import Machine, query

{declaration}
Line = {name}

@dataclass
class Receipt:
    lines: list[Line | None]


class Till(Machine):
    @query
    def receipt(self) -> Receipt: ...

    @query
    def count(self, line: Line) -> int: ...
"""
DATACLASS, STRUCT = "@dataclass\nclass Line: ", "class Line(msgspec.Struct): "
TOTAL = DATACLASS + "total: int = 0; note: str = ''"


def till(load, declaration):
    name = "Item" if "class Item" in declaration else "Line"
    return load(RECEIPTS.format(declaration=declaration, name=name)).Till


@pytest.mark.parametrize(
    ("declaration", "is_refused"),
    [
        (DATACLASS + "amount: int = 0; note: str = ''", True),
        ("@dataclass\nclass Item: amount: int = 0; note: str = ''", True),
        ("@attrs.define\nclass Line: amount: int = 0; note: str = ''", True),
        ("class Line(TypedDict): amount: NotRequired[int]; note: str", True),
        (STRUCT + "total: int = msgspec.field(default=0, name='amount'); note: str = ''", True),
        (STRUCT + "amount: int = msgspec.field(default=0, name='total'); note: str = ''", False),
        (TOTAL + "; tax: int = 0", False),
        (DATACLASS + "total: int = 0", False),
        ("@dataclass\nclass Item: note: str = ''; total: int = 0", False),
    ],
)
def test_a_result_is_refused_only_if_each_side_has_a_field_of_its_own(load, declaration, is_refused):
    old, new = till(load, TOTAL), till(load, declaration)
    for client, served in ((old, new), (new, old)):
        assert [*moved_methods(client, encode_meanings(served))] == ["receipt"] * is_refused
    assert renumbered(old, new) == [], "a server of 0.14 must begin a migration with the same marks"


@pytest.mark.parametrize(
    ("old", "new", "is_refused"),
    [
        (("code: str", "extra: Extra"), ("rate: int", "extra: Extra"), True),
        (("id: int; code: str", "extra: Extra"), ("id: int; rate: int", "extra: Extra; tip: int"), True),
        (("code: str", "extra: Extra"), ("rate: int", "pass", "tax: Extra"), False),
        (("id: int; code: str", "extra: Extra"), ("id: int; rate: int", "pass", "tax: Extra"), False),
    ],
    ids=["in place", "beside a new field", "elsewhere", "elsewhere with a common field"],
)
def test_a_new_record_class_is_compared_with_a_removed_one_only_if_it_takes_its_place(load, old, new, is_refused):
    def with_extra(name, fields, in_inner, in_line=""):
        classes = f"Extra: {fields}", f"Inner: {in_inner}", f"Line: inner: Inner; {in_line}"
        return till(load, "".join(f"@dataclass\nclass {each}\n" for each in classes).replace("Extra", name))

    one, other = with_extra("Coupon", *old), with_extra("Tax", *new)
    for client, served in ((one, other), (other, one)):
        assert bool(moved_methods(client, encode_meanings(served))) == is_refused


def test_a_field_of_a_struct_that_is_encoded_as_an_array_may_be_renamed(load):
    old, new = (till(load, f"class Line(msgspec.Struct, array_like=True): {it}: int = 0") for it in ("total", "amount"))
    assert moved_methods(old, encode_meanings(new)) == {}


def test_a_renamed_field_is_checked_at_a_server_that_may_not_be_the_one_to_answer(load):
    old, new = till(load, TOTAL), till(load, TOTAL.replace("total", "amount"))
    calls = CallTable(random.Random(0), 10)
    calls.numbering = Numbering.of(old)
    calls.compare_types(welcome := Welcome(1, (), "", 1000, meanings=encode_meanings(old), is_provisional=True))
    assert calls.in_flight.marks == {"receipt": SUSPECT}
    call_id = calls.begin(QUERY, encode_call(old.receipt, (), {}), 0, None)
    calls.requests(welcome, False, 0)
    calls.take(Result(call_id, b"?", b"methods", 1, None, encode_meanings(new)), 0)
    with pytest.raises(
        UpgradePending, match=r"servers return `Line\.amount`, but this client's class has `Line\.total`"
    ):
        result_of(old.receipt, calls.outcomes[0][1])


def test_the_right_class_needs_no_further_request(load):
    module = load(SORTED.old.source + SHOP)
    shops = Shops(module, size=1)
    shops.call(module, module.Shop.mails.put, module.shared())
    log = shops.cluster.elect().raft.log
    before = log.last_index
    shops.call(module, module.Shop.give)
    assert log.last_index == before + 1
    assert not shops.client(module).protocol.calls.in_flight.marks


def test_a_pickled_client_keeps_its_class_and_a_pickle_of_release_0_13_has_none(load):
    module = load(SORTED.old.source + SHOP)
    client = pickle.loads(pickle.dumps(connect(module.Shop, "127.0.0.1:1")))
    assert client.txraft_client.protocol.calls.numbering.machine is module.Shop
    of_0_13 = b"ctxraft.typed.model.numbering\nNumbering\n)\x81(Vversion\nI1\nVown\n}Vmarks\n}db."
    assert {pickle.loads(of_0_13)} == {Numbering(1)}


def test_only_a_client_that_may_read_learns_the_types(load):
    module, welcomes = load(SORTED.old.source + SHOP), {}
    cluster = Cluster(0, 1, machine=lambda: TypedStateMachine(module.Shop))
    network = Network(cluster, 0, has_users=True)
    cluster.start()
    logins = cluster.elect().logins
    assert cluster.run_until(lambda: logins.is_ready)
    done = []
    logins.change(UserChange.adding(User("ann", str(PasswordHash.of(b"secret", cost=2))))).addBoth(done.append)
    assert cluster.run_until(lambda: done == [None])
    for login in (("", ""), ("ann", "wrong"), ("ann", "secret")):
        client, outcomes = network.client(10, module.Shop, login, "s1:1"), []
        client.call(module.Shop.show, (), {}, outcomes.append)
        assert cluster.run_until(outcomes.__len__)
        welcomes[login] = b"PAID" in client.protocol._connection.welcome.meanings
    assert [login for login, has_types in welcomes.items() if has_types] == [("ann", "secret")]


def test_a_call_is_checked_if_its_server_was_still_starting_at_the_handshake(load):
    old, new = (load(side.source + SHOP) for side in (SORTED.old, SORTED.new))
    cluster = Cluster(0, machine=lambda: TypedStateMachine(old.Shop))
    network, outcomes = Network(cluster, 0, has_users=True), []
    cluster.start()
    client = network.client(10, new.Shop, servers="s1:1")
    client.call(new.Shop.show, (), {}, outcomes.append)
    assert cluster.run_until(lambda: client.protocol.calls.in_flight.pending)
    network.frozen = {"s1"}
    assert not client.protocol._connection.welcome.meanings
    network.unreachable = {"s2", "s3"}
    assert cluster.run_until(lambda: cluster.node("s1").logins.is_ready)
    network.thaw()
    assert cluster.run_until(outcomes.__len__)
    with pytest.raises(UpgradePending):
        result_of(new.Shop.show, outcomes[0])


class Rollout:
    """Three servers, and a release that renumbers an enum which occurs only in results, and so needs no version."""

    def __init__(self, load, monkeypatch):
        show_code(monkeypatch)
        self.old, self.new = (load(TILL.format(members=each)) for each in ("OPEN PAID", "PAID OPEN"))
        self.world = World(code=self.old).with_other_hosts()
        self.network = self.world.network
        self.clients = {each: self.network.client(60, each.Till, servers="s1:1") for each in (self.old, self.new)}

    def begin(self, module, name):
        outcomes = []
        self.clients[module].call(getattr(module.Till, name), (), {}, outcomes.append)
        return outcomes

    def end(self, module, name, outcomes):
        self.world.wait(lambda: outcomes)
        try:
            result = result_of(getattr(module.Till, name), outcomes[0])
        except (UpgradePending, OutcomeUnknown) as error:
            assert "`Status." in str(error)
            return type(error)
        return getattr(result, "name", result)

    def call(self, module, name):
        return self.end(module, name, self.begin(module, name))

    def finish(self, *names):
        for name in names:
            self.world.deploy(name, self.new)
        self.world.wait(lambda: self.world.all_serve(self.new))


@pytest.fixture
def rollout(load, monkeypatch):
    return Rollout(load, monkeypatch)


def test_a_standby_s_clients_are_judged_by_the_class_that_answers(rollout):
    old, new = rollout.old, rollout.new
    rollout.world.deploy("s1", new)
    rollout.network.unreachable = {"s2", "s3"}
    for name in ("pay", "status", "pay"):
        assert (rollout.call(old, name), rollout.call(new, name)) == ("PAID", UpgradePending)
    wires = {*rollout.network.wires}
    rollout.finish("s2", "s3")
    for name in ("pay", "status", "pay"):
        assert (rollout.call(old, name), rollout.call(new, name)) == (UpgradePending, "PAID")
    assert (rollout.call(old, "count"), rollout.network.wires) == (4, wires)


@pytest.mark.parametrize("name", ["pay", "status"])
def test_a_standby_s_busy_client_misreads_nothing_at_the_switch(rollout, name):
    old, results = rollout.old, []
    rollout.world.deploy("s1", rollout.new)
    rollout.network.unreachable = {"s2", "s3"}

    def call(*outcome):
        results.extend(outcome)
        rollout.clients[old].call(getattr(old.Till, name), (), {}, call)

    call()
    rollout.world.wait(lambda: results)
    rollout.finish("s2", "s3")
    rollout.world.wait(lambda: isinstance(results[-1], bytes) and results[-1].startswith(b"?"))
    assert {rollout.end(old, name, [each]) for each in results} - {OutcomeUnknown} == {"PAID", UpgradePending}


def test_a_standby_s_client_with_the_right_class_asks_once_for_each_method(rollout, load):
    world = rollout.world
    world.deploy("s1", load(TILL.format(members="OPEN PAID LOST")))
    rollout.network.unreachable = {"s2", "s3"}
    assert rollout.call(rollout.old, "pay") == "PAID"
    calls = rollout.clients[rollout.old].protocol.calls
    for _ in range(3):
        assert calls.in_flight.marks == {"pay": 0, "status": SUSPECT}
        assert rollout.call(rollout.old, "pay") == "PAID"
        world.run(1)


@pytest.mark.parametrize("names", [["pay"], ["pay", "count"] * 20], ids=["alone", "in a pack"])
def test_a_command_that_may_have_run_is_never_said_to_have_had_no_effect(rollout, names):
    old, network = rollout.old, rollout.network
    assert rollout.call(old, "count") == 0
    rollout.world.run(1)
    for name, outcomes in [(name, rollout.begin(old, name)) for name in ("pay", "count") * 20]:
        rollout.end(old, name, outcomes)
    network.frozen = {"s1", "s2", "s3"}
    calls = [(name, rollout.begin(old, name)) for name in [*names, "status"]]
    rollout.world.wait(lambda: rollout.clients[old].protocol.calls.in_flight.pending)
    network.unreachable, network.frozen, network.held = network.frozen, set(), []
    network.reset(lambda wire: True)
    rollout.finish("s1", "s2", "s3")
    network.unreachable = set()
    errors = {"pay": OutcomeUnknown, "status": UpgradePending}
    for name, outcomes in calls:
        found = rollout.end(old, name, outcomes)
        assert found is errors[name] if name in errors else found >= 20


def test_a_command_that_ran_before_a_migration_gets_its_original_result(load):
    old = load(SORTED.old.source + SHOP)
    shops, outcomes = Shops(old, size=1), []
    shops.call(old, old.Shop.give)
    shops.network.delay_s = 0.1
    shops.client(old).call(old.Shop.give, (), {}, outcomes.append)
    assert shops.cluster.run_until(lambda: shops.cluster.servers["s1"].machine.machine.taken == 2)
    shops.network.unreachable = {"s1"}
    shops.deploy(migrating(load, SORTED, old))
    shops.network.unreachable = set()
    assert shops.cluster.run_until(outcomes.__len__)
    assert result_of(old.Shop.give, outcomes[0]) is old.shared()


def test_a_pack_that_had_no_effect_is_checked_again_at_the_next_server(load):
    old, new = (load(TILL.format(members=each)) for each in ("OPEN PAID", "PAID OPEN"))
    calls = CallTable(random.Random(0), 10)
    calls.numbering, plain = Numbering.of(old.Till), [encode_call(it, (), {}) for it in (old.Till.pay, old.Till.count)]
    for body in plain:
        calls.begin(COMMAND, body, 0, None)
    pack = make_pack(8, [*calls.commands])
    abandoned = make_pack(9, [calls.by_id[calls.begin(COMMAND, plain[0], 0, None)]])
    calls.give_up(abandoned.members[0].id)
    calls.commands = deque([abandoned, pack])
    calls.compare_types(Welcome(1, (), "", 1000, meanings=encode_meanings(new.Till)))
    assert calls_in(pack.body) == [marked(plain[0], SUSPECT), plain[1]]


def test_a_standby_with_other_types_may_take_over_at_any_time_so_each_attempt_is_checked(load):
    old, new = (load(TILL.format(members=each)) for each in ("OPEN PAID", "PAID OPEN"))
    calls, plain = CallTable(random.Random(0), 10), encode_call(old.Till.status, (), {})
    calls.numbering = Numbering.of(old.Till)
    welcome = Welcome(1, (), "", 1000, meanings=encode_meanings(new.Till), is_provisional=True)
    calls.compare_types(welcome)
    first = calls.by_id[calls.begin(QUERY, plain, 0, None)]
    calls.requests(welcome, False, 0)
    calls.take(Result(first.id, b"?", b"methods", 1, None, encode_meanings(old.Till)), 0)
    assert first.body == plain
    calls.requests(welcome, False, 0)
    calls.take(Refused(first.id, Reason.OUTCOME_UNKNOWN, "the standby has lost its link"), 0)
    calls.retry()
    assert first.body == calls.by_id[calls.begin(QUERY, plain, 0, None)].body == marked(plain, SUSPECT)


def test_a_watch_through_a_standby_ends_at_the_switch(rollout):
    old, outcomes = rollout.old, []
    rollout.world.deploy("s1", rollout.new)
    rollout.network.unreachable = {"s2", "s3"}
    seen = digest(encode_result(signature_of(old.Till.status), old.Status.PAID))
    rollout.clients[old].call(old.Till.status, (), {}, outcomes.append, seen)
    rollout.world.wait(lambda: any(it.is_unchanged for it in rollout.clients[old].protocol.calls.by_id.values()))
    rollout.finish("s2", "s3")
    assert rollout.end(old, "status", outcomes) is UpgradePending
