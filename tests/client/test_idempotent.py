"""Commands with an idempotency key. tests/process/clients/test_idempotent_processes.py has the real clients."""

import array
import asyncio
import dataclasses
import datetime as dt
import math
import pickle
import secrets
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID, uuid4

import pydantic
import pytest

from tests.support.busy_site import BusySite, Mill
from tests.support.json_calls import Cat, Colour, Dog, Options, Point, Row, echo_of
from tests.support.loaded_shops import Shops, loader
from tests.support.renumbered import OLD, SWAPPED, new_source
from tests.support.simulated_api import PASSWORD, Ports
from tests.support.simulated_clients import Network
from txraft import Machine, command, helper, query
from txraft.client import Remote, idempotent, stale, watch, within
from txraft.client.driver import result_of
from txraft.errors import (
    AnswerNotKept,
    KeyReused,
    NotAllowed,
    OutcomeUnknown,
    TooManyKeys,
    Unavailable,
    UpgradePending,
    ValidationError,
)
from txraft.parts import Jobs
from txraft.sessions.users import ChangeKind
from txraft.testing import InMemory
from txraft.testing.world.cluster import Cluster
from txraft.typed import port
from txraft.typed.calls.keys import key_for
from txraft.typed.calls.methods import encode_call
from txraft.typed.calls.prefixes import REPAIR
from txraft.typed.calls.wire import Key, Keyed, digest, encode
from txraft.typed.json.description import describe_machine
from txraft.typed.json.identities import identity_of_values
from txraft.typed.json.json_calls import values_from_json
from txraft.typed.json.json_values import loads
from txraft.typed.state_machine import TypedStateMachine

pytestmark = pytest.mark.gate

ID = "abcdef00-0000-0000-0000-000000000005"


class Short(Exception):
    def __init__(self, missing: int) -> None:
        super().__init__(f"{missing} are missing")
        self.missing = missing


@dataclasses.dataclass
class Receipt:
    number: int
    total: Decimal


class Cart(pydantic.BaseModel):
    id: UUID = pydantic.Field(default_factory=uuid4)
    items: list[str] = []


class Wallet(Machine):
    runs: int = 0
    mails: Jobs[str]

    @command
    def pay(self, amount: Decimal, tags: set[str] = (), *, note: str = "") -> Receipt:
        if amount > 100 + self.runs:
            raise Short(int(amount) - 100)
        self.runs += 1
        return Receipt(self.runs, amount)

    @command
    def report(self, size: int) -> str:
        self.runs += 1
        return "x" * size

    @command
    def sign_up(self, password: Annotated[str, pydantic.AfterValidator(lambda it: it + secrets.token_hex())]) -> int:
        self.runs += 1
        return self.runs

    @command
    def add_up(self, numbers: list[pydantic.PositiveInt]) -> int:
        return sum(numbers)

    @command
    def multiply(self, numbers: Annotated[list[int], pydantic.BeforeValidator(list)]) -> int:
        return math.prod(numbers)

    @command
    def check_out(self, cart: Cart) -> UUID:
        return cart.id

    @query
    def count(self) -> int:
        return self.runs

    @helper
    async def tip(self, key: str) -> Receipt:
        return await Remote.of(self).call(idempotent(self.pay, key), Decimal(1))


class Site:
    """Servers of the wallet, with both ports. Each `call` comes from a new client, as from another web worker."""

    def __init__(self, size=1, **settings):
        self.cluster = Cluster(0, size, machine=lambda: TypedStateMachine(Wallet), **settings)
        self.network, self.ports = Network(self.cluster, 0, has_users=True), Ports(self.cluster, ["mails"])
        self.cluster.on_start = lambda server: (self.network._open_port(server), self.ports.open(server))
        self.cluster.start()
        self.leader = self.cluster.elect().settings.server_id
        self.cluster.run(0.5)

    def begin(self, method, *args, user="", client=None, **kwargs):
        outcomes, login = [], (user, PASSWORD if user else "")
        client = client or self.network.client(10, Wallet, login, ",".join(f"{it}:1" for it in self.cluster.founders))
        client.call(method, args, kwargs, outcomes.append)
        return outcomes

    def call(self, method, *args, **kwargs):
        outcomes = self.begin(method, *args, **kwargs)
        assert self.cluster.run_until(lambda: bool(outcomes), 20)
        return result_of(method, outcomes[0])

    def post(self, name, key, user=None, **arguments):
        return self.ports.ask("POST", f"/call/{name}", arguments, user=user, Idempotency_Key=key)


