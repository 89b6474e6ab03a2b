"""A command of a base class calls a method of a subclass, which raises an exception of another module."""

import sys
from types import ModuleType

import pytest

from txraft.client import stale
from txraft.client.driver import Methods
from txraft.errors import CommandFailed
from txraft.typed.calls.methods import decode_outcome, encode_call, encode_error
from txraft.typed.state_machine import TypedStateMachine

BASE = """
from txraft import Machine, command, query
class Closed(Exception): ...
class Base(Machine):
    @command
    def buy(self) -> None: self.check()
    @query
    def price(self) -> None: self.check()
    def check(self): raise self.error("no")
"""


@pytest.fixture
def load(monkeypatch):
    def load(name, source):
        monkeypatch.setitem(sys.modules, name, module := ModuleType(name))
        exec(source, vars(module))
        return module

    load("shop_base", BASE)
    load("shop_errors", "class Closed(Exception): ...\nclass Gone(Exception): ...")
    return load


@pytest.mark.gate
@pytest.mark.parametrize("part", ["", "locks: Locks"])
@pytest.mark.parametrize("body", ["def check(self): raise {}('no')", "error = property(lambda self: {})"])
@pytest.mark.parametrize(
    ("head", "name"),
    [
        ("class Own(Exception): ...", "Own"),
        ("class Closed(Exception): ...", "Closed"),
        ("from shop_errors import Closed", "Closed"),
        ("import shop_errors", "shop_errors.Gone"),
    ],
)
def test_the_caller_gets_the_exception_that_the_subclass_raised(load, head, name, body, part):
    imports = "from shop_base import Base\nfrom txraft.parts import Locks"
    shop = load("shop", f"{imports}\n{head}\nclass Shop(Base):\n    {part}\n    {body.format(name)}")
    wanted, methods = eval(name, vars(shop)), Methods(shop.Shop)
    for method in (shop.Shop.buy, stale(shop.Shop.price)):
        with pytest.raises(wanted, match="no"):
            decode_outcome(methods[method], encode_error(wanted("no")))
    replica = TypedStateMachine(shop.Shop)
    replica.apply(1, [replica.upgrade], 0)
    with pytest.raises(wanted, match="no"):
        decode_outcome(methods[shop.Shop.buy], replica.apply(2, [encode_call(methods[shop.Shop.buy], (), {})], 0)[0])


def test_no_class_is_taken_from_a_module_that_only_the_answer_names(load):
    shop = load("shop", "from shop_base import Base\nclass Gone(Exception): ...\nclass Shop(Base): ...")
    with pytest.raises(CommandFailed, match=r"shop_errors\.Gone"):
        decode_outcome(Methods(shop.Shop)[shop.Shop.buy], encode_error(sys.modules["shop_errors"].Gone("no")))
