"""Constraints and validators run once, before the log: in the client, or in the server that receives the call."""

import subprocess
import sys
from collections import deque
from dataclasses import dataclass, make_dataclass
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Literal, NamedTuple
from uuid import UUID, uuid4

import annotated_types
import attrs
import msgspec
import pydantic
import pytest
from pydantic import AfterValidator, BaseModel, Field, HttpUrl, PositiveInt, SecretStr, field_validator
from typing_extensions import TypedDict

from tests.support.simulated_clients import Network
from tests.support.typed_log import Log
from txraft import Machine, command, query
from txraft.client import protocol
from txraft.client.driver import result_of
from txraft.core.levels import CURRENT
from txraft.errors import Quarantined, ValidationError
from txraft.parts import Jobs
from txraft.testing import Cluster, InMemory
from txraft.typed.calls.methods import encode_call, encode_valid_call, signature_of
from txraft.typed.calls.receiving import rules_of, validated
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.values.checks import problems_in


def hashed(pin):
    return f"#{pin}"


Pin = Annotated[str, Field(max_length=4), AfterValidator(hashed)]


@dataclass(frozen=True)
class Fee:
    cents: Annotated[int, Field(gt=0)]
    pin: Pin = ""


@dataclass
class Defaulted:
    cents: int = Field(gt=0)


@attrs.frozen
class Tax:
    cents: PositiveInt


class Toll(msgspec.Struct, frozen=True, rename="upper"):
    cents: PositiveInt


class Fare(NamedTuple):
    cents: PositiveInt


class Duty(TypedDict):
    cents: PositiveInt


class Transfer(BaseModel, strict=True):
    amount: Decimal = Field(gt=0)
    kind: Literal["transfer"] = "transfer"
    id: UUID = Field(default_factory=uuid4)
    pin: str = Field("", max_length=4)
    fee: Fee | None = None
    then: "Transfer | None" = None

    hide = field_validator("pin")(hashed)


@dataclass
class Refund:
    cents: PositiveInt
    kind: Literal["refund"] = "refund"


class Login(BaseModel):
    password: SecretStr = Field(min_length=8)


@pydantic.dataclasses.dataclass
class Card:
    pin: Pin
    limit: PositiveInt = 5


def take(kind):
    @command
    def take(self, value: kind) -> None: ...

    return take


def argument_in(method, call):
    return signature_of(method).calls[1][1].decode_exactly(call).value


def in_client(kind, value):
    return argument_in(method := take(kind), encode_call(method, (value,), {}))


def in_server(kind, value):
    return argument_in(method := take(kind), validated(method, encode_valid_call(method, (value,), {})))


def in_both(kind, value):
    return argument_in(method := take(kind), validated(method, encode_call(method, (value,), {}), rules_of(method)))


@pytest.mark.parametrize("way", [in_client, in_server])
@pytest.mark.parametrize(
    ("kind", "value", "field"),
    [
        (Annotated[int, annotated_types.Gt(0)], 0, "value"),
        (Annotated[int | None, Field(gt=0)], 0, "value"),
        (PositiveInt | Literal["all"], 0, "value"),
        (pydantic.confloat(gt=0) | str, 0, "value"),
        (pydantic.condecimal(decimal_places=1), Decimal("0.25"), "value"),
        (pydantic.conlist(PositiveInt, min_length=1), [], "value"),
        (pydantic.conlist(PositiveInt, min_length=1), [1, 0], "value[1]"),
        (dict[str, deque[pydantic.constr(pattern="^a")]], {"k": ["b"]}, "value.k[0]"),
        (tuple[int, PositiveInt], (0, 0), "value[1]"),
        (Annotated[datetime, annotated_types.Timezone(...)], datetime(2030, 1, 1), "value"),
        (pydantic.UUID4, UUID(int=1), "value"),
        (pydantic.EmailStr | None, "ann", "value"),
        (HttpUrl, "ftp://example.com", "value"),
        *((kind, kind(cents=0), "value.cents") for kind in (Fee, Defaulted, Tax, Toll, Fare, Duty)),
        (Toll, {"CENTS": 0}, "value.cents"),
        (Fare, (0,), "value.cents"),
        (Transfer, {"amount": Decimal(0)}, "value.amount"),
        (Transfer, {"amount": Decimal(1), "then": {"amount": Decimal(0)}}, "value.then.amount"),
        (Transfer, Transfer(amount=Decimal(1), fee=Fee(0)), "value.fee.cents"),
        (list[Transfer | Refund], [Refund(1), {"kind": "refund", "cents": 0}], "value[1].cents"),
        (Card, {"pin": "1", "limit": 0}, "value.limit"),
    ],
)
def test_a_failure_names_the_field(kind, value, field, way):
    with pytest.raises(pydantic.ValidationError if way is in_client else ValidationError) as caught:
        way(kind, value)
    assert [each for each, _ in problems_in(caught.value)] == [field]