# -- what counts as the same call


@pytest.mark.parametrize(
    ("kind", "value", "text", "other"),
    [
        (int, 10**30, "1e30", 10**30 + 1),
        (float, 2, "2.0", 2.5),
        (float, 0.1, "0.1", 0.2),
        (Decimal, Decimal("12.50"), "12.5", Decimal("12.51")),
        (Decimal, 12, '"12.00"', 13),
        (bytes, b"a", '"YQ=="', b"b"),
        (UUID, ID, f'"{ID.upper()}"', UUID(int=5)),
        (set[str], ["b", "a", "b"], '["a", "b"]', {"a"}),
        (tuple[int, ...], [1, 2], "[1, 2]", (2, 1)),
        (dict[int, Colour], {2: Colour("red"), 1: Colour("red")}, '{"1": "red", "2": "red"}', {1: Colour("red")}),
        (dict[Point, int], {Point(1): 1}, '{"{\\"x\\":1}": 1}', {Point(2): 1}),
        (list[Point], [Point(1, 0.5)], '[{"x": 1}]', [Point(1, 1)]),
        (Row, Row("a"), '["a", 1]', Row("a", 2)),
        (Cat | Dog, Cat(), '{"type": "Cat"}', Cat(1)),
        (Options, {"size": 1, "note": ""}, '{"note": "", "size": 1}', {"size": 1}),
        (dt.datetime, dt.datetime(2030, 1, 1, tzinfo=dt.UTC), '"2030-01-01T01:00:00+01:00"', dt.datetime(2030, 1, 1)),
        (dt.timedelta, dt.timedelta(seconds=1.5), "1.5", dt.timedelta(1)),
        (Any, {"a": [0.1, None, 10**30]}, '{"a": [0.1, null, 1000000000000000000000000000000]}', {"a": [0.1]}),
        (Cart, Cart(items=["tea"]), '{"items": ["tea"]}', Cart(items=["jam"])),
        (pydantic.SecretStr, pydantic.SecretStr("one"), '"one"', pydantic.SecretStr("two")),
    ],
)
def test_a_client_computes_the_hash_that_the_http_port_does(kind, value, text, other):
    method = describe_machine(echo_of(kind)).method("echo")

    def hashes(argument):
        key = key_for(b"k", method.function, (argument,), {}, encode_call(method.function, (argument,), {}))
        return key.arguments_hash, key.values_hash

    over_http = digest(identity_of_values(method, values_from_json(method, {"value": loads(text)})))
    assert hashes(value)[1] == over_http
    assert not {*hashes(value)} & {*hashes(other)}


@pytest.fixture
def cluster():
    return InMemory(Wallet)


def test_each_spelling_of_a_call_gets_the_first_result(cluster):
    pay = idempotent(cluster.connect().pay, "k")
    first = pay(Decimal(5))
    assert first == Receipt(1, Decimal(5))
    assert pay(amount=Decimal("5.00")) == pay(5, note="") == pay(5, Wallet.pay.__defaults__[0]) == first
    for other in (lambda: pay(6), lambda: pay(5, {"a"}), lambda: pay(5, note="b")):
        with pytest.raises(KeyReused):
            other()
    with pytest.raises(KeyReused):
        idempotent(cluster.connect().report, "k")(5)
    assert cluster.machine.runs == 1


