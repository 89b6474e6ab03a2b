"""Large collections and long arguments: the results are right, and the work is sliced or stays small."""

from __future__ import annotations

import random
from types import GeneratorType

import pytest

from tests.support.kv import Server, resp
from txraft.core.log import EntryKind, EntryRun
from txraft.frontend import ConnectionLimits
from txraft.kv.store import containers
from txraft.kv.store.calls import finish
from txraft.kv.store.entries import Op, Query, pack_fields, pack_set, pack_set_expiring
from txraft.kv.store.garbage import SLICE_ITEMS
from txraft.kv.store.machine import KeyValueMachine
from txraft.kv.store.values import NOT_A_FLOAT
from txraft.node.machine.state import State

MEMBERS = [b"%d" % number for number in range(5000)]
FILLING = {
    "hash": [b"hset", b"big", *(text for member in MEMBERS for text in (member, b"v"))],
    "set": [b"sadd", b"big", *MEMBERS],
    "sorted set": [b"zadd", b"big", *(text for member in MEMBERS for text in (member, member))],
}


def machine_of(version=3):
    machine = KeyValueMachine()
    machine.apply(1, [bytes([Op.UPGRADE, version])], 0)
    return machine


def apply(machine, command):
    return machine.apply(machine.applied_index + 1, [command], 0)[0]


def call(machine, *arguments):
    return apply(machine, pack_fields(Op.CALL, arguments))


def ask(machine, *arguments):
    return machine.query(pack_fields(Query.CALL, arguments))


@pytest.mark.parametrize("version", [2, 3])
def test_a_long_text_that_is_no_number_is_refused(version):
    """With backtracking, this takes minutes."""
    assert call(machine_of(version), b"zadd", b"z", b"1" * 500_000 + b"x", b"m") == NOT_A_FLOAT


def test_version_2_keeps_its_results():
    """The values are those of txraft 0.2."""
    machine = machine_of(2)
    call(machine, *FILLING["set"])
    assert call(machine, b"spop", b"12345678", b"big") == b"3234"
    assert call(machine, b"spop", b"abcdefgh", b"big", b"3") == [b"191", b"2712", b"2894"]
    assert call(machine, b"incrbyfloat", b"n", b"1e5000") == b"1" + b"0" * 5000
    assert call(machine, b"hincrbyfloat", b"h", b"n", b"1e400") == NOT_A_FLOAT
    assert call(machine, b"zadd", b"z", b"1e-400", b"m") == 1
    call(machine, b"sadd", b"small", b"7", b"3")
    call(machine, b"sinterstore", b"both", b"big", b"small")
    assert ask(machine, b"smembers", b"both") == [b"3", b"7"]


@pytest.mark.parametrize("seed", range(5))
def test_a_set_finds_its_members_by_place(monkeypatch, seed):
    monkeypatch.setattr(containers, "_BLOCK", 4)
    rng, members, model = random.Random(seed), containers.PlainSet(), {}
    for _ in range(300):
        some = rng.choices(MEMBERS[:60], k=rng.choice((1, 3, 50)))
        if rng.random() < 0.5:
            members.add_all(some)
            model |= dict.fromkeys(some)
        else:
            members.remove_all(some)
            model = {member: None for member in model if member not in some}
        members = members.copy() if rng.random() < 0.1 else members
        assert [members.at([place])[0] for place in range(len(model))] == list(model) == list(members)


def test_a_hash_finds_its_fields_by_place_after_each_change():
    fields = containers.Hash()
    for change in (b"+a", b"+b", b"+a", b"-a", b"+c", b"+a"):
        fields.put_all([(change[1:], b"")]) if change[:1] == b"+" else fields.remove_all([change[1:]])
        assert fields.at(range(len(fields))) == list(fields)


REMOVALS = {
    "del": pack_fields(Op.DELETE, [b"big"]),
    "set": pack_set(b"big", b""),
    "flush": bytes([Op.FLUSH]),
    "expire": pack_fields(Op.CALL, [b"expire", b"big", b"0"]),
    "store": pack_fields(Op.CALL, [b"sunionstore", b"big", b"none"]),
}


@pytest.mark.parametrize("removal", REMOVALS)
@pytest.mark.parametrize("kind", FILLING)
def test_a_large_value_is_freed_in_slices(kind, removal):
    machine = machine_of()
    call(machine, *FILLING[kind])
    machine.free_slice()
    apply(machine, REMOVALS[removal])
    steps = 1
    while machine.free_slice():
        steps += 1
    assert steps >= len(MEMBERS) // SLICE_ITEMS - 1
    assert machine.used_bytes < 200


@pytest.mark.parametrize("removal", REMOVALS)
def test_a_snapshot_that_is_being_written_keeps_a_removed_value(removal):
    machine = machine_of()
    call(machine, *FILLING["sorted set"])
    expected, image = machine.snapshot(), machine.image()
    apply(machine, REMOVALS[removal])
    while machine.free_slice():
        pass
    assert list(image) == expected


