"""No port gives a caller the attributes of a library's exception, which may hold stored data."""

import configparser
import json
import pickle
import subprocess

import pytest

from tests.support.loaded_shops import Shops, loader
from txraft.client import stale
from txraft.client.driver import result_of
from txraft.typed.calls.library_errors import for_caller
from txraft.typed.calls.methods import encode_call, encode_error

pytestmark = pytest.mark.gate

SHOP = """
import configparser, json
from txraft import Machine, command, query


class Closed(Exception):
    def __init__(self):
        self.until = 9


class Shop(Machine):
    stored: str = "{classified"

    @command
    def parse(self) -> None:
        json.loads(self.stored)

    @query
    def peek(self) -> None:
        json.loads(self.stored)

    @command
    def enter(self) -> None:
        raise Closed
"""
TEXT = "Expecting property name enclosed in double quotes: line 1 column 2 (char 1)"


@pytest.fixture
def module(tmp_path, monkeypatch):
    return loader(tmp_path, monkeypatch)(SHOP)


def test_a_client_catches_and_prints_a_library_s_exception_without_getting_its_attributes(module):
    shops, shop, packed = Shops(module, size=1), module.Shop, []
    outcomes = [shops.outcome(module, each) for each in (shop.parse, shop.peek, stale(shop.peek))]
    for count in (20, 40):
        for _ in range(20):
            shops.client(module).call(shop.parse, (), {}, packed.append)
        assert shops.cluster.run_until(lambda count=count: len(packed) == count)
    assert shops.client(module).protocol.calls.in_flight.costs is not None
    for outcome in {*outcomes, *packed}:
        assert b"classified" not in outcome
        with pytest.raises(json.JSONDecodeError) as caught:
            result_of(shop.parse, outcome)
        assert str(caught.value) == str(pickle.loads(pickle.dumps(caught.value))) == TEXT
    with pytest.raises(module.Closed) as closed:
        shops.call(module, shop.enter)
    assert closed.value.until == 9
    assert b"classified" in shops.cluster.servers["s1"].machine.query(encode_call(shop.peek, (), {}))


def test_http_sends_only_the_attributes_of_the_user_s_exception(module):
    ports = Shops(module, size=1).ports
    for _ in range(2):
        problem = ports.ask("POST", "/call/parse", {}, **{"Idempotency-Key": "first"}).json
        assert (problem["exception"], problem["detail"], problem["attributes"]) == ("JSONDecodeError", TEXT, {})
    assert ports.ask("POST", "/call/enter", {}).json["attributes"] == {"until": 9}


def test_an_exception_whose_repr_needs_an_attribute_can_still_be_logged(module):
    with pytest.raises(configparser.NoSectionError) as caught:
        result_of(module.Shop.parse, for_caller(encode_error(configparser.NoSectionError("prices")), ()))
    assert "prices" in repr(caught.value)


def test_arguments_that_the_text_doesnt_show_are_removed_too():
    error = subprocess.CalledProcessError(1, "ls", "classified")
    outcome = for_caller(encode_error(error), ())
    assert b"classified" not in outcome
    assert str(error).encode() in outcome
    assert for_caller(outcome, ()) == outcome
    assert b"classified" in for_caller(encode_error(error), ["subprocess"])