@pytest.mark.parametrize("way", [in_client, in_server, in_both])
@pytest.mark.parametrize(
    ("kind", "value", "read"),
    [
        (Pin, "1234", str),
        (dict[Pin, int], {"1234": 1}, min),
        (frozenset[Fee] | None, frozenset({Fee(1, "1234")}), lambda fees: min(fees).pin),
        (Transfer, {"amount": Decimal(1), "pin": "1234"}, lambda it: it.pin),
        (Transfer, {"amount": Decimal(1), "fee": {"cents": 1, "pin": "1234"}}, lambda it: it.fee.pin),
        (Card, {"pin": "1234"}, lambda it: it.pin),
    ],
)
def test_a_validator_runs_once(kind, value, read, way):
    assert read(way(kind, value)) == hashed("1234")


def test_the_constructor_counts_as_the_validation():
    transfer = Transfer(amount=Decimal(1), pin="1234")
    assert in_both(Transfer, transfer) == transfer
    assert in_both(Transfer, transfer).model_fields_set == {"amount", "pin"}
    # Release 0.15 names no rules.
    call = encode_call(method := take(Card), (Card("1234"),), {})
    assert argument_in(method, validated(method, call, None)) == Card("1234")


def test_the_server_logs_the_results_of_default_factories():
    method = take(Transfer)
    call = validated(method, encode_valid_call(method, ({"amount": Decimal(1)},), {}))
    assert argument_in(method, call) == argument_in(method, call)
    assert argument_in(method, call).model_fields_set == {"amount"}


@pytest.mark.parametrize("way", [in_client, in_server])
@pytest.mark.parametrize(
    ("kind", "value"),
    [(Annotated[SecretStr, Field(min_length=8)], SecretStr("1234")), (Login, {"password": SecretStr("1234")})],
)
def test_an_error_does_not_show_a_secret(kind, value, way):
    with pytest.raises(ValueError, match="at least 8") as caught:
        way(kind, value)
    assert "1234" not in repr([caught.value, str(caught.value), getattr(caught.value, "errors", str)()])


def test_a_string_for_a_secret_is_hidden_too():
    assert in_client(SecretStr, "1234") == SecretStr("1234")
    with pytest.raises(pydantic.ValidationError) as caught:
        in_client(Login, {"password": "1234"})
    assert "1234" not in f"{caught.value} {caught.value.errors()} {caught.value.__context__}"


def test_validation_changes_nothing_else():
    @dataclass
    class Counted:
        cents: Annotated[int, Field(gt=0), msgspec.Meta(lt=10)]
        rate: int | float = 1

        def __post_init__(self):
            runs.append(self.cents)

    method, runs = take(Counted), []
    value = Counted(1, 2)
    assert signature_of(method).validators["value"](value) is value and runs == [1]
    call = encode_call(method, (value,), {})
    assert validated(method, call) is call
    with pytest.raises(TypeError, match="<= 9"):
        encode_call(method, (Counted(10),), {})


def test_the_result_of_a_parser_is_converted():
    assert in_client(Annotated[list[int], pydantic.BeforeValidator(lambda text: text.split(","))], "1,2") == [1, 2]


def test_a_failure_inside_of_a_command_reaches_the_caller_without_the_value():
    class Door(Machine):
        @command
        def open(self) -> None:
            Login(password="1234")

    log = Log.of_level(CURRENT, Door)
    assert b"1234" not in log.append(encode_call(Door.open, (), {}))
    with pytest.raises(pydantic.ValidationError, match=r"password\n.*at least 8"):
        log.call(Door.open)


def test_a_default_is_not_validated():
    @query
    def page(self, size: PositiveInt = 0, pin: Pin = "", after: PositiveInt = 1) -> None: ...

    call = encode_call(page, (), {"after": 2})
    assert validated(page, call) == call and msgspec.msgpack.decode(call)[1:] == [0, "", 2]


def test_a_field_as_a_default_is_refused():
    @command
    def pay(self, amount: int = Field(gt=0)) -> None: ...

    with pytest.raises(TypeError, match=r"`amount: Annotated\[int, Field\(gt=0\)\] = 1`"):
        signature_of(pay)


