"""A stored result has the same bytes on every server, and a repetition gets it back under any version of Python."""

import dataclasses
import http
import ipaddress
import os
import pathlib
import re
import sys
import urllib.parse
import warnings
import zoneinfo
from fractions import Fraction

import msgspec
import pytest
from twisted.logger import capturedLogs, formatEvent
from zope.interface import implementer

from tests.support.nodes import Outcome, started
from txraft.core.levels import Level
from txraft.deploy.switch.result_codec import CannotTravel, decode_result, encode_result
from txraft.interfaces import IStateMachine
from txraft.node.upgrades import Upgrades
from txraft.sessions.idempotency import PLUGIN, KeyedCommand, KeyTable
from txraft.sessions.results import NotKeepable
from txraft.sessions.users import UserTable
from txraft.util import development


@dataclasses.dataclass(frozen=True)
class Tags:
    names: object


class Bag(set):
    pass


def named(name, content=(), /, **attributes):
    return ["object", name, [*content], attributes]


URL = {"scheme": "http", "netloc": "a", "path": "/b", "query": "", "fragment": ""}
COLLIDING = [0, 8, 16]
"""A small set iterates over these numbers in the order of their insertion."""


@pytest.mark.parametrize(
    "make",
    [
        set,
        Bag,
        lambda numbers: [{"key": Tags(frozenset(numbers))}],
        lambda numbers: {*numbers, 1 << 70},
        lambda numbers: {frozenset(numbers), (1, frozenset(numbers))},
        lambda numbers: KeyError({frozenset(numbers): 1}),
    ],
)
def test_the_order_of_a_set_does_not_change_the_bytes(make):
    one, other = make(COLLIDING), make(COLLIDING[::-1])
    assert encode_result(one, is_portable=False) != encode_result(other, is_portable=False)
    assert encode_result(one) == encode_result(other)
    assert encode_result(decode_result(encode_result(one))) == encode_result(one)


def test_identity_and_caches_do_not_change_the_bytes():
    shared, used = ["ab"], ipaddress.ip_network("10.0.0.0/8")
    assert used.broadcast_address
    copies = [["".join("ab")], [sys.intern("ab")], ipaddress.ip_network("10.0.0.0/8")]
    assert encode_result([shared, shared, used]) == encode_result(copies)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (pathlib.Path("/é"), named("pathlib:PosixPath", ["/é"])),
        (urllib.parse.urlsplit("http://a/b"), named("urllib.parse:SplitResult", **URL)),
        (http.HTTPStatus(422), ["enum", "http:HTTPStatus", 422]),
        (re.IGNORECASE, ["flag", "re:RegexFlag", [], 2]),
        (Fraction(1, 3), ["new", "fractions:Fraction", [1, 3]]),
        (ipaddress.ip_network("1.2.3.4/32"), ["new", "ipaddress:IPv4Network", ["1.2.3.4/32"]]),
        (
            ipaddress.ip_interface("::ffff:1.2.3.4%eth0/96"),
            ["new", "ipaddress:IPv6Interface", ["0000:0000:0000:0000:0000:ffff:0102:0304%eth0/96"]],
        ),
        (zoneinfo.ZoneInfoNotFoundError("x"), named("zoneinfo:ZoneInfoNotFoundError", ["x"])),
        (ImportError("x"), named("builtins:ImportError", ["x"], msg="x", name=None, path=None)),
        (re.error("x"), named("re:error", ["x"], msg="x", pattern=None, pos=None, lineno=None, colno=None)),
    ],
    ids=lambda value: type(value).__name__,
)
def test_the_encoding_has_none_of_pythons_internals(value, expected):
    assert encode_result(value) == msgspec.msgpack.encode(expected)
    assert repr(decode_result(encode_result(value))) == repr(value)


@pytest.mark.parametrize(
    ("stored", "value"),
    [
        (named("pathlib._local:PosixPath", [b"/a"]), pathlib.Path("/a")),
        (named("pathlib:PurePosixPath", [b"a"]), pathlib.PurePosixPath("a")),
        (named("urllib.parse:SplitResult", **URL), urllib.parse.urlsplit("http://a/b")),
        (named("urllib.parse:SplitResult", _keep_empty=False, **URL), urllib.parse.urlsplit("http://a/b")),
        (named("re:PatternError", ["x"]), re.error("x")),
        (named("ipaddress:IPv4Address", _ip=1), ipaddress.ip_address(1)),
    ],
    ids=lambda value: type(value).__name__,
)
def test_what_0_15_has_stored_under_any_python_is_read(stored, value):
    assert repr(decode_result(msgspec.msgpack.encode(stored))) == repr(value)


