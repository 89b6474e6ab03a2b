"""Subclasses of `str`, `float`, `int` and `bytes`, such as Django's `SafeString`, in arguments and results."""

import enum
from dataclasses import dataclass
from datetime import date
from typing import Any

import pytest
from django.utils.safestring import SafeString

from txraft import Machine, command
from txraft.parts import Jobs
from txraft.testing import InMemory
from txraft.typed.calls.methods import _encode_arguments, encode_call
from txraft.typed.values.encoding import Codec


class Colour(str, enum.Enum):  # noqa: UP042
    RED = "red"


class Day(date):
    pass


@dataclass
class Mail:
    body: str


@dataclass
class Box:
    item: Any


class Shop(Machine):
    mails: Jobs[Mail]

    @command
    def note(self, anything: Any, colour: Colour = Colour.RED) -> None:
        pass

    @command
    def file(self, anything: Any, items: set, box: Box) -> None:
        pass

    @command
    def render(self) -> str:
        return SafeString("<p>")


@pytest.mark.parametrize("plain", ["<p>", 1.5, 5, 2**70, b"a"])
def test_a_subclass_is_sent_like_the_plain_value_at_any_depth(plain):
    def call(value):
        return encode_call(Shop.file, ([value, {value: (value,)}], {value}, Box(value)), {})

    kind = type(plain)
    misleading = {f"__{kind.__name__}__": lambda self: kind()}
    assert call(type("Special", (kind,), misleading)(plain)) == call(plain)


@pytest.mark.parametrize("base", [str, float, int, bytes])
def test_an_enum_keeps_its_bytes_beside_a_converted_argument(base):
    class Level(base, enum.Enum):
        def __new__(cls, value):
            member = base.__new__(cls)
            member._value_ = value
            return member

        HIGH = 7

    def call(day):
        return _encode_arguments(Codec(Any), [Level.HIGH, day(2030, 1, 2)])

    assert call(Day) == call(date)


@pytest.mark.gate
def test_a_rendered_template_can_be_in_a_job():
    cluster = InMemory(Shop)
    cluster.connect().mails.put(Mail(SafeString("<p>")))
    [mail] = cluster.queued(Shop.mails)
    assert (type(mail.body), mail.body) == (str, "<p>")


def test_a_subclass_in_a_result_stays_an_error_as_in_old_entries():
    text = "the result can't be encoded: Encoding objects of type SafeString is unsupported; return a list, for example"
    with pytest.raises(TypeError) as caught:
        InMemory(Shop).connect().render()
    assert str(caught.value) == text
