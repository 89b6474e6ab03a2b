"""Methods under decorators: which one runs, which exception arrives, and what warnings and refusals say."""

import dataclasses
import datetime as dt
import functools
import importlib.util
import time

import pytest
from prometheus_client import Histogram

from tests.support.source_findings import findings
from tests.support.typed_log import Log
from txraft import Machine, command, helper, migration, query
from txraft.admin.cli.raftctl import main
from txraft.client import stale
from txraft.client.driver import Methods
from txraft.dev.command import find_checked
from txraft.errors import ConfigError, UnsafeCode
from txraft.parts import Jobs, on_failed
from txraft.testing import InMemory, simulate
from txraft.typed.plugin import TypedPlugin
from txraft.typed.versions.schemas import schema_of

pytestmark = pytest.mark.gate

LIBRARY = """
import functools, time

class Refused(Exception):
    pass

def traced(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        time.time()
        return function(*args, **kwargs)
    return wrapper

def careless(function):
    def wrapper(self):
        time.time()
        return function(self)
    wrapper.__name__ = function.__name__
    vars(wrapper).update(vars(function))
    return wrapper

class Timed:
    def __init__(self, function):
        functools.update_wrapper(self, function)

    def __get__(self, instance, owner):
        return self if instance is None else functools.partial(self, instance)

    def __call__(self, *args):
        time.time()
        return self.__wrapped__(*args)
"""


class Refused(Exception):
    pass


@pytest.fixture
def library(tmp_path):
    path = tmp_path / "site-packages" / "tracing.py"
    path.parent.mkdir()
    path.write_text(LIBRARY)
    spec = importlib.util.spec_from_file_location("tracing", path)
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    module.prometheus = Histogram("calls", "Calls", registry=None).time()
    module.stacked = lambda function: module.traced(module.Timed(module.prometheus(function)))
    return module


@pytest.fixture(params=["traced", "careless", "Timed", "prometheus", "stacked"])
def decorator(request, library):
    return getattr(library, request.param)


def owner_of(part):
    return type("Owner", (Machine,), {"__annotations__": {"part": part}})


def doubts(machine):
    return TypedPlugin(machine).doubts()


# -- decorators of libraries


def test_an_exception_keeps_its_class_and_the_librarys_clock_is_no_mistake(decorator):
    class Shop(Machine):
        @command
        @decorator
        def below(self):
            raise Refused

        @decorator
        @query
        def above(self):
            raise Refused

        @decorator
        @helper
        def helping(self):
            self.below()

    for shop in InMemory(Shop).connect(), InMemory(owner_of(Shop)).connect().part:
        for method in shop.below, shop.above, stale(shop.above), shop.helping:
            with pytest.raises(Refused):
                method()
    assert findings(Shop) == doubts(Shop) == []


def test_the_findings_are_those_without_the_decorator(decorator):
    def shop_with(decorator):
        class Shop(Machine):
            at: float

            @command
            @decorator
            def stamp(self):
                self.at = time.time()

            @decorator
            @query
            def read(self):
                self.at = 0

            @decorator
            def wake(self):
                self.at = time.monotonic()

        return Shop

    plain = findings(shop_with(lambda function: function))
    assert (len(plain), findings(shop_with(decorator))) == (3, plain)


class Stamps(Machine):
    @command
    @Histogram("stamps", "Stamps", registry=None).time()
    def stamp(self):
        return time.time()


def test_the_tools_refuse_a_clock_below_a_librarys_decorator(capsys):
    name, why = f"{__name__}:Stamps", "Stamps.stamp uses time.time"
    with pytest.raises(UnsafeCode, match=why):
        find_checked(name)
    with pytest.raises(UnsafeCode, match=why):
        simulate(name, seeds=0)
    assert main(["simulate", "--machine", name, "--seeds", "0", "--jobs", "1"]) == 1
    assert why in capsys.readouterr().err


def test_a_clock_below_the_users_own_decorator_is_refused():
    class Shop(Machine):
        @command
        @twice
        def stamp(self, amount: int):
            return time.time()

    [finding] = findings(Shop)
    assert "Shop.stamp uses time.time" in finding


def test_a_clock_for_a_decorator_and_a_cached_function_are_no_mistakes(library):
    rounded = functools.cache(round)

    def timed(clock):
        return library.traced

    class Shop(Machine):
        price: float

        @command
        @timed(time.monotonic)
        def settle(self):
            self.price = rounded(self.price)

    assert findings(Shop) == doubts(Shop) == []


def test_a_failing_timer_is_reported(decorator):
    class Alarm(Machine):
        ring = query(lambda self: None)

        def wake_at(self):
            return dt.timedelta()

        @decorator
        def wake(self):
            raise Refused

    replica = Log(Alarm).replica
    replica.advance(2, 1000, 1000)
    assert replica.failing_timers(1000)["Alarm.wake"].startswith("Alarm.wake raised Refused at test_decorators.py")


def test_a_timer_that_calls_super_hides_no_other(decorator):
    class Sweeping(Machine):
        @decorator
        def wake(self):
            super().wake()

    class Both(Sweeping, Jobs): ...

    assert findings(Both) == doubts(Both) == []


# -- names


def audited(method):
    def wrapper(self, amount: int):
        return method(self, amount)

    return wrapper


