"""A result whose record has a generic base class and a computed field."""

from dataclasses import dataclass, field
from typing import Generic, TypeVar

from txraft import Machine, command
from txraft.typed.calls.methods import decode_outcome, encode_result, signature_of

T = TypeVar("T")


@dataclass
class Box(Generic[T]):
    item: T


@dataclass
class Parcel(Box[bytes]):
    number: int = field(init=False)

    def __post_init__(self):
        self.number = 2**70


class Post(Machine):
    @command
    def send(self) -> Parcel:
        return Parcel(b"a")


def test_an_outcome_with_a_long_integer_has_the_bytes_of_release_0_12():
    outcome = encode_result(signature_of(Post.send), Parcel(b"a"))
    assert outcome == b"=\xc1\xc1\x82\xa4item\xc4\x01a\xa6number\xc7\t\x00@" + bytes(8)
    assert decode_outcome(Post.send, outcome) == Parcel(b"a")