def test_a_salting_validator_or_a_random_default_doesnt_disturb_a_retry(cluster):
    wallet = cluster.connect()
    assert [idempotent(wallet.sign_up, "a")("sesame") for _ in "12"] == [1, 1]
    assert len({idempotent(wallet.check_out, "b")(Cart(items=["tea"])) for _ in "12"}) == 1
    with pytest.raises(KeyReused):
        idempotent(wallet.sign_up, "a")("barley")


def test_objects_that_only_a_validator_understands_are_compared_by_their_values(cluster):
    multiply = idempotent(cluster.connect().multiply, "k")
    # Only their middles differ, which an abbreviated `repr` omits.
    one, other = (array.array("i", [*[1] * 20, number, *[1] * 20]) for number in (2, 3))
    assert multiply(one) == multiply([*one]) == 2
    with pytest.raises(KeyReused):
        multiply(other)


def test_a_models_default_that_was_changed_in_place_is_part_of_the_call(cluster):
    check_out, tea, jam = idempotent(cluster.connect().check_out, "k"), Cart(), Cart()
    tea.items.append("tea")
    jam.items.append("jam")
    assert check_out(tea) == check_out(Cart(items=["tea"])) == tea.id
    with pytest.raises(KeyReused):
        check_out(jam)


# -- the function


def test_it_works_for_parts_in_helpers_and_with_a_timeout(cluster):
    wallet, server = cluster.connect(), cluster.serve()
    first = asyncio.run(server.part(Wallet).tip("k"))
    assert within(idempotent(wallet.pay, "k"), 2)(1) == idempotent(within(wallet.pay, 2), b'"k"')(1) == first
    assert server.call_blocking(pickle.loads(pickle.dumps(idempotent(Wallet.pay, "k"))), 1) == first
    assert idempotent(wallet.mails.put, "m")("hi") == asyncio.run(server.call(idempotent(Wallet.mails.put, "m"), "hi"))
    assert (cluster.machine.runs, cluster.queued(Wallet.mails)) == (1, ["hi"])
    assert idempotent(within(Wallet.pay, 2), "k").timeout_s == 2


def test_without_a_key_each_call_runs(cluster):
    assert [idempotent(cluster.connect().pay, None)(1).number for _ in "12"] == [1, 2]


def test_a_key_in_memory_expires_after_a_day(cluster):
    pay = idempotent(cluster.connect().pay, "k")
    pay(1)
    cluster.pass_time(dt.timedelta(hours=23, minutes=59))
    assert pay(1).number == 1
    cluster.pass_time(dt.timedelta(minutes=2))
    assert pay(1).number == 2


@pytest.mark.parametrize("key", ["", b"", " a", "a ", "a\n", "a\0", "é", "\ud800", "a" * 256])
def test_a_malformed_key_is_refused(key):
    with pytest.raises(ValueError, match="pass 1 to 255 printable ASCII") as caught:
        idempotent(Wallet.pay, key)
    assert str(caught.value).isprintable()


@pytest.mark.parametrize("key", ["k", None])
def test_only_a_command_can_have_a_key(cluster, key):
    wallet = cluster.connect()
    for method, why in [
        (wallet.count, "is a query"),
        (within(stale(Wallet.count), 1), "is a query"),
        (wallet.tip, "is a helper"),
        (Wallet.tip, "is a helper"),
        (wallet.pay(1), "isn't a command"),
        (cluster.machine.pay, "isn't a command"),
    ]:
        with pytest.raises(TypeError, match=why):
            idempotent(method, key)


def test_other_mistakes_are_explained(cluster):
    for mistake, why in [
        (lambda: idempotent("k", Wallet.pay), "comes before the key"),
        (lambda: idempotent(Wallet.pay, uuid4()), r"pass str\(key\)"),
        (lambda: idempotent(Wallet.pay, "k")(1), r"idempotent\(Wallet.pay, ...\) only names"),
        (lambda: stale(idempotent(Wallet.pay, "k")), "is a command"),
        (lambda: next(watch(idempotent(cluster.connect().pay, "k"), 1)), "is a command"),
    ]:
        with pytest.raises(TypeError, match=why):
            mistake()


# -- with simulated servers


