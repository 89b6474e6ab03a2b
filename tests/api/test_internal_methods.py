"""The methods that only txraft's own clients call aren't listed, suggested or served."""

import pytest

from tests.support.simulated_api import serving
from txraft import Machine
from txraft.dev.command import how_to_call
from txraft.errors import ConfigError
from txraft.parts import Jobs
from txraft.typed.json.description import describe_machine
from txraft.typed.plugin import TypedPlugin
from txraft.typed.state_machine import TypedStateMachine


class Shop(Machine):
    mails: Jobs[str]


class Mails(Jobs[str]):
    pass


def test_the_api_serves_a_part_without_its_internal_methods():
    ports = serving(Shop, parts=["mails"])
    document = ports.ask("GET", "/openapi.json")
    assert ("/call/mails.claim" in document.json["paths"], b"_txraft_" in document.body) == (True, False)
    assert ports.ask("POST", "/call/mails._txraft_report", {"worker": "w"}).problem == (404, "not_found")
    assert "_txraft_" not in ports.ask("POST", "/call/mails.txraft_claim").json["detail"]


def test_api_parts_neither_accepts_nor_suggests_an_internal_method():
    with pytest.raises(ConfigError, match=r"_txraft_claim; did you mean mails.claim") as caught:
        serving(Shop, parts=["mails._txraft_claim"])
    assert str(caught.value).count("_txraft_") == 1


def test_a_class_that_extends_a_part_is_described_without_internal_methods():
    names = describe_machine(TypedStateMachine(Mails)).methods
    assert ("put" in names, [name for name in names if name.startswith("_")]) == (True, [])
    assert "machine.cancel(...)" in how_to_call("shop:Mails", TypedPlugin(Mails), [], None)
