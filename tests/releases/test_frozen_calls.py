"""The log holds calls with the types of release 0.16 in these forms, so they must always be read."""

from collections import deque
from ipaddress import IPv4Address
from typing import Literal

import msgspec
from pydantic import BaseModel, SecretStr

from txraft.sessions.table import SessionCommand, SessionPack, decode_entry
from txraft.typed.values.encoding import Codec
from txraft.typed.values.stand_ins import Source

REWRITTEN = "0000000000000001000000020000000000000004000000000000000300000005"
"""The session (1, 2), the sequence number 4, the lowest one 3, and the checksum 5."""


class Login(BaseModel, extra="allow"):
    kind: Literal["login"] = "login"
    pin: SecretStr
    hosts: deque[IPv4Address]


class Logout(BaseModel):
    kind: Literal["logout"]


def test_an_argument_has_the_form_of_release_0_16():
    form = {
        "kind": "login",
        "pin": {"txraft_secret": "1234"},
        "hosts": {"items": ["10.0.0.1"], "maxlen": 2},
        "txraft_unset": ["kind"],
        "txraft_extra": {"note": 1},
    }
    codec = Codec(Login | Logout, Source.CALL)
    login = codec.decode(msgspec.msgpack.encode(form))
    assert login == Login(pin="1234", hosts=["10.0.0.1"], note=1)
    assert msgspec.msgpack.decode(codec.encode(login)) == form


def test_a_rewritten_command_has_the_form_of_release_0_16():
    for letter, kind in (b"C", SessionCommand), (b"P", SessionPack):
        entry, data = kind((1, 2), 4, 3, b"call", 5), letter + bytes.fromhex(REWRITTEN) + b"call"
        assert (decode_entry(data), entry.encode()) == (entry, data)