def order_with(limit, pin=hashed, **more):
    validators = {"hide": field_validator("pin")(pin)} | more
    return pydantic.create_model("Order", pin=(str, ...), count=(int, Field(le=limit)), __validators__=validators)


def from_other_class(own, theirs, **fields):
    method, other = take(own), take(theirs)
    return argument_in(method, validated(method, encode_call(other, (theirs(**fields),), {}), rules_of(other)))


def test_the_server_runs_only_the_rules_that_an_older_class_is_missing():
    def is_even(count, info):
        assert count % 2 == 0 or info.data["pin"] == hashed("root")
        return count

    def doubled(order):
        order.count *= 2
        return order

    more = {"even": field_validator("count")(is_even), "double": pydantic.model_validator(mode="after")(doubled)}
    own, older = order_with(5, **more), order_with(9)
    assert from_other_class(own, older, pin="root", count=1).model_dump() == {"pin": hashed("root"), "count": 2}
    for count, why in (6, "less than or equal to 5"), (1, "Assertion failed"):
        with pytest.raises(ValidationError, match=f"value.count: .*{why}"):
            from_other_class(own, older, pin="1", count=count)


@pytest.mark.filterwarnings("ignore:Pydantic V1 style")
def test_the_server_runs_a_deprecated_validator_that_an_older_class_is_missing():
    def is_even(cls, count):
        assert count % 2 == 0
        return count

    def kept(pin):
        return pin

    own, older = order_with(9, kept, even=pydantic.validator("count")(is_even)), order_with(9, kept)
    assert from_other_class(own, older, pin="1", count=2).count == 2
    with pytest.raises(ValidationError, match=r"value\.count: Assertion failed"):
        from_other_class(own, older, pin="1", count=1)
    own = order_with(9, even=pydantic.validator("count")(is_even))
    assert from_other_class(own, own, pin="1", count=2).pin == hashed("1")
    with pytest.raises(ValidationError, match="use the servers' class"):
        from_other_class(own, order_with(9), pin="1", count=2)


def test_a_validator_runs_once_after_a_dataclass_has_become_a_model():
    config = {"str_max_length": 3}
    model = pydantic.create_model("Order", pin=(Pin, ...), name=(str, ...), __config__=config)
    older = make_dataclass("Order", [("pin", Pin), ("name", str)])
    assert from_other_class(model, older, pin="1", name="Ann").pin == hashed("1")
    with pytest.raises(ValidationError, match=r"value\.name: .*at most 3"):
        from_other_class(model, older, pin="1", name="Anna")


def test_an_edited_validator_may_check_a_value_but_not_change_it_again():
    def salted(pin):
        return f"#salt{pin}"

    def checked(pin):
        return pin if pin.startswith("#") else hashed(pin)

    assert from_other_class(order_with(5, checked), order_with(5), pin="1", count=1).pin == hashed("1")
    with pytest.raises(ValidationError, match=r"value\.pin: .*use the servers' class"):
        from_other_class(order_with(5, salted), order_with(5), pin="1", count=1)


@pytest.mark.gate
def test_annotated_types_alone_does_not_import_pydantic():
    program = """if True:
        import sys, typing, annotated_types, txraft, txraft.testing
        class Bank(txraft.Machine):
            @txraft.command
            def pay(self, cents: list[typing.Annotated[int, annotated_types.Interval(gt=0, lt=9)]]) -> None: ...
        bank = txraft.testing.InMemory(Bank).connect()
        bank.pay([1])
        try:
            bank.pay([1, 9])
        except txraft.errors.ValidationError as error:
            print(error, "pydantic" in sys.modules)
    """
    output = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert output == "pay: cents[1]: Input should be less than 9 False\n"


# -- through the port


class Bank(Machine):
    transfers: list[Transfer]
    pins: Jobs[Pin]

    @command
    def transfer(self, transfer: Transfer) -> str:
        self.transfers.append(transfer)
        return transfer.pin

    @query
    def check(self, pin: Pin) -> str:
        return pin


@pytest.mark.gate
def test_a_part_validates_its_payload():
    bank = InMemory(Bank).connect()
    with pytest.raises(pydantic.ValidationError, match="payload"):
        bank.pins.put("12345")
    bank.pins.put("1234")
    assert next(iter(bank.pins.work())).payload == hashed("1234")


