"""Records of each kind, and calls with JSON that need no cluster."""

import dataclasses
import enum
from typing import NamedTuple, NotRequired, TypedDict

import msgspec

from txraft import Machine, query
from txraft.core.levels import Level
from txraft.typed.json.description import describe_machine
from txraft.typed.json.json_calls import (
    call_from_json,
    result_as_json,
)
from txraft.typed.state_machine import TypedStateMachine


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


@dataclasses.dataclass(frozen=True)
class Point:
    x: int
    y: float = 0.5


@dataclasses.dataclass
class Tree:
    children: list["Tree"] = dataclasses.field(default_factory=list)


@dataclasses.dataclass
class Square:
    x: int
    z: int = dataclasses.field(init=False)

    def __post_init__(self):
        self.z = self.x**2


class Row(NamedTuple):
    name: str
    count: int = 1


class Options(TypedDict):
    size: int
    note: NotRequired[str]


class Cat(msgspec.Struct, tag=True, rename="camel"):
    lives_left: int = 9


class Dog(msgspec.Struct, tag=True):
    name: str


def started(machine):
    replica = TypedStateMachine(machine)
    replica.apply(1, [replica.next_upgrade(Level.V0_3, True)], 0)
    return replica


def run(replica, name, arguments):
    method = describe_machine(replica).method(name)
    call = call_from_json(method, arguments)
    return result_as_json(method, replica.apply(2, [call], 0)[0] if method.is_command else replica.query(call))


def echo_of(kind):
    def echo(self, value):
        return value

    echo.__annotations__ = {"value": kind, "return": kind}
    return started(type("Echo", (Machine,), {"echo": query(echo)}))
