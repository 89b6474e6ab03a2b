"""A release may put a record into a union, although its old entries have no tag to tell it from the new members."""

from dataclasses import dataclass, make_dataclass
from ipaddress import IPv4Address
from typing import Literal

import pytest

from tests.support.typed_log import Log
from txraft import Machine, command
from txraft.core.levels import CURRENT
from txraft.errors import WrongVersion


@dataclass
class Paid:
    cents: int
    kind: Literal["paid"] = "paid"


@dataclass
class Expired:
    cents: int
    kind: Literal["expired"] = "expired"


Untagged = make_dataclass("Paid", [("cents", int)])


class Cart:
    pass


def shop(number, sent=int, stored=int, initial=0):
    class Shop(Machine):
        version = number
        seen: list[str]
        last: stored = initial

        @command
        def add(self, event: sent, other: Expired | None = None, limit: int = None, note: str = "") -> None:  # noqa: RUF013
            self.seen.append(repr((event, other)))

    return Shop


def order(kind):
    return make_dataclass("Order", [("refunds", list[Expired]), ("events", dict[str, kind])])


@pytest.mark.gate
@pytest.mark.parametrize(
    ("old", "new", "value"),
    [
        (Paid, Expired | Paid, {"cents": 1}),
        (list[Paid | None], list[Expired | Paid | None], [None, {"cents": 2**70}]),
        (order(Paid), order(Expired | Paid), {"refunds": [{"cents": 1}], "events": {"a": {"cents": 2}}}),
    ],
)
def test_a_call_that_omitted_the_tag_replays_alike(old, new, value):
    log = Log.of_level(CURRENT, first := shop(1, old))
    log.call(first.add, value, {"cents": 3}, note="skips limit")
    assert log.replayed(shop(2, new)).machine.seen == log.replica.machine.seen != []


@pytest.mark.gate
@pytest.mark.parametrize(
    ("old", "new", "initial", "expected"),
    [
        (list[Untagged], list[Untagged | Expired], [], []),
        (Untagged | None, Expired | Untagged | None, Untagged(1), Untagged(1)),
        (Untagged, Expired | Paid, Untagged(1), Paid(1)),
        (int | None, Cart | int | None, None, None),
        (str, IPv4Address | str, "10.0.0.1", "10.0.0.1"),
    ],
)
def test_an_initial_value_replays_alike(old, new, initial, expected):
    log = Log.of_level(CURRENT, shop(1, stored=old, initial=initial))
    assert log.replayed(shop(2, stored=new, initial=expected)).machine.last == expected


@pytest.mark.gate
def test_a_union_whose_tag_no_older_client_sends_is_refused():
    log = Log.of_level(CURRENT, shop(1, list[Untagged]))
    log.replayed(shop(2, list[Paid]))
    with pytest.raises(WrongVersion, match="migration"):
        log.replayed(shop(2, list[Paid | Expired]))
