"""Logs and snapshots store these columns, initial values and digests. So never change the values in this file."""

import threading
from collections import OrderedDict, defaultdict, deque
from dataclasses import dataclass
from ipaddress import IPv4Network
from typing import Any

from pydantic import BaseModel, HttpUrl, SecretStr
from sortedcontainers import SortedDict, SortedList, SortedSet

from txraft import Machine, query
from txraft.typed.snapshots.digest import Fields, digest_of
from txraft.typed.snapshots.image import image_of
from txraft.typed.snapshots.initial import InitialValues, read_whole


class Order:
    filled = 0

    def __init__(self, price):
        self.price, self.filled, self.next, self.lock = price, 1, self, threading.RLock()


class Packed:
    def __init__(self, *items):
        self.items = items

    def __getstate__(self):
        return [*self.items]

    def __setstate__(self, state):
        self.items = (*state,)


class User(BaseModel, extra="allow"):
    name: str
    age: int = 0
    _visits: int = 0


@dataclass
class Quota:
    def __init__(self, limit):
        self.limit = limit


class Shop(Machine):
    count: int = 3
    quota: Quota = Quota(2)
    things: Any

    @query
    def get(self) -> None: ...


def things():
    user = User(name="ann", colour="red")
    user._visits = 4
    return {
        "order": Order(5),
        "packed": {Packed(2), Packed(1)},
        "user": user,
        "texts": [IPv4Network("10.0.0.0/8"), HttpUrl("https://example.com/a"), SecretStr("pw")],
        "sorted": [SortedDict(b=1, a=2), SortedList([2, 1]), SortedSet("ba")],
        "others": [deque([1], 2), OrderedDict(b=1, a=2), defaultdict(Packed), Quota(7)],
    }


ATTRIBUTES = bytes.fromhex(
    "000000000000000981a67468696e677390000000000000000a9193a464696374910690000000000000010a9e92a5706c61696e96a56f7264"
    "6572a67061636b6564a475736572a57465787473a6736f72746564a66f746865727392a56d697865649600010203030395a66f626a656374"
    "a63a4f726465720191a666696c6c656494a57072696365a666696c6c6564a46e657874a46c6f636b92a5706c61696e910592a5706c61696e"
    "910192a473616d65910193a46c6f636ba5524c6f636b0193a373657491029099a56d6f64656ca53a5573657201c392a46e616d65a3616765"
    "92a46e616d65a361676591a75f7669736974739192a6636f6c6f7572a46e616d65910092a5706c61696e91a3616e6e92a5706c61696e9100"
    "92a5706c61696e910493a46469637491019093a46c6973749303030490000000000000001c9294a57374617465a73a5061636b6564029093"
    "a46c69737492010190000000000000001c9292a5706c61696e91a6636f6c6f757292a5706c61696e91a372656400000000000001129f92a5"
    "6d697865649a0001020304050607080992a474657874ab495076344e6574776f726b92a5706c61696e91aa31302e302e302e302f3892a474"
    "657874b0707964616e7469632e4874747055726c92a5706c61696e91b568747470733a2f2f6578616d706c652e636f6d2f6192a474657874"
    "b2707964616e7469632e53656372657453747292a5706c61696e91a2707793aa536f727465644469637491029093aa536f727465644c6973"
    "7491029093a9536f7274656453657491029093a564657175659101910293ab4f7264657265644469637491029093ab64656661756c746469"
    "6374910091a73a5061636b656497a67265636f7264a551756f746101c39091a56c696d6974c292a5706c61696e9107000000000000000b91"
    "92a5706c61696e92010200000000000000179292a5706c61696e92a161a16292a5706c61696e920201000000000000000b9192a5706c6169"
    "6e920102000000000000000d9192a5706c61696e92a161a162000000000000000a9192a5706c61696e910100000000000000179292a5706c"
    "61696e92a162a16192a5706c61696e920102"
)
INITIAL_VALUES = bytes.fromhex(
    "c1c1c192c40881a5636f756e7403c448000000000000001581a571756f746191ac7265636f72642051756f746100000000000000239297a6"
    "7265636f7264a551756f746101c39091a56c696d6974c292a5706c61696e9102"
)
DIGESTS = {
    "order": "e1f940b78ccdee99901e59e5261ca26b",
    "packed": "08392787f1c8756fcc92c4016cc40102",
    "user": "72a3726564c4088ceb6844e4b2f72904",
    "texts": "28429c276da509dd53017a4ea1aea794",
    "sorted": "016cc402010292c4016cc404a161a162",
    "others": "6f7461c40bc408517861ed0ed43a4407",
}
EXACT_DIGEST = "c7f2d8073bd416430d58e3ce20d3832c"


def digests_of(values):
    return {name: digest_of(each, int, Fields({}, {}, True)).hex()[-32:] for name, each in values.items()}


def initial_values():
    return InitialValues("Shop", {"count": int, "quota": Quota}, image_of(Shop), "")


def test_the_columns_of_release_0_16_are_read():
    found = read_whole(image_of(Shop), ATTRIBUTES)["things"]
    order, user = found["order"], found["user"]
    assert (order.price, order.filled, order.next, order.lock.acquire()) == (5, 1, order, True)
    assert sorted(each.items for each in found["packed"]) == [(1,), (2,)]
    assert user == things()["user"] and user.model_dump(exclude_unset=True) == {"name": "ann", "colour": "red"}
    assert all(found[name] == things()[name] for name in ("texts", "sorted", "others"))
    last, _, groups, quota = found["others"]
    assert (last.maxlen, groups.default_factory, quota.limit) == (2, Packed, 7)


def test_the_columns_are_written_as_in_release_0_16():
    assert b"".join(image_of(Shop).write({"things": things()})) == ATTRIBUTES


def test_the_digests_are_those_of_release_0_16():
    assert digests_of(things()) == DIGESTS
    assert image_of(Shop).exact_digest({"things": things()}, Fields({}, {}, True), int).hex() == EXACT_DIGEST


def test_whole_initial_values_have_the_entry_of_release_0_16():
    values = initial_values().decode(INITIAL_VALUES)
    assert (values["count"], values["quota"].limit) == (3, 2)
    assert initial_values().encode(values, True, True) == INITIAL_VALUES