def test_a_key_counts_once_whichever_way_it_arrives():
    site, pay = Site(), Wallet.pay
    assert site.post("pay", '"one"', amount="5.0", tags=["b", "a"]).json == {"number": 1, "total": "5.0"}
    assert site.call(idempotent(pay, "one"), 5, {"a", "b"}) == Receipt(1, Decimal(5))
    assert site.call(idempotent(pay, '"two"'), Decimal(7), note="x").number == 2
    assert site.post("pay", "two", note="x", amount=7).json["number"] == 2
    assert site.post("sign_up", "three", password="a").json == site.call(idempotent(Wallet.sign_up, "three"), "a") == 3
    assert site.post("mails.put", "four", payload="hi").json == site.call(idempotent(Wallet.mails.put, "four"), "hi")
    assert site.post("pay", "two", amount=8).problem == (422, "key_reused")
    with pytest.raises(KeyReused):
        site.call(idempotent(pay, "one"), 5)
    assert site.call(Wallet.count) == 3


def test_a_repetition_raises_the_first_exception_although_the_command_would_succeed_now():
    site = Site()
    assert site.post("pay", "k", amount=101).json["exception"] == "Short"
    assert [site.call(Wallet.pay, amount).number for amount in (1, 101)] == [1, 2]
    with pytest.raises(Short) as caught:
        site.call(idempotent(Wallet.pay, "k"), 101)
    assert caught.value.missing == 1


@pytest.mark.parametrize("is_in_memory", [False, True])
def test_only_the_first_call_gets_a_result_that_is_too_large_to_keep(is_in_memory):
    call = InMemory(Wallet).serve().call_blocking if is_in_memory else Site().call
    assert len(call(idempotent(Wallet.report, "k"), 70_000)) == 70_000
    with pytest.raises(AnswerNotKept, match="was executed"):
        call(idempotent(Wallet.report, "k"), 70_000)
    assert call(Wallet.count) == 1


def test_a_new_key_is_refused_at_the_limit_until_one_expires():
    site = Site(max_idempotency_keys=1, idempotency_age=5000)
    site.post("pay", "a", amount=1)
    with pytest.raises(TooManyKeys) as caught:
        site.call(idempotent(Wallet.pay, "b"), 1)
    assert 4000 < caught.value.wait_ms <= 5000
    assert site.call(idempotent(Wallet.pay, "a"), 1).number == 1
    site.cluster.run(5)
    assert site.call(idempotent(Wallet.pay, "b"), 1).number == 2


def test_a_batch_at_the_byte_limit_gets_stored_answers_and_the_space_of_expired_keys():
    site = Site(max_idempotency_bytes=1000, idempotency_age=5000)
    client = site.network.client(10, Wallet, servers="s1:1")
    site.call(idempotent(Wallet.report, "a"), 1000, client=client)

    def batch():
        methods = [idempotent(Wallet.report, "a"), idempotent(Wallet.report, "b"), Wallet.report]
        calls = [site.begin(each, 1000, client=client) for each in methods]
        assert site.cluster.run_until(lambda: all(calls), 5)
        return [type(outcome) for [outcome] in calls], site.call(Wallet.count)

    assert batch() == ([bytes, TooManyKeys, bytes], 2)
    site.cluster.run(5)
    assert batch() == ([bytes, bytes, bytes], 5)


def test_concurrent_keyed_calls_are_answered_together(monkeypatch):
    site, sent = Site(), []
    client = site.network.client(10, Wallet, servers="s1:1")
    site.call(Wallet.add_up, [], client=client)
    [connection] = site.network.factories["s1"].connections
    monkeypatch.setattr(connection, "send", sent.append)
    body = encode_call(Wallet.pay, (1,), {})
    connection.dataReceived(b"".join(encode(Keyed(n, body, Key(b"%d" % n, bytes(16), bytes(16)))) for n in range(50)))
    assert site.cluster.run_until(lambda: site.cluster.servers["s1"].machine.machine.runs == 50 and bool(sent), 5)
    assert len(sent) <= 2  # The other message is `Costs`.


