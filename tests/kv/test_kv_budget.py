"""One budget for each script or transaction, and the requests that run outside the log."""

from __future__ import annotations

import gc
import time
import weakref
from collections.abc import Sequence
from hashlib import sha1

import pytest

from tests.support.kv import Client, Server, resp
from tests.support.redis_replies import Reply, parse
from txraft.frontend import ConnectionLimits
from txraft.kv.store import interpreter
from txraft.kv.store.budget import MAX_MEMORY, Budget
from txraft.kv.store.capacity import hard_limit
from txraft.kv.store.commands import Limits
from txraft.kv.store.entries import Op, Query, pack_fields, pack_limit, pack_max_steps, pack_set, pack_transaction
from txraft.kv.store.machine import CORRUPT
from txraft.sessions.users import User

STEPS = 20_000_000
"""As in version 3. The default takes far longer to reach; test_kv_steps.py has that."""
WORK, MEMORY = b"the limit of 20000000 steps of work", b"the limit of 64 MiB of memory"
ENDLESS = ("EVAL", "while true do end", 0)
READER = User("reader", may_write=False)


@pytest.fixture
def server() -> Server:
    server = Server(limits=Limits(16384, 1 << 19), bounds=ConnectionLimits(1 << 21, 100_000, 1 << 22))
    server.machine.apply(0, [pack_max_steps(STEPS)], 0)
    return server


def ask(server: Server, client: Client, data: bytes) -> bytes:
    """Return all replies to `data`, also those that need further turns."""
    replies = client.send(data)
    while server.clock.getDelayedCalls():
        server.clock.advance(0.01)
        replies += client.received()
    return replies


def transact(server: Server, requests: Sequence[Sequence[object]], client: Client | None = None) -> Reply:
    """Return the reply to EXEC."""
    client = client or server.connect()
    queued = ask(server, client, resp("MULTI") + b"".join(resp(*request) for request in requests))
    assert queued == b"+OK\r\n" + b"+QUEUED\r\n" * len(requests)
    return parse(ask(server, client, resp("EXEC")))[0]


def fill(server: Server, *request: object) -> None:
    arguments = [part if isinstance(part, bytes) else str(part).encode() for part in request]
    server.machine.apply(server.machine.applied_index + 1, [pack_fields(Op.CALL, arguments)], 0)


def kinds(server: Server) -> list[str]:
    """Return what the node was asked since the last call."""
    asked, server.node.asked = server.node.asked, []
    return [kind for kind, _ in asked]


@pytest.mark.gate
@pytest.mark.parametrize(
    ("source", "limit"),
    [
        ("for i = 1, 1e4 do redis.call('setrange', i, 5e5, 'x') end", MEMORY),
        ("redis.call('setrange', 'a', 5e5, 'x') for i = 1, 1e4 do redis.call('copy', 'a', i) end", MEMORY),
        ("redis.call('setrange', 'a', 5e5, 'x') for i = 1, 1e4 do redis.call('setrange', 'a', 0, 'y') end", WORK),
        ("local s, t = ('x'):rep(1e6), {} for i = 1, 99 do s = s .. i t[i] = s end", MEMORY),
        ("local s, t = ('x'):rep(1e6), {} for i = 1, 99 do t[i] = s end return t", MEMORY),
        ("local s = ('x'):rep(1e6) for i = 1, 1e3 do local t = s .. 'y' end", WORK),
        ("local s = ('x'):rep(1e6) for i = 1, 1e3 do local t = s < s end", WORK),
        (
            "local s = ('x'):rep(504) for i = 1e4, 15e3 do local t = s .. i .. s end",
            WORK + b", mostly for long strings",
        ),
        ("return ('a'):rep(9000):match('(%w+)%s')", WORK),
        ("return ('a'):rep(22):find(('a?'):rep(22) .. '%d')", WORK),
        ("return loadstring('return ' .. ('1 or '):rep(1e4) .. '1')", WORK),
    ],
)
def test_a_script_is_stopped_with_the_name_of_the_limit(server: Server, source: str, limit: bytes) -> None:
    reply = server.connect().ask("EVAL", source, 0)
    assert reply.startswith(b"-ERR script stopped: it has reached " + limit), reply[:200]
    assert server.machine.used_bytes <= MAX_MEMORY