def test_a_renamed_value_is_not_freed():
    machine = machine_of()
    call(machine, *FILLING["set"])
    call(machine, b"rename", b"big", b"other")
    assert not machine.free_slice()
    assert ask(machine, b"smembers", b"other") == MEMBERS


def test_copies_that_are_deleted_at_once_do_not_pile_up():
    machine = machine_of()
    call(machine, *FILLING["hash"])
    machine.apply(3, [pack_fields(Op.CALL, [b"copy", b"big", b"c"]), pack_fields(Op.DELETE, [b"c"])] * 20, 0)
    assert len(machine._garbage) <= len(MEMBERS)


@pytest.mark.parametrize(("name", "count"), [(b"sunion", 5000), (b"sinter", 5000), (b"sdiff", 0)])
def test_a_set_may_be_named_thousands_of_times(name, count):
    machine = machine_of()
    call(machine, *FILLING["set"])
    assert len(finish(ask(machine, name, *[b"big"] * 19_000))) == count
    assert call(machine, name + b"store", b"new", *[b"big"] * 19_000) == count


@pytest.mark.parametrize("count", [b"4001", b"-4001"])
@pytest.mark.parametrize(
    ("kind", "name", "more"), [("set", b"srandmember", []), ("hash", b"hrandfield", [b"withvalues"])]
)
def test_many_random_members_are_chosen_in_slices_as_in_one_piece(kind, name, more, count, monkeypatch):
    machine = machine_of()
    call(machine, *FILLING[kind])
    with monkeypatch.context() as patch:
        patch.setattr("txraft.kv.store.calls.SLICE_MEMBERS", len(MEMBERS))
        expected = ask(machine, name, b"seed", b"big", count, *more)
    steps = ask(machine, name, b"seed", b"big", count, *more)
    assert isinstance(steps, GeneratorType)
    assert call(machine, b"hdel" if more else b"srem", b"big", *MEMBERS) == len(MEMBERS)
    assert finish(steps) == expected and len(expected) == 4001 * (1 + len(more))


