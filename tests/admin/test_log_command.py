"""`raftctl log` on a simulated cluster. tests/process/admin/test_log_processes.py has the disk and the child."""

import io
import json
from typing import NamedTuple

import msgspec
import pytest

from tests.support.admin_stub import SimulatedServers
from txraft import Machine, command
from txraft.admin.cli import connection, log, offline, raftctl
from txraft.admin.cli.screen import Screen
from txraft.admin.operations import log_search
from txraft.admin.operations.entries import describe, spelling_of
from txraft.core.log import EntryKind
from txraft.kv.store import entries as kv
from txraft.kv.store.spelling import spell
from txraft.sessions.table import SessionPack
from txraft.sessions.users import User, UserChange
from txraft.storage.files import FileSystem, closing_handle
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import encode_call
from txraft.typed.calls.packs import encode_pack
from txraft.typed.calls.prefixes import SWITCH
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.versions import migration_entries


class World:
    """Three servers. raftctl knows only one follower."""

    def __init__(self):
        self.cluster = Cluster(seed=4, size=3)
        self.cluster.start()
        self.servers, self.leader = SimulatedServers(self.cluster), self.cluster.elect()
        self.asked = next(each for each in self.cluster.servers if each != self.leader.settings.server_id)
        self.write("one", "two")

    def write(self, *texts):
        for text in texts:
            self.leader.propose(text.encode())
            self.cluster.run(0.3)

    def purge(self, node):
        assert not isinstance(self.servers.result(node.purger.purge()), Exception)

    def begin(self, *words):
        options, self.out, self.err = raftctl.parse(["log", *words]), io.StringIO(), io.StringIO()
        screen, target = Screen(self.out, self.err), connection.Target((f"{self.asked}:29998",))

        def work(client, screen):
            return log.Search(client, screen, options).run(log.request_of(options))

        return connection.carry_out(work, target, screen, self.servers, self.cluster.clock, 10)

    def lines(self, *words):
        assert self.servers.result(self.begin(*words)) == (0 if self.out.getvalue() else 1), self.err.getvalue()
        return self.out.getvalue().splitlines()

    def calls(self, *words):
        return [line.split(" ", 2)[2] for line in self.lines(*words) if "members: " not in line]


@pytest.fixture(params=[1, log_search.PAGE_BYTES])
def world(request, monkeypatch):
    monkeypatch.setattr(log_search, "PAGE_BYTES", request.param)
    return World()


@pytest.mark.gate
def test_the_printed_index_and_time_select_their_entry(world):
    world.write("three")
    assert world.calls() == ["one", "two", "three"]
    for moment in world.lines("--grep=two")[0].split()[:2]:
        assert (world.calls("--since", moment), world.calls("--until", moment)) == (["two", "three"], ["one", "two"])
        assert world.err.getvalue().startswith(f"--until {moment} means ")
    assert any("new leader" in each for each in world.calls("--all"))


@pytest.mark.gate
def test_a_pattern_is_a_text_or_an_expression_and_sees_the_whole_call(world):
    world.write("f(a * 2)", long := f"{'x' * 500}delete\n  from\x1b[2J\x9b\u202e{'y' * 500}")
    assert world.calls("--grep=F(a *") == world.calls("--grep=a * 2") == ["f(a * 2)"]
    assert world.calls("--grep=^ONE|two") == world.calls("--grep=one", "--grep=two") == ["one", "two"]
    [shown] = world.calls("--grep=DELETE FROM")
    assert r"delete\n  from\x1b[2J\x9b\u202e" in shown and len(shown) < 300
    assert json.loads(world.lines("--grep=delete", "--json")[0])["call"] == long
    assert (world.calls("--grep=absent"), "Nothing found" in world.err.getvalue()) == ([], True)


def test_the_tail_counts_matching_lines(world):
    world.leader.propose_many([b"x"] * 40)
    world.write("last")
    assert (world.calls("-n2"), world.calls("-n1", "--grep=one|two")) == (["x", "last"], ["two"])


def test_an_uncommitted_entry_is_not_shown_and_no_leader_is_needed(world):
    world.asked = world.leader.settings.server_id
    for other in sorted({*world.cluster.servers} - {world.asked}):
        world.cluster.crash(other)
    world.leader.propose(b"lost").addErrback(lambda _: None)
    world.cluster.run(5)
    assert (world.calls(), "knows no leader" in world.err.getvalue()) == (["one", "two"], True)


@pytest.mark.gate
def test_another_member_fills_a_gap_and_the_rest_is_named(world):
    world.purge(world.cluster.node(world.asked))
    assert (world.calls(), world.err.getvalue()) == (["one", "two"], "")
    for node in world.cluster.running():
        world.purge(node)
    world.write("three")
    assert (world.calls(), "still has the entries up to" in world.err.getvalue()) == (["three"], True)
    assert (world.calls("--since", world.lines()[-1].split()[1]), "still" in world.err.getvalue()) == (["three"], False)