def test_similar_strings_in_a_reply_are_counted_and_others_are_not(server: Server) -> None:
    fill(server, "hset", "similar", *(part for n in range(4000) for part in (n, f"{'x' * 504}{n:05}{'y' * 515}")))
    fill(server, "hset", "other", *(part for n in range(4000) for part in (n, f"{n:08}" * 114 + f"{n}" * 28)))
    client, source = server.connect(), "return #redis.call('hvals', KEYS[1])"
    assert b"mostly for long strings" in client.ask("EVAL", source, 1, "similar")
    assert client.ask("EVAL", source, 1, "other") == b":4000\r\n"


@pytest.mark.gate
@pytest.mark.parametrize("request_", ["sintercard', 2, 's', 's'", "sdiff', 's', 's'", "sscan', 's', 0, 'match', 'x'"])
def test_a_command_with_a_short_reply_pays_for_the_members_that_it_looks_at(server: Server, request_: str) -> None:
    fill(server, "sadd", "s", *range(50_000))
    assert WORK in server.connect().ask("EVAL", f"for i = 1, 50 do redis.call('{request_}) end", 0)


def test_a_pattern_whose_literal_is_missing_fails_in_linear_work(server: Server) -> None:
    assert server.connect().ask("EVAL", "return ARGV[1]:match('(.-);')", 0, "a" * 500_000) == b"$-1\r\n"


def test_the_scripts_of_a_transaction_share_the_budget_and_all_plain_writes_happen(server: Server) -> None:
    _, replies = transact(server, [("INCR", "a"), *[ENDLESS] * 50, ("GET", "a"), ("INCR", "a")])
    assert replies[1][1].startswith(b"ERR script stopped: it has reached " + WORK)
    assert set(replies[2:-1]) == {("-", b"ERR not executed: the transaction has reached %b; split it" % WORK)}
    assert (replies[0], replies[-1]) == ((":", b"1"), (":", b"2"))
    assert server.connect().ask("EVAL", "return 1", 0) == b":1\r\n"


@pytest.mark.gate
def test_an_ordinary_pipeline_fits(server: Server) -> None:
    scripts = [("EVAL", "return redis.call('incr', KEYS[1])", 1, "n")] * 2000
    _, replies = transact(server, [*scripts, *[("APPEND", "a", "x" * 20)] * 2000, *[("GET", "n")] * 2000])
    assert (replies[1999], replies[3999], replies[-1]) == ((":", b"2000"), (":", b"40000"), ("$", b"2000"))


def test_the_replies_of_a_transaction_have_a_limit(server: Server) -> None:
    fill(server, "hset", "h", *range(40_000))
    fill(server, "setrange", 1 << 19, "long", 500_000, "x")
    for request, limit in (([b"hgetall", b"h"], WORK), ([b"getrange", b"long", b"0", b"-1"], b"256 MiB of replies")):
        requests = [(False, pack_fields(Query.CALL, request))] * 1000
        results = server.machine.query(bytes([Query.TRANSACTION]) + pack_transaction({}, requests)[1:])
        assert len(results[9]) > 1000
        assert limit in results[-1].text


MEMBERS = (
    "for i = 1, 9 do local t = {} for j = 1, 5000 do t[j] = i * 1e4 + j end redis.call('sadd', 's', unpack(t)) end"
)


@pytest.mark.parametrize(
    "writes",
    [
        [("SETRANGE", number, 500_000, "x") for number in range(200)],
        [("SET", "a", "x" * 500_000), ("RENAME", "a", "b"), *[("COPY", "b", number) for number in range(200)]],
        [("MSET", "a", "x" * 500_000), *[("APPEND", "a", "x")] * 3000],
        [("SADD", "a", *range(9000)), *[("SUNIONSTORE", number, "a") for number in range(200)]],
    ],
)
def test_plain_writes_beyond_the_budget_are_all_refused(server: Server, writes: list[tuple[object, ...]]) -> None:
    kind, text = transact(server, [("SET", "first", 1), *writes])
    assert kind == "-"
    assert text.startswith(b"EXECABORT Transaction discarded because of: its writes would exceed the limit of ")
    assert len(server.machine) == 0


def test_a_write_that_fails_anyway_does_not_discard_the_transaction(server: Server) -> None:
    _, replies = transact(server, [("SETRANGE", "a", 2**40, "x")] * 200 + [("INCR", "a")])
    assert replies[-1] == (":", b"1")