@pytest.mark.parametrize(("start", "stop"), [(0, 900), (4100, 5000), (2000, 2900), (0, 4000), (10, 4990)])
def test_removing_a_range_equals_removing_its_members_and_frees_most_of_a_set_in_slices(start, stop):
    by_range, by_member = machine_of(), machine_of()
    for machine in (by_range, by_member):
        call(machine, *FILLING["sorted set"])
    removed = finish(ask(by_member, b"zrange", b"big", b"0", b"-1"))[start:stop]
    assert call(by_member, b"zrem", b"big", *removed) == stop - start
    assert call(by_range, b"zremrangebyrank", b"big", b"%d" % start, b"%d" % (stop - 1)) == stop - start
    assert (by_range.snapshot(), by_range.used_bytes) == (by_member.snapshot(), by_member.used_bytes)
    assert by_range.get(b"big").scores == by_member.get(b"big").scores
    assert by_range.free_slice() == (stop - start > len(MEMBERS) // 2)


@pytest.mark.parametrize("live", [None, b"live"])
def test_randomkey_skips_expired_keys_in_slices_of_one_state(live, monkeypatch):
    monkeypatch.setattr("txraft.kv.store.strings.draw_from", lambda seed: lambda: 0.0)
    machine = machine_of()
    machine.advance(1, 1, 1)
    machine.apply(2, [pack_set_expiring(member, b"", 5) for member in MEMBERS], 0)
    machine.apply(8000, [pack_set(live, b"")] if live else [], 0)
    machine.advance(9000, 10, 10)
    steps = ask(machine, b"randomkey", b"seed")
    assert isinstance(steps, GeneratorType)
    machine.advance(9001, 11, 11)
    machine.apply(9002, [pack_set(b"new", b""), pack_fields(Op.DELETE, [b"live"])], 0)
    assert finish(steps) == live


def test_a_few_long_keys_are_searched_in_slices():
    machine = machine_of()
    keys = [b"a" * 16_000 + member for member in MEMBERS[:30]]
    machine.apply(2, [pack_set(key, b"") for key in keys], 0)
    steps = machine.query(bytes([Query.KEYS]) + b"*" + b"a" * 1000 + b"?7*")
    assert isinstance(steps, GeneratorType)
    assert finish(steps) == keys[7::10]


def test_the_machine_stops_after_the_command_at_which_it_is_late():
    machine = machine_of()
    commands = [pack_set(member, bytes(5000)) for member in MEMBERS[:5]]
    assert machine.apply_until(2, commands, 0, lambda: len(machine) == 2) == [True, True]
    assert (machine.applied_index, len(machine)) == (3, 2)


def counted_reads(unread_bytes):
    """Return a server with a large hash, its client, and the list of the queries that were evaluated."""
    server = Server(bounds=ConnectionLimits(1 << 20, 10_000, 1 << 20, unread_bytes))
    call(server.machine, *FILLING["hash"])
    evaluated = []
    server.host.query = lambda request: evaluated.append(request) or server.machine.query(request)
    return server, server.connect(), evaluated


def test_pipelined_reads_stop_while_the_client_leaves_too_much_unread():
    server, client, evaluated = counted_reads(1 << 20)
    reply = client.ask("HGETALL", "big")
    client.protocol.pauseProducing()
    assert client.send(resp("HGETALL", "big") * 20 + resp("DEL", "big")) == b""
    server.clock.advance(0)
    assert len(evaluated) == 4
    assert len(server.machine) == 1, "the write waits for the reads before it"
    client.protocol.resumeProducing()
    server.clock.advance(0)
    assert client.received() == reply * 20 + b":1\r\n"


def test_pipelined_reads_share_the_turn():
    server, client, evaluated = counted_reads(1 << 30)
    query = server.host.query

    def slow(request):
        server.clock.rightNow += 0.004
        return query(request)

    server.host.query = slow
    replies = client.send(resp("HLEN", "big") * 20 + resp("PING"))
    assert len(evaluated) == 3
    server.clock.advance(0)
    assert replies + client.received() == b":5000\r\n" * 20 + b"+PONG\r\n"


def test_pipelined_reads_that_run_in_slices_keep_their_order():
    server, client, _ = counted_reads(1 << 30)
    replies = client.send((resp("HLEN", "big") + resp("HSCAN", "big", 0, "MATCH", "7")) * 3)
    server.clock.advance(0)
    assert replies + client.received() == b":5000\r\n*2\r\n$1\r\n0\r\n*2\r\n$1\r\n7\r\n$1\r\nv\r\n" * 3


def test_random_keys_exist_and_new_ones_get_their_turn():
    machine, rng = machine_of(), random.Random(1)
    machine.apply(2, [pack_set(member, b"") for member in MEMBERS], 0)
    assert ask(machine, b"randomkey", rng.randbytes(8)) in MEMBERS
    apply(machine, pack_fields(Op.DELETE, MEMBERS[:2500]))
    machine.apply(2, [pack_set(b"new" + member, b"") for member in MEMBERS[:2500]], 0)
    found = {ask(machine, b"randomkey", rng.randbytes(8)) for _ in range(200)}
    assert len(found) > 150
    assert all(map(machine.holds, found))
    assert any(key.startswith(b"new") for key in found)


def test_a_script_gets_the_same_random_key_whatever_clients_have_asked():
    machines = machine_of(), machine_of()
    for machine in machines:
        machine.apply(2, [pack_set(member, b"") for member in MEMBERS], 0)
    ask(machines[0], b"randomkey", bytes(8))
    for machine in machines:
        apply(machine, pack_fields(Op.DELETE, MEMBERS[:1000]))
    script = [b"eval", b"100 100 00", b"return redis.call('randomkey')", b"0"]
    assert call(machines[0], *script) == call(machines[1], *script) in MEMBERS


@pytest.mark.parametrize("name", [b"randomkey", b"hrandfield", b"sintercard"])
def test_scripts_of_version_2_do_not_know_the_new_commands(name):
    refused = call(machine_of(2), b"eval", b"100 100 00", b"return redis.pcall(ARGV[1])", b"0", name)
    assert b"Unknown Redis command" in refused.text


@pytest.mark.gate
@pytest.mark.parametrize(
    "request_",
    [
        resp("EVAL", "redis.call('incr', 'n') return string.rep('x', 300000)", 0),
        resp("MULTI") + resp("INCR", "n") + resp("HGETALL", "big") + resp("EXEC"),
    ],
    ids=["scripts", "transactions"],
)
def test_pipelined_writes_stop_while_the_client_leaves_too_much_unread(request_):
    server, client, _ = counted_reads(1 << 20)
    replies = client.send(request_)
    client.protocol.pauseProducing()
    client.send(request_ * 30)
    server.clock.advance(0)
    assert int(server.machine.get(b"n")) <= 9
    client.protocol.resumeProducing()
    server.clock.advance(0)
    assert server.machine.get(b"n") == b"31"
    assert len(client.received()) >= 30 * len(replies)


def test_the_server_lets_this_machine_stop_early_unless_a_subclass_has_its_own_apply():
    class Own(KeyValueMachine):
        def apply(self, first_index, commands, time_ms):
            return super().apply(first_index, commands, time_ms)

    run = EntryRun(1, 1, EntryKind.COMMAND, 0, [pack_set(b"a", bytes(5000))] * 3)
    assert [len(State(kind()).apply(run, lambda: True)) for kind in (KeyValueMachine, Own)] == [1, 3]