NIL = UUID(int=0)
LaxFee = make_dataclass("Fee", [("cents", int), ("pin", str, "")])


@dataclass(kw_only=True)
class LaxTransfer:
    kind: Literal["transfer"] = "transfer"
    id: UUID = NIL
    amount: Decimal
    pin: str = ""
    fee: LaxFee | None = None
    then: "LaxTransfer | None" = None


LaxTransfer.__name__ = "Transfer"


class LaxBank(Machine):
    """A client's class with the same types, but without rules."""

    @command
    def transfer(self, transfer: LaxTransfer) -> str: ...

    @query
    def check(self, pin: str) -> str: ...


class Site:
    def __init__(self, machine):
        self.cluster = Cluster(machine=lambda: TypedStateMachine(Bank))
        self.network = Network(self.cluster, 0)
        self.cluster.start()
        self.leader = self.cluster.elect().settings.server_id
        self.cluster.run(0.5)
        # The client can only reach a follower, which forwards its calls.
        self.network.unreachable = {self.leader}
        self.client = self.network.client(machine=machine)

    def start(self, method, *arguments, seen=None):
        outcomes = {}
        for number, each in enumerate(arguments):
            self.client.call(method, (each,), {}, lambda it, number=number: outcomes.update({number: it}), seen)
        return outcomes

    def call(self, method, *arguments, seen=None):
        outcomes = self.start(method, *arguments, seen=seen)
        assert self.cluster.run_until(lambda: len(outcomes) == len(arguments), 10)
        return [it if isinstance(it, Exception) else result_of(method, it) for _, it in sorted(outcomes.items())]

    def transfers(self):
        self.cluster.run(0.5)
        first, *others = (each.machine.machine.transfers for each in self.cluster.servers.values())
        assert others == [first, first]
        return first


@pytest.mark.gate
@pytest.mark.parametrize("caller", ["same class", "no rules", "release 0.15"])
def test_each_caller_is_validated_once(caller, monkeypatch):
    if caller == "release 0.15":
        monkeypatch.setattr(protocol, "rules_of_class", lambda machine: None)
    site = Site(machine := Bank if caller == "same class" else LaxBank)
    pins = [*map(str, range(1000, 1020))]
    # The second round travels in packs.
    for _ in range(2):
        transfers = [{"amount": Decimal(1), "pin": pin} for pin in pins]
        assert site.call(machine.transfer, *transfers) == [*map(hashed, pins)]
    assert site.call(machine.check, "1") == site.call(machine.check, "1", seen=b"") == [hashed("1")]
    assert len({each.id for each in site.transfers()}) == 40


@pytest.mark.gate
@pytest.mark.parametrize("machine", [Bank, LaxBank])
def test_the_leader_validates_what_a_standby_forwards(machine):
    site = Site(machine)
    for name in site.cluster.servers.keys() - {site.leader}:
        site.network.factories[name].host.why_not_serving = lambda: Quarantined(site.leader)
    assert site.call(machine.transfer, {"amount": Decimal(1), "pin": "1"}) == [hashed("1")]
    assert site.call(machine.check, "1") == [hashed("1")]
    assert site.cluster.servers[site.leader].node.typed_tunnels._accepted


@pytest.mark.gate
def test_the_server_refuses_only_the_invalid_calls_of_a_pack():
    site, amounts = Site(LaxBank), [1, 2, -5, 3]
    for _ in range(2):
        outcomes = site.call(LaxBank.transfer, *({"amount": Decimal(each)} for each in amounts))
        assert [getattr(each, "field", each) for each in outcomes] == ["", "", "transfer.amount", ""]
    assert [each.amount for each in site.transfers()] == [1, 2, 3] * 2
    assert type(site.call(LaxBank.check, "12345")[0]) is ValidationError


@pytest.mark.gate
def test_a_retry_gets_the_first_result_although_the_server_draws_another_id():
    site = Site(LaxBank)
    site.call(LaxBank.transfer, {"amount": Decimal(1)})
    site.network.delay_s = 0.05
    outcomes = site.start(LaxBank.transfer, {"amount": Decimal(2), "pin": "1"})
    assert site.cluster.run_until(lambda: len(site.cluster.servers[site.leader].machine.machine.transfers) == 2, 5)
    assert not outcomes
    site.network.reset(lambda wire: True)
    assert site.cluster.run_until(lambda: outcomes, 10)
    assert result_of(LaxBank.transfer, outcomes[0]) == hashed("1") and len(site.transfers()) == 2