def test_a_script_pays_for_the_later_copies_of_what_it_writes(server: Server) -> None:
    _, replies = transact(server, [("EVAL", MEMBERS, 0), *[("COPY", "s", number) for number in range(1000)]])
    assert replies[0][1].startswith(b"ERR script stopped")
    assert server.machine.used_bytes < MAX_MEMORY


@pytest.mark.full
@pytest.mark.parametrize("version", [3, 4])
def test_the_prices_of_version_3_never_change(server: Server, version: int) -> None:
    """Servers replay these entries. If this fails, the change needs a new version of the machine."""
    server.machine._use_version(version)
    bodies = (
        "local s = ARGV[1] .. ('x'):rep(99):upper() local t = {[s] = s < 'y'} for k in pairs(t) do next(t) end",
        "ARGV[1]:match('^(%a-)b+$') ARGV[1]:gsub('.', '%0') pcall(error) table.sort({2, 1}) redis.sha1hex(1)",
        "redis.call('hset', 'h', 1, cjson.encode(cjson.decode('[1, {}]'))) redis.call('hgetall', 'h')",
    )
    client = server.connect()
    for key, body in enumerate(bodies):
        client.ask("EVAL", f"while true do redis.call('incr', {key}) for i = 1, 9 do {body} end end", 0, "ab")
    assert client.ask("MGET", 0, 1, 2).split()[2::2] == [b"1567", b"633", b"664"]