@pytest.mark.gate
def test_following_outlives_its_server_and_repeats_nothing(world):
    following, clock = world.begin("-f", "-n1"), world.cluster.clock
    clock.callLater(1.5, world.leader.propose, b"three")
    clock.callLater(3.5, world.cluster.crash, world.asked)
    clock.callLater(4, world.leader.propose, b"four")
    clock.callLater(8.5, following.cancel)
    world.servers.result(following)
    assert world.out.getvalue().split()[2::3] == ["two", "three", "four"]


def test_a_configuration_means_the_files_only_while_its_server_is_stopped(tmp_path, monkeypatch):
    monkeypatch.setattr(offline, "log", lambda options: "files")
    monkeypatch.setattr(connection, "run", lambda *_: "port")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "raft.conf").write_text("data_dir=data\n")
    (tmp_path / connection.DEV_DIR).mkdir()
    assert raftctl.main(["log"]) == "port"
    (tmp_path / "data").mkdir()
    with closing_handle(FileSystem(), FileSystem().lock("data/lock")):
        assert (raftctl.main(["log"]), raftctl.main(["log", "data"])) == ("port", "files")
    assert (raftctl.main(["log"]), raftctl.main(["log", "--since=1h"])) == ("files", "port")
    for wrong in (["data", "--grep=x"], ["--since=1h", "--until=2h"], ["-f", "--to=5"]):
        assert raftctl.main(["log", *wrong]) == 2


class Login(NamedTuple):
    name: str
    password: str


class Row(msgspec.Struct, array_like=True, tag=True):
    secret: str
    logins: dict[str, tuple[str, Login | None]]


class Table(msgspec.Struct, rename={"password": "p"}):
    rows: list[Row]
    password: str


class Site(Machine):
    @command
    def fill(self, login: Login, table: Table) -> None: ...

    @command
    def join(self, name: str, new_password: str, token: int, more: dict[str, str]) -> None: ...


def test_each_call_of_a_pack_is_shown_without_secrets():
    call, typed = encode_call(Site.join, ("ann", "pw", 7, {"api_key": "k"}), {}), spelling_of(TypedStateMachine(Site))
    assert describe(EntryKind.SESSION, SessionPack((1, 1), 1, 1, encode_pack([b"?", call])).encode(), typed) == [
        "a call of 1 bytes that can't be read",
        'join("ann", "(hidden)", 7, {"api_key": "(hidden)"})',
    ]
    assert describe(EntryKind.SESSION, UserChange.adding(User("ann", "hash")).encode(), typed) == ["user add ann"]


def test_a_secret_field_is_hidden_although_the_call_lacks_its_name():
    login = Login("ann", "pw")
    call = encode_call(Site.fill, (login, Table([Row("pw", {"a": ("b", login)})], "pw")), {})
    [shown] = spelling_of(TypedStateMachine(Site))(call)
    assert shown.replace('"(hidden)"', "_") == (
        'fill(["ann", _], {"rows": [["Row", _, {"a": ["b", ["ann", _]]}]], "p": _})'
    )


def test_versions_and_migrations_are_shown():
    replica, begin, end = TypedStateMachine(Site), migration_entries.Begin, migration_entries.End
    switches = [SWITCH + migration_entries._entries.encode(each) for each in (begin({"": 1}, {}, ""), end(5, "d"))]
    assert [*map(spelling_of(replica), [replica.upgrade, *switches])] == [
        ["activate version 1"],
        ["begin a migration from version 1"],
        ["activate the migration of entry 5"],
    ]


def test_each_command_of_the_key_value_store_is_spelled():
    commands = {
        r'SET k "a \"\xff"': kv.pack_set(b"k", b'a "\xff'),
        'SET k "" NX GET': kv.pack_set_with(b"k", b"", kv.SetFlag(5)),
        "SET k v PX 9": kv.pack_set_expiring(b"k", b"v", 9),
        "SETNX k v": kv.pack_keyed(kv.Op.SET_NEW, b"k", b"v"),
        "MSET k v": kv.pack_fields(kv.Op.SET_MANY, [b"k", b"v"]),
        "DEL k": kv.pack_fields(kv.Op.DELETE, [b"k"]),
        "WATCH k": kv.pack_fields(kv.Op.WATCH, [b"k"]),
        "INCRBY k -1": kv.pack_increment(b"k", -1),
        "APPEND k v": kv.pack_append(b"k", b"v", 9),
        "SPOP k": kv.pack_fields(kv.Op.CALL, [b"spop", b"the seed", b"k"]),
        "MULTI|DEL k|EXEC": kv.pack_transaction({}, [(False, b"\1k"), (True, kv.pack_fields(kv.Op.DELETE, [b"k"]))]),
        "FLUSHALL (or FLUSHDB)": bytes([kv.Op.FLUSH]),
        "activate version 3": bytes([kv.Op.UPGRADE, 3]),
        "limit kv_max_state_bytes to 9": kv.pack_limit(9),
        "limit kv_max_script_steps to 9": kv.pack_max_steps(9),
    }
    assert ["|".join(spell(each)) for each in commands.values()] == [*commands]
    assert {each[0] for each in commands.values()} == {*kv.Op}
    assert describe(EntryKind.COMMAND, b"\xee\0", spell) == ["an entry of 2 bytes that can't be read"]


def test_the_first_entry_is_shown_without_a_time(world):
    assert world.lines()[0].startswith("1 - members: ")