def twice(method):
    return functools.wraps(method)(lambda self, amount: method(self, 2 * amount))


class Till(Machine):
    cents: int

    @command
    @audited
    def deposit(self, amount: int):
        self.cents += amount

    @query
    def scaled(self, amount: int):
        return amount

    alias = scaled


class Bank(Till):
    @command
    @audited
    def withdraw(self, amount: int):
        self.cents -= amount
        return self.cents

    @query
    def scaled(self, amount: int):
        return 10 * amount

    unscaled = Till.scaled
    doubled = twice(scaled)
    one = query(lambda self: 1)
    two = query(lambda self: 2)


@pytest.mark.parametrize(
    ("name", "other"), [("deposit", "withdraw"), ("unscaled", "scaled"), ("doubled", "scaled"), ("one", "two")]
)
def test_a_method_whose_name_means_another_is_refused(name, other):
    why, owner = f"Bank.{name} can't be called: .* means Bank.{other};", owner_of(Bank)
    for bank in InMemory(Bank).connect(), InMemory(owner).connect().part, owner.part:
        with pytest.raises(AttributeError, match=why):
            getattr(bank, name)
    with pytest.raises(TypeError, match=why) as raised:
        Methods(Bank)[getattr(Bank, name)]
    assert str(raised.value) in doubts(owner)


def test_stored_names_keep_their_meaning():
    bank = InMemory(Bank).connect()
    assert (bank.withdraw(3), bank.two(), bank.alias(1)) == (-3, 2, 10)
    assert sorted(schema_of(Bank).methods) == ["<lambda>", "scaled", "wrapper"]


def test_a_single_wrong_name_gets_a_warning_and_an_alias_none():
    [warning] = doubts(Till)
    assert warning.startswith("Till.deposit has the name 'wrapper'")


def test_a_hidden_mark_is_refused_if_no_caller_would_notice_and_otherwise_gets_a_warning(library):
    class Shop(Machine):
        jobs: Jobs

        @command
        def add(self, amount: int): ...

        _audited_add = audited(add)
        add_one = command(functools.partialmethod(add, 1))

        @audited
        @query
        def count(self, amount: int): ...

        @library.Timed
        @on_failed("jobs")
        def refund(self, job): ...

        @audited
        @migration
        def convert(self, old: Till): ...

    hidden = {"add_one": "command", "count": "query"}
    expected = [f"Shop.{name} has @{mark} without effect" for name, mark in hidden.items()]
    assert [each.partition(",")[0] for each in doubts(Shop)] == expected
    hook, conversion = findings(Shop)
    assert "Shop.refund has @on_failed without effect" in hook
    assert "Shop.convert has @migration without effect" in conversion


@pytest.mark.parametrize(
    ("wrap", "why"),
    [(functools.partial, "has no `__name__`"), (lambda method: lambda self, *args: method(self), "functools.wraps")],
)
def test_the_start_names_a_method_that_its_decorator_makes_unusable(wrap, why):
    class Shop(Machine):
        @command
        @wrap
        def add(self): ...

    with pytest.raises(ConfigError, match=f"Shop.add.*{why}"):
        TypedPlugin(Shop)


# -- caches

CACHES = [functools.cached_property, functools.cache, lambda method: property(functools.lru_cache(8)(method))]


def cached_in(machine):
    return [each.partition(" is cached")[0].rpartition(".")[2] for each in findings(machine)]


@pytest.mark.parametrize("cache", CACHES)
def test_a_cache_of_the_state_is_refused(cache):
    class Shop(Machine):
        RATE = 2
        prices: list[int]

        @query
        def total(self):
            return sum(self.prices)

        @cache
        def direct(self):
            return len(self.prices)

        @cache
        def indirect(self):
            return self.total()

        @cache
        def passed_on(self):
            return str(vars(self))

        @cache
        def constant(self):
            return self.RATE * type(self).RATE

        @cache  # deterministic
        def allowed(self):
            return self.prices

        @command
        def add(self, price: int):
            self.prices.append(price)
            if cache is functools.cache:
                return self.direct(), self.indirect(), self.passed_on(), self.constant(), self.allowed()
            return self.direct, self.indirect, self.passed_on, self.constant, self.allowed

    assert cached_in(Shop) == cached_in(owner_of(Shop)) == ["direct", "indirect", "passed_on"]


@pytest.mark.parametrize("cache", CACHES)
def test_a_cache_in_a_record_is_refused_if_commands_change_its_fields(cache):
    @dataclasses.dataclass(eq=False)
    class Order:
        items: list[str]
        cents: int

        @cache
        def count(self):
            return len(self.items)

        @cache
        def tax(self):
            return self.cents // 5

    class Desk(Machine):
        @command
        def take(self, order: Order):
            return (order.count(), order.tax()) if cache is functools.cache else (order.count, order.tax)

    class Shop(Desk):
        orders: dict[int, Order]

        @command
        def add(self, number: int, item: str):
            self.orders[number].items.append(item)
            return self.take(self.orders[number])

    class Bargaining(Shop):
        @command
        def reduce(self, number: int):
            self.orders[number].cents -= 1

    assert [cached_in(each) for each in (Desk, Shop, Bargaining)] == [[], ["count"], ["count", "tax"]]
