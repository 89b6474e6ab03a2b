"""How many steps a script or transaction has: in version 3, in version 4, and with `kv_max_script_steps`."""

from __future__ import annotations

from hashlib import sha1

import pytest

from tests.support.old_worlds import load_disks
from txraft.errors import ConfigError
from txraft.frontend import Host
from txraft.kv.options import parse_options
from txraft.kv.server.upkeep import Upkeep
from txraft.kv.store.budget import MAX_WORK, MIN_WORK
from txraft.kv.store.entries import Op, Query, pack_fields, pack_max_steps, pack_set, pack_transaction
from txraft.kv.store.machine import CORRUPT, KeyValueMachine
from txraft.testing import Cluster

CONTEXT = b"16384 524288 5eed"
INCR = b"return redis.call('INCR',KEYS[1])"


def script(source):
    return pack_fields(Op.CALL, [b"eval", CONTEXT, source.encode(), b"0"])


def upgrade(version):
    return bytes([Op.UPGRADE, version])


def apply(machine, *commands):
    """Return the result of the last command."""
    return machine.apply(machine.applied_index + 1, commands, 0)[-1]


def machine_after(*commands):
    machine = KeyValueMachine()
    apply(machine, *commands, pack_fields(Op.CALL, [b"script", b"load", INCR]))
    return machine


def restored(machine):
    other = KeyValueMachine()
    other.restore(machine.snapshot())
    return other


def stopped_at(steps, why=b""):
    return b"ERR script stopped: it has reached the limit of %d steps of work%b" % (steps, why)


SETS = script("for i=1,25000 do redis.call('SET','k'..i,i) end")
PIPELINE = pack_transaction(
    {}, [(True, pack_fields(Op.CALL, [b"evalsha", CONTEXT, sha1(INCR).hexdigest().encode(), b"1", b"n"]))] * 4000
)
LONG = script("local a " + "a=1 " * 70_000 + "return 7")
SIMILAR = script("local s = ('x'):rep(504) for i = 1e4, 15e3 do local t = s .. i .. s redis.call('incr', 'n') end")
ENDLESS = script("while true do end")


@pytest.mark.full
def test_entries_of_version_3_end_where_release_0_3_has_stopped_them():
    """The numbers are from that release. Servers replay such entries."""
    machine = machine_after(upgrade(3))
    assert apply(machine, SETS).text.startswith(stopped_at(20_000_000))
    assert len(machine) == 19_024
    assert b"reached the limit of 20000000 steps" in apply(machine, PIPELINE)[-1].text
    assert machine.get(b"n") == b"3764"
    assert apply(machine, LONG).text.startswith(stopped_at(20_000_000))
    assert apply(machine, pack_set(b"n", b"0"), SIMILAR).text.startswith(stopped_at(20_000_000, b", mostly for long"))
    assert machine.get(b"n") == b"2383"


@pytest.mark.full
def test_the_same_entries_succeed_from_the_entry_that_begins_version_4():
    machine = machine_after(upgrade(3))
    before, _, after = machine.apply(3, [LONG, upgrade(4), LONG], 0)
    assert (before.text.startswith(stopped_at(20_000_000)), after) == (True, 7)
    assert (apply(machine, SETS), len(machine)) == (None, 25_000)
    assert apply(machine, PIPELINE) == [*range(1, 4001)]


@pytest.mark.full
@pytest.mark.parametrize(
    "arguments",
    [
        "'ZADD', 'ranking', 'INCR', i, 'member:' .. i",
        "'ZINCRBY', 'ranking', 1.5, 'member:' .. i",
        "'SET', 'k' .. i, i, 'EX', 100",
        "'HSET', 'user:' .. i, 'name', 'x' .. i, 'age', i",
        "'APPEND', 'k' .. i, 'x'",
    ],
)
def test_a_script_can_make_60000_calls(arguments):
    source = f"for i = 1, 60000 do redis.call({arguments}) end return 7"
    assert apply(machine_after(upgrade(4)), script(source)) == 7


@pytest.mark.gate
def test_the_budget_of_version_4_never_changes():
    machine = machine_after(upgrade(4))
    result = apply(machine, script("while true do for i = 1, 1e5 do end redis.call('incr', 'n') end"))
    assert result.text.startswith(stopped_at(130_000_000))
    assert machine.get(b"n") == b"1258"