@pytest.mark.gate
def test_a_new_state_of_lua_is_freed_with_its_entry(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    made, begin = [], interpreter.Interpreter.__init__

    def note(self: interpreter.Interpreter, budget: Budget) -> None:
        begin(self, budget)
        assert budget.work > STEPS // 2
        made.append(weakref.ref(self._host))

    monkeypatch.setattr(interpreter.Interpreter, "__init__", note)
    server.connect().ask("EVAL", "return _G.KEYS", 0)
    transact(server, [("EVAL", "return 1", 0), ("EVAL", "return ('x'):rep(1e9)", 0)])
    gc.collect()
    assert [host() for host in made] == [None, None]


def test_flags_decide_what_a_script_may_do_while_the_state_is_full(server: Server) -> None:
    client, write = server.connect(), "\nreturn redis.call('set', 'b', 1)"
    client.ask("SET", "a", "x" * 999)
    server.node.propose(pack_limit(100))
    assert client.ask("EVAL", "#!lua\nreturn 1", 0).startswith(b"-OOM ")
    assert client.ask("EVAL", "#!lua flags=no-writes\nreturn 1", 0) == b":1\r\n"
    _, replies = transact(server, [("EVAL", "#!lua flags=allow-oom" + write, 0), ("EVAL", write, 0)])
    assert (replies[0], replies[1][1][:4]) == (("+", b"OK"), b"OOM ")


def test_scripts_that_allow_oom_cannot_let_the_state_grow_for_ever(server: Server) -> None:
    client, flag = server.connect(), "#!lua flags=allow-oom\n"
    server.node.propose(pack_limit(100))
    replies = [client.ask("EVAL", flag + f"return redis.call('setrange', {key}, 4e5, 'x')", 0) for key in range(5)]
    assert [reply[:4] for reply in replies] == [b":400"] * 3 + [b"-OOM"] * 2
    assert server.machine.used_bytes > hard_limit(100)
    assert client.ask("EVAL", flag + "return redis.call('del', 0)", 0) == b":1\r\n"


# -- outside the log


def test_a_query_sees_the_present_time_and_not_that_of_the_last_entry(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, source = server.connect(), "return table.concat(redis.call('time'), ' ')"
    server.node.time_ms = 5000
    monkeypatch.setattr(time, "time_ns", lambda: 9_000_007_000)
    assert client.ask("EVAL", source, 0) == b"$3\r\n5 0\r\n"
    assert client.ask("EVAL_RO", source, 0) == b"$3\r\n9 7\r\n"
    _, replies = transact(server, [("INCR", "a"), ("EVAL_RO", source, 0)])
    assert replies[1] == ("$", b"5 0")


def test_a_new_read_only_script_is_stored_by_an_entry_that_does_not_run_it(server: Server) -> None:
    client, source = server.connect(), b"return redis.call('get', 'a')"
    assert client.ask("EVAL_RO", source, 0) == b"$-1\r\n"
    assert server.node.asked[0] == ("write", [pack_fields(Op.CALL, [b"script", b"load", source])])
    assert kinds(server) == ["write", "read"]
    assert client.ask("EVALSHA_RO", sha1(source).hexdigest(), 0) + client.ask("EVAL_RO", source, 0) == b"$-1\r\n" * 2
    assert kinds(server) == ["read", "read"]


def test_a_read_only_script_sees_the_writes_before_it_in_a_pipeline() -> None:
    server = Server(is_immediate=False)
    client, read = server.connect(), resp("EVAL_RO", "return redis.call('get', 'a')", 0)
    client.send(resp("SET", "a", 1) + read + resp("SET", "a", 2) + read)
    server.node.answer()
    assert client.received() == b"+OK\r\n$1\r\n1\r\n+OK\r\n$1\r\n2\r\n"
    assert kinds(server).count("write") == 3


def test_no_script_of_a_user_that_may_only_read_is_in_the_log(server: Server) -> None:
    client = server.connect()
    client.protocol.become(READER)
    assert b"can't run this command" in client.ask("EVAL", "return redis.call('set', 'a', 1)", 0)
    name = sha1(b"return 7").hexdigest()
    reply = transact(server, [("SCRIPT", "LOAD", "return 7"), ("EVALSHA", name, 0), ("EVAL", "return 8", 0)], client)
    assert reply == ("*", [("$", name.encode()), (":", b"7"), (":", b"8")])
    assert not any(b"eval" in entry for kind, entries in server.node.asked if kind == "write" for entry in entries)
    assert len(server.machine.scripts) == 3


def test_a_transaction_that_only_reads_is_a_query_and_changes_nothing(server: Server) -> None:
    client = server.connect()
    client.send(resp("SCRIPT", "LOAD", "return 1") + resp("SCRIPT", "LOAD", "return 2") + resp("SET", "a", 1))
    before, _ = server.machine.snapshot(), kinds(server)
    assert transact(server, [("GET", "a"), ("EVAL_RO", "return 1", 0), ("PING",)])[1][:2] == [("$", b"1"), (":", b"1")]
    assert kinds(server) == ["read"]
    assert server.machine.snapshot() == before


def test_a_transaction_that_only_reads_notices_that_a_watched_key_has_changed_or_expired(server: Server) -> None:
    client = server.connect()
    client.send(resp("SET", "a", 1, "PX", 50) + resp("WATCH", "a"))
    assert transact(server, [("GET", "a")], client) == ("*", [("$", b"1")])
    client.send(resp("WATCH", "b") + resp("SET", "b", 1))
    assert transact(server, [("GET", "a")], client) == ("*", b"-1")
    server.node.pass_time(1)
    client.ask("WATCH", "a")
    server.node.pass_time(100)
    before = server.machine.snapshot()
    assert transact(server, [("GET", "a")], client) == ("*", b"-1")
    assert server.machine.snapshot() == before


def test_no_query_writes_whatever_its_bytes_are(server: Server) -> None:
    machine, prefix = server.machine, bytes([Query.SCRIPT])
    server.connect().ask("SCRIPT", "LOAD", "return 1")
    before = machine.snapshot()
    assert machine.query(prefix + pack_set(b"a", b"1")) == CORRUPT
    for fields in ([b"eval", b"9 9 0", b"return redis.call('set', 'a', 1)", b"0"], [b"script", b"flush"]):
        assert b"Write commands are not allowed" in machine.query(prefix + pack_fields(Op.CALL, fields)).text
    assert machine.snapshot() == before


def test_a_query_also_has_a_limit_of_time(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(interpreter, "MAX_QUERY_S", -1)
    client, source = server.connect(), "for i = 1, 1e4 do end return 1"
    assert b"for a script that only reads" in client.ask("EVAL_RO", source, 0)
    assert client.ask("EVAL", source, 0) == b":1\r\n"


def test_scripts_can_be_switched_off_at_the_port_and_still_run_from_the_log(server: Server) -> None:
    server.context.allows_scripts = False
    client, off = server.connect(), b"-ERR scripts are switched off on this server (kv_scripts=no)\r\n"
    for request in (("EVAL", "return 1", 0), ("EVALSHA_RO", "x", 0), ("SCRIPT", "LOAD", "return 1")):
        assert client.ask(*request) == off
        assert client.send(resp("MULTI") + resp(*request) + resp("EXEC")).startswith(b"+OK\r\n%b-EXECABORT" % off)
    assert kinds(server) == []
    fill(server, "eval", "9 9 0", "return redis.call('set', 'a', 1)", 0)
    assert client.ask("GET", "a") == b"$1\r\n1\r\n"