def test_each_user_has_its_own_keys_and_needs_the_right_to_write():
    site, pay = Site(), idempotent(Wallet.pay, "k")
    for name in "ann", "bob":
        site.ports.change_user(ChangeKind.ADD, name, PASSWORD)
    assert [site.call(pay, 1, user=name).number for name in ("ann", "bob", "ann")] == [1, 2, 1]
    assert site.post("pay", "k", "bob", amount=1).json["number"] == 2
    site.ports.change_user(ChangeKind.CHANGE, "bob", may_write=False)
    for name in "bob", "":
        with pytest.raises(NotAllowed):
            site.call(pay, 1, user=name)


def test_the_server_validates_for_a_client_without_the_rule_but_never_calls_a_retry_invalid():
    class Lax(Machine):
        @command
        def add_up(self, numbers: list[int]) -> int: ...

    site = Site()
    client, add_up = site.network.client(10, Lax, servers="s1:1"), idempotent(Lax.add_up, "k")
    with pytest.raises(ValidationError):
        site.call(add_up, [0], client=client)
    assert site.call(add_up, [1], client=client) == site.call(idempotent(Wallet.add_up, "k"), [1]) == 1
    with pytest.raises(AnswerNotKept, match="was executed"):
        site.call(add_up, [0], client=client)


def test_a_call_that_the_class_doesnt_have_leaves_its_key_unused():
    class Later(Machine):
        @command
        def refund(self) -> None: ...

    site = Site()
    with pytest.raises(UpgradePending):
        site.call(idempotent(Later.refund, "k"), client=site.network.client(10, Later, servers="s1:1"))
    assert site.call(idempotent(Wallet.pay, "k"), 1).number == 1


@pytest.mark.parametrize("crash_after_s", [0, 0.002, 0.004, 0.008, 0.016])
def test_concurrent_calls_at_all_servers_run_once_although_the_leader_crashes(crash_after_s):
    site = Site(3)
    clients = [site.network.client(10, Wallet, servers=f"{it}:1", spread=True) for it in site.cluster.founders]
    for client in clients:
        site.call(Wallet.add_up, [], client=client)
    calls = [[site.begin(idempotent(Wallet.pay, key), 1, client=client) for client in clients] for key in "abc"]
    site.cluster.run(crash_after_s)
    site.network.crash(site.leader)
    assert site.cluster.run_until(lambda: all(map(all, calls)), 20)
    numbers = [{result_of(Wallet.pay, outcome).number for [outcome] in same_key} for same_key in calls]
    assert sorted(map(sorted, numbers)) == [[1], [2], [3]]
    assert site.call(Wallet.count) == 3


def test_keyed_calls_keep_their_keys_among_calls_that_are_packed():
    site = Site()
    client = site.network.client(10, Wallet, servers="s1:1")
    for method in [Wallet.pay, Wallet.pay, idempotent(Wallet.pay, "k")]:
        calls = [site.begin(each, 1, client=client) for each in [Wallet.pay, Wallet.pay, method] * 10]
        assert site.cluster.run_until(lambda calls=calls: all(calls), 20)
    assert client.protocol.calls.in_flight.costs is not None
    assert site.call(Wallet.count) == 81


def test_a_call_may_be_repeated_after_an_unknown_outcome():
    site = Site(3)
    client, pay = site.network.client(10, Wallet), idempotent(Wallet.pay, "k")
    site.call(Wallet.add_up, [], client=client)
    site.network.delay_s = 0.2
    with pytest.raises(OutcomeUnknown):
        site.call(within(pay, 0.3), 1, client=client)
    assert site.call(Wallet.count) == site.call(pay, 1).number == site.call(Wallet.count) == 1