def test_a_lower_limit_counts_for_scripts_transactions_and_queries_and_survives_a_snapshot():
    lowered = machine_after(upgrade(4), pack_max_steps(MIN_WORK))
    for machine in (restored(lowered), lowered):
        assert apply(machine, ENDLESS).text.startswith(stopped_at(MIN_WORK))
        assert b"limit of 1000000 steps" in apply(machine, PIPELINE)[-1].text
        assert machine.query(bytes([Query.SCRIPT]) + ENDLESS).text.startswith(stopped_at(MIN_WORK))
        assert apply(machine, LONG).text.startswith(stopped_at(MIN_WORK))
    lowered.restore(machine_after(upgrade(4)).snapshot())
    assert lowered.max_steps == MAX_WORK


def test_version_3_skips_the_limit_and_its_snapshots_stay_readable_for_0_3():
    machine = KeyValueMachine()
    assert apply(machine, upgrade(3), pack_max_steps(MIN_WORK)) == CORRUPT
    as_in_0_3 = "747872616674206b7620330a00000000000000020000000000000000000000008000000d08000000080000000080000000"
    assert machine.snapshot() == [bytes.fromhex(as_in_0_3)]


@pytest.mark.parametrize(
    "command",
    [pack_max_steps(MIN_WORK - 1), pack_max_steps(MAX_WORK + 1), pack_max_steps(MIN_WORK)[:-1]],
)
def test_a_wrong_limit_in_the_log_is_skipped(command):
    machine = machine_after(upgrade(4))
    assert (apply(machine, command), machine.max_steps) == (CORRUPT, MAX_WORK)


def test_a_transaction_cannot_change_the_limit():
    machine = machine_after(upgrade(4))
    assert apply(machine, pack_transaction({}, [(True, pack_max_steps(MIN_WORK))])) == [CORRUPT]


def test_version_3_offers_the_upgrade_to_version_4():
    assert machine_after(upgrade(3)).upgrade == upgrade(4)


def test_the_key_takes_only_a_number_up_to_the_default():
    for text, value in (("", None), ("20000000", 20_000_000), ("130000000", MAX_WORK)):
        assert parse_options({"kv_max_script_steps": text}).max_script_steps == value
    for text in ("0", "60000", "130000001", "much"):
        with pytest.raises(ConfigError, match=rf"kv_max_script_steps={text} .*1000000 to 130000000"):
            parse_options({"kv_max_script_steps": text})


def test_the_limit_of_the_leader_counts_and_why_names_a_server_that_differs():
    cluster = Cluster(machine=KeyValueMachine)
    cluster.start()
    leader = cluster.elect()
    follower = next(node for node in cluster.running() if node is not leader)
    for node, steps in ((leader, 2_000_000), (follower, 3_000_000)):
        Upkeep(Host(node, node._clock), cluster.servers[node.settings.server_id].machine, 10_000, steps).startService()
    cluster.run(1)
    limits = {(server.machine.max_bytes, server.machine.max_steps) for server in cluster.servers.values()}
    assert (limits, leader.status().waiting_for) == ({(10_000, 2_000_000)}, ())
    [differs] = follower.status().waiting_for
    assert "has kv_max_script_steps=3000000, but the cluster uses 2000000" in differs


def test_a_new_cluster_has_version_4_from_its_first_command_on():
    cluster, versions = Cluster(machine=KeyValueMachine), set()
    cluster.start()
    machine = cluster.servers["s1"].machine
    assert cluster.run_until(lambda: versions.add(machine.version) or machine.version == 4)
    assert versions == {1, 4}


def test_stored_data_of_version_3_is_raised_to_version_4_and_keeps_its_keys():
    cluster = Cluster(machine=KeyValueMachine)
    load_disks(cluster, "level_2_kv")
    for server in cluster.servers.values():
        server.machine_id = "kv/4"
    cluster.start("s1", "s2")
    cluster.run(3)
    assert [cluster.servers[name].machine.version for name in ("s1", "s2")] == [3, 3]
    cluster.start("s3")
    assert cluster.run_until(lambda: {server.machine.version for server in cluster.servers.values()} == {4})
    get = bytes([Query.SCRIPT]) + script("return redis.call('GET', 'k')")
    assert [server.machine.query(get) for server in cluster.servers.values()] == [b"v"] * 3