def test_a_time_zone_may_come_from_the_tzdata_package(monkeypatch, tmp_path):
    data = encode_result(zoneinfo.ZoneInfo("UTC"))
    package = tmp_path / "tzdata" / "zoneinfo"
    package.mkdir(parents=True)
    (package / "__init__.py").touch(), (package.parent / "__init__.py").touch()
    paths = (pathlib.Path(each, "UTC") for each in zoneinfo.TZPATH)
    (package / "UTC").write_bytes(next(filter(os.path.exists, paths)).read_bytes())
    monkeypatch.syspath_prepend(tmp_path)
    for name in ("tzdata", "tzdata.zoneinfo"):
        monkeypatch.setitem(sys.modules, name, None)
        del sys.modules[name]
    zoneinfo.reset_tzpath([])
    zoneinfo.ZoneInfo.clear_cache(only_keys=["UTC"])
    try:
        assert decode_result(data).key == "UTC"
        with pytest.raises(CannotTravel, match="install the package tzdata"):
            decode_result(msgspec.msgpack.encode(named("zoneinfo:ZoneInfo", ["Nowhere"])))
    finally:
        zoneinfo.reset_tzpath()


@implementer(IStateMachine)
class Unordered:
    """Has no state. Its results are sets, in the order of `numbers`, or iterators."""

    numbers = COLLIDING

    def apply(self, first_index, commands, time_ms):
        return [*map(self.query, commands)]

    def query(self, request):
        return iter(self.numbers) if request == b"lazy" else {*self.numbers}

    def snapshot(self):
        return [b""]

    def restore(self, chunks):
        pass


def finish(cluster, deferred):
    outcome = Outcome(deferred)
    assert cluster.run_until(lambda: bool(outcome.fired), 30)
    return outcome.value


@pytest.mark.parametrize("is_one_old", [False, True])
def test_the_entry_selects_the_portable_encoding_once_all_members_have_it(is_one_old, monkeypatch):
    cluster, leader = started(3, Unordered)
    if is_one_old:
        monkeypatch.setattr(Upgrades, "behind", lambda self, level: ["s3"] if level > Level.V0_15 else [])
    cluster.servers["s2"].machine.numbers = COLLIDING[::-1]
    follower = next(node for node in cluster.running() if node is not leader)
    assert [finish(cluster, node.propose(b"set", key="one")) for node in (follower, leader)] == [{*COLLIDING}] * 2
    cluster.run(0.5)
    digests = {node.sessions.idempotency.plugin_digest(int) for node in cluster.running()}
    levels = {node.upgrades.active_level for node in cluster.running()}
    assert (len(digests), levels) == ((2, {Level.V0_15}) if is_one_old else (1, {Level.V0_16}))


@pytest.mark.parametrize(("is_portable", "count"), [(True, 1), (False, 2)])
def test_the_reason_why_a_result_was_not_stored_is_not_compared(is_portable, count):
    class Refusing:
        def pack_result(self, result, is_portable):
            raise NotKeepable(result)

    tables = {why: KeyTable(UserTable()) for why in ("one", "other")}
    entry = KeyedCommand.decode(KeyedCommand(PLUGIN, bytes(16), bytes(16), 1000, 10, b"", b"", is_portable).encode())
    for why, table in tables.items():
        table.apply(entry, 0, lambda command, why=why: why, Refusing())
    assert len({table.plugin_digest(int) for table in tables.values()}) == count


@pytest.mark.parametrize("kind", ["command", "query"])
def test_a_simulated_cluster_warns_once_about_a_result_that_cannot_be_sent(kind):
    cluster, leader = started(3, Unordered)
    call = leader.propose if kind == "command" else leader.read
    with warnings.catch_warnings(record=True, action="always") as found:
        for request in (b"set", b"lazy", b"lazy"):
            finish(cluster, call(request))
    [warning] = found
    assert re.match(f"the result of a {kind} can't be sent .*list_iterator", str(warning.message))


@pytest.mark.parametrize("kind", ["command", "query"])
def test_a_server_of_raftctl_dev_logs_that_warning(kind, monkeypatch):
    monkeypatch.setattr(development, "is_on", True)
    cluster, leader = started(1, Unordered)
    leader.deployments.is_wanted = True
    with capturedLogs() as events:
        for request in (b"set", b"lazy", b"lazy"):
            finish(cluster, (leader.propose if kind == "command" else leader.read)(request))
    [warning] = (text for text in map(formatEvent, events) if "can't be sent" in text)
    assert re.match(f"the result of a {kind} .*list_iterator", warning)
