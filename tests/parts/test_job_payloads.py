"""A payload that a client puts arrives equal, or `put` refuses it."""

from __future__ import annotations

import datetime as dt
import enum
import math
from dataclasses import dataclass
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest

from tests.support.typed_log import Log
from txraft import Machine
from txraft.parts import Coordinator, Jobs


@dataclass(eq=False)
class Mail:
    to: str
    extra: Any = None


@dataclass(eq=False)
class Urgent(Mail):
    level: int = 1


class Colour(enum.Enum):
    RED = "red"


class Typed(Machine):
    mails: Jobs[Mail]
    prices: Jobs[dict[UUID, Decimal]]
    texts: Jobs[str]


def delivered(machine: Any, part: Any, payload: object) -> Any:
    log = Log(machine)
    log.call(part.put, payload)
    return log.call(part.claim, "worker").payload


REPEATED_HOUR = dt.datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))


@pytest.mark.parametrize(
    ("payload", "arrives"),
    [
        ({"a": [1, b"2", None, 1.5], 3: True}, None),
        ({"pair": (1, (2, 3))}, {"pair": [1, [2, 3]]}),
        ([2**70, math.inf, b"x"], None),
        ([math.nan], None),
        (REPEATED_HOUR, REPEATED_HOUR.astimezone(dt.UTC)),
    ],
)
def test_plain_values_arrive_on_the_coordinator(payload: object, arrives: object) -> None:
    assert repr(delivered(Coordinator, Coordinator.jobs, payload)) == repr(payload if arrives is None else arrives)


@pytest.mark.parametrize(
    ("payload", "text"),
    [
        (Decimal("1.10"), r"payload is the Decimal Decimal\('1.10'\), which would arrive as the str '1.10'; convert"),
        ({"items": [0, {"price": Decimal("sNaN")}]}, r"payload\['items'\]\[1\]\['price'\] is the Decimal"),
        ({UUID(int=1): 1}, "payload has a key that is the UUID"),
        ({1, 2}, "the set .* as the list"),
        (Mail("ann"), "the Mail .* as the dict"),
        (Colour.RED, "the Colour .* as the str"),
        (dt.datetime(2026, 1, 1), "the datetime .* as the str"),
        (dt.date(2026, 1, 1), "the date .* as the str"),
        (dt.timedelta(days=1), "the timedelta .* as the str"),
        ("\ud83d", "surrogates not allowed"),
    ],
)
def test_a_value_that_would_change_is_refused_and_named(payload: object, text: str) -> None:
    with pytest.raises(TypeError, match=text):
        delivered(Coordinator, Coordinator.jobs, payload)


@pytest.mark.gate
def test_declared_types_arrive_and_what_the_declaration_would_lose_is_refused() -> None:
    prices = {UUID(int=1): Decimal("1.10")}
    assert repr(delivered(Typed, Typed.prices, prices)) == repr(prices)
    assert vars(delivered(Typed, Typed.mails, Mail("ann", (1, 2)))) == {"to": "ann", "extra": [1, 2]}
    for part, payload, text in (
        (Typed.mails, Mail("ann", Decimal(1)), r"payload\.extra is the Decimal"),
        (Typed.mails, Urgent("ann"), "the Urgent .* as the Mail"),
        (Typed.texts, Decimal(1), "the Decimal .* as the str"),
    ):
        with pytest.raises(TypeError, match=text):
            delivered(Typed, part, payload)