@pytest.mark.parametrize(("age_ms", "is_resent"), [(2000, False), (20_000, True)])
def test_a_client_doesnt_resend_a_call_whose_key_may_have_expired(age_ms, is_resent):
    site = Site(idempotency_age=age_ms)
    client = site.network.client(30, Wallet, servers="s1:1")
    site.call(Wallet.add_up, [], client=client)
    site.network.delay_s = 0.2
    outcomes = site.begin(idempotent(Wallet.pay, "k"), 1, client=client)
    assert site.cluster.run_until(lambda: site.cluster.servers["s1"].machine.machine.runs == 1, 5)
    site.network.reset(lambda wire: True)
    site.network.delay_s = 20
    site.cluster.run(3)
    site.network.delay_s = 0.001
    assert site.cluster.run_until(lambda: bool(outcomes), 30)
    assert (type(outcomes[0]), site.call(Wallet.count)) == (bytes if is_resent else OutcomeUnknown, 1)


@pytest.mark.full
def test_a_busy_server_queues_keyed_calls_among_packs_and_drops_those_that_time_out():
    site = BusySite()
    client = site.client(timeout_s=1)
    methods = [idempotent(Mill.grind, str(number)) if number % 3 else Mill.note for number in range(150)]
    calls = site.finish([site.call(client, each) for each in methods])
    keyed = [(method, call) for method, call in zip(methods, calls, strict=True) if method is not Mill.note]
    assert {type(call.outcome) for _, call in keyed} >= {int, Unavailable}
    site.check()
    assert site.admission().counts == [0, 0]
    repeated = []
    for method, call in keyed:
        client.call(within(method, 30), (call.number,), {}, repeated.append)
    assert site.cluster.run_until(lambda: len(repeated) == len(keyed), 30)
    assert all(site.done().count(call.number) == 1 for _, call in keyed)


@pytest.mark.parametrize("key", [Key(b"k", bytes(16), bytes(16)), Key(b"k", bytes(16), b"short")])
def test_a_keyed_request_cant_carry_an_operators_entry_or_a_malformed_hash(key):
    site = Site()
    site.call(Wallet.count)
    [connection], body = site.network.factories["s1"].connections, encode_call(Wallet.pay, (1,), {})
    connection.dataReceived(encode(Keyed(99, body if key.values_hash == b"short" else REPAIR + b"SELECT 1", key)))
    site.cluster.run(0.5)
    assert (connection.is_connected, len(site.cluster.elect().sessions.idempotency)) == (False, 0)


def test_a_server_of_the_previous_release_gets_no_keyed_call(monkeypatch):
    def welcome(connection, *args, original=port.ClientConnection._welcome):
        message = original(connection, *args)
        message.key_age_ms = 0
        return message

    monkeypatch.setattr(port.ClientConnection, "_welcome", welcome)
    site = Site()
    with pytest.raises(UpgradePending, match="s1:1"):
        site.call(idempotent(Wallet.pay, "k"), 1)
    assert site.call(Wallet.count) == 0


def test_a_key_outlives_a_migration_for_old_and_new_clients(tmp_path, monkeypatch):
    load = loader(tmp_path, monkeypatch)
    old = load(OLD)
    new, shops = load(new_source(SWAPPED, old.__name__)), Shops(old, size=1)
    assert shops.call(old, idempotent(old.Shop.set, "a"), old.Status.PAID) == "PAID"
    assert shops.call(old, idempotent(old.Shop.note, "b"), old.Note("hi")) == "hi"
    shops.deploy(new)
    # The servers now refuse this client's new calls of `set`.
    assert shops.call(old, idempotent(old.Shop.set, "a"), old.Status.PAID) == "PAID"
    with pytest.raises(KeyReused):
        shops.call(new, idempotent(new.Shop.note, "b"), new.Note("ho"))
    assert shops.call(new, idempotent(new.Shop.note, "b"), new.Note("hi")) == "hi"
    # This client learns the method's mark from a refusal, which must leave the key unused.
    alone = load(new_source(SWAPPED))
    assert shops.call(alone, idempotent(alone.Shop.set, "c"), alone.Status.NEW) == "NEW"
    shops.call(new, new.Shop.set, new.Status.PAID)
    assert shops.call(new, idempotent(new.Shop.set, "c"), new.Status.NEW) == "NEW"
    assert shops.call(new, new.Shop.name) == "PAID"
