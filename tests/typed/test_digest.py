"""Digests of typed states: equal values give equal ones, and no others do."""

from __future__ import annotations

import dataclasses
import datetime as dt
import enum
import itertools
import os
import re
import subprocess
import sys
import uuid
from collections import Counter, deque
from decimal import Decimal
from typing import NamedTuple

import msgspec
import pytest

from txraft.typed.digest import digest_of


@dataclasses.dataclass
class Job:
    name: object
    next: object = None


@dataclasses.dataclass(frozen=True)
class Tag:
    name: str


class Box(msgspec.Struct):
    content: object


class Pair(NamedTuple):
    left: int
    right: int


class Level(enum.Enum):
    LOW = "low"


def digest(value):
    return digest_of(value, lambda count: None)


def cached():
    job = Job("a")
    job.total = 5
    return job


def ring(*names):
    jobs = {name: Job(name) for name in names}
    for name, following in itertools.pairwise([*sorted(names), min(names)]):
        jobs[name].next = jobs[following], {Tag("x"), Tag("y")}
    return jobs


def nested(leaf):
    for _ in range(3000):
        leaf = [leaf]
    return leaf


NOON = dt.datetime(2030, 1, 1, 12, tzinfo=dt.UTC)
SHARED = [1]

GROUPS = [
    [None],
    [0, 0.0, -0.0, Decimal("0.00")],
    [1, 1.0, Decimal(1), 1 + 0j],
    [1 + 2j],
    [msgspec.UNSET],
    [re.compile("a")],
    [re.compile("a", re.IGNORECASE)],
    [1.5],
    [Decimal("0.10"), Decimal("0.1")],
    [Decimal("1E+999999")],
    [float("nan"), -float("nan")],
    [float("inf")],
    [2**70, float(2**70)],
    [10**5000],
    ["1"],
    ["\ud800"],
    ["low", Level.LOW],
    [b"1", bytearray(b"1")],
    [[]],
    [{}],
    [set(), frozenset()],
    [[1, 2], (1, 2), Pair(1, 2), deque([1, 2]), [1.0, 2]],
    [[2, 1]],
    [[[1], 2]],
    [[1, 2**70], [1.0, 2**70]],
    [[SHARED, SHARED], [[1], [1]]],
    [{1: 2, 3: 4}, {3: 4, 1: 2}, Counter({1: 2, 3: 4})],
    [{1: 4, 3: 2}],
    [{(1, 2): "a"}],
    [{*range(0, 17, 8)}, {*range(16, -1, -8)}],
    [{Tag("a"), Tag("b")}],
    [[*range(100)]],
    [[*range(99), 0]],
    [Job("a"), cached()],
    [Job("b")],
    [Job(None, "a")],
    [Box([1])],
    [NOON, NOON.astimezone(dt.timezone(dt.timedelta(hours=2)))],
    [NOON + dt.timedelta(microseconds=1)],
    [NOON.replace(tzinfo=None)],
    [NOON.date()],
    [dt.timedelta(1)],
    [uuid.UUID(int=1)],
    [uuid.UUID(int=2)],
    [ring("a", "b", "c"), ring("c", "a", "b")],
    [ring("a", "b", "d")],
    [nested(1), nested(1.0)],
    [nested(2)],
]


def test_values_have_the_same_digest_exactly_if_they_are_equal():
    digests = [{*map(digest, group)} for group in GROUPS]
    assert [number for number, found in enumerate(digests) if len(found) > 1] == []
    assert len(set().union(*digests)) == len(GROUPS)


@pytest.mark.parametrize("hash_seed", ["1", "2"])
def test_a_digest_is_the_same_in_every_process_and_release(hash_seed):
    """If this digest has to change, change `METHOD`, too."""
    code = (
        "from txraft.typed.digest import *; import uuid; words = {*'abcdefgh'};"
        "value = [words, dict.fromkeys(words, 1.5), uuid.UUID(int=1), dt.timedelta(1), Decimal('0.1'), b'', None];"
        "print(METHOD, digest_of(value, int).hex())"
    )
    env = os.environ | {"PYTHONHASHSEED": hash_seed}
    assert (
        subprocess.check_output([sys.executable, "-c", code], env=env, text=True)
        == "typed 1 92c4014cc41022c3cbea89e888c80af84d9c9f02bf03\n"
    )


def test_the_size_of_a_container_is_told_before_it_is_visited():
    counts = []
    digest_of({"jobs": [0] * 5000}, counts.append)
    assert counts == [2, 5000]
