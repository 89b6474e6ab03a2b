"""A script does the same in a used state of Lua as in a new one, and at the same price to the instruction."""

from __future__ import annotations

import gc
import random
import weakref
from bisect import bisect_left

import pytest

from tests.support.seeds import seeds
from txraft.kv.store import interpreter, reuse
from txraft.kv.store.budget import WORK_OF_VERSION_3, Budget
from txraft.kv.store.entries import Op, pack_fields
from txraft.kv.store.machine import KeyValueMachine
from txraft.kv.store.metering import metered

PLAIN = r"""
say(redis.call('incr', 'n'), redis.call('append', 's', ARGV[2]), KEYS, #ARGV)
redis.call('sadd', 'set', 1, 2, 3, 4, 5, 6) say(redis.call('spop', 'set', 2))
redis.call('hset', 'h', N, 1) redis.setresp(3) say(redis.call('hgetall', 'h'))
say(redis.pcall('hgetall', 'h'), redis.pcall('nothing'), redis.acl_check_cmd('get', 'a'))
say(math.random(1000)) math.randomseed(N)
say(ARGV[2]:match('(%a+)(.-)$'), string.gsub('a b', '%a', '%0%0'))
say(cjson.encode({1 / 3, cjson.decode('{"a": null}')})) cjson.encode_number_precision(3) cjson.mine = 1
say(cjson.mine, tostring(cjson.null), tostring({}))
for i = 1, N do local s = ('x'):rep(2000) .. i end
for i = 1, 7 do local s = ('y'):rep(3000) end
local t = {} for i = 1, 5 * N do t['k' .. i] = i end for _ = 1, 3 * N do t[next(t)] = nil end say((next(t)))
local t = {a = 1} for _ = 1, 9 do next(t) end
local t = {z = 1, y = 2, x = 3, [2.5] = 4} for key in pairs(t) do say(key) end say((next(t, (next(t)))))
say(pcall(error, {err = 'mine'}), pcall(error, 'text', N), pcall(function() return missing end))
say(pcall(function() global = 1 end)) KEYS[1], ARGV[3] = 'changed', 'added'
say(table.concat({N, 2}, ','), math.max(N, math.pi), redis.sha1hex(ARGV[2]), ('x').added)
if N % 4 == 0 then redis.call('incr', 'n') error('the end') end
"""
"""Lines that a script may have in a used state. N is a number from 1 to 40."""

HEAVY = r"""
for i = 1, 30000 * N do end say(redis.call('incr', 'n'))
for i = 1, 3 do local s = ('x'):rep(2e4):rep(8 * N) .. i redis.call('incr', 'n') end
local function f(depth) deepest[1] = depth return 1 + f(depth + 1) end pcall(f, 1) say(deepest[1])
local function f() deepest[1] = (deepest[1] or 0) + 1 pcall(f) end f() say(deepest[1])
local t = {b = 1, a = 2} next(t) t[{}] = 3 for _, value in pairs(t) do say(value) end
"""
"""Lines after which a used state is dropped."""

INTRUDING = r"""
string.added = N
redis.call, N = redis.pcall, N
local x x, math.pi = 1, 3
(function() table.concat, N = table.remove, N end)()
function string.rep() return '' end
redis --[[ . ]] . sha1hex = tostring
local m = math m.random = m.abs
rawset(string, 'added', 1)
setmetatable(string, {__index = function() return 1 end})
getmetatable('').__index.added = 2
_G['str' .. 'ing'].added = 3
table.insert(_G, 1)
loadstring('str' .. 'ing.added = 4')()
for name in pairs(_G) do say(name) end
"""
"""Lines that change a library or look at the globals."""

HEAD = """for _ = 1, ARGV[1] do end local said, deepest = {}, {}
local function say(...) for i = 1, select('#', ...) do said[#said + 1] = select(i, ...) or 0 end end
"""


def lines(text: str) -> list[str]:
    return text.strip().split("\n")


def script_of(parts: list[str], number: int) -> bytes:
    return f"{HEAD}local N = {number}\n{''.join(f'do {part} end ' for part in parts)}return said".encode()


def random_script(rng: random.Random) -> bytes:
    parts = rng.sample(lines(PLAIN), rng.randint(1, 5))
    if rng.random() < 0.2:
        parts.insert(rng.randint(0, len(parts)), rng.choice(lines(rng.choice([HEAVY, INTRUDING]))))
    return script_of(parts, rng.randint(1, 40))


def new_machine() -> KeyValueMachine:
    machine = KeyValueMachine()
    machine.apply(1, [machine.upgrade], 0)
    return machine


def entry(script: bytes, padding: int = 0) -> bytes:
    return pack_fields(
        Op.CALL, [b"eval", b"99 9999999 5eed", script, b"1", b"key", b"%04d" % padding, b"some text" * 5]
    )


def outcome(script: bytes, padding: int = 0, is_new: bool = False, work: int = WORK_OF_VERSION_3) -> tuple[object, ...]:
    """Return the work that is left, the result, and the state. The script begins with `padding` more instructions."""
    machine = new_machine()
    reuse._failed_trials.clear()
    with Budget(max_work=work, has_many_scripts=is_new) as machine.budget:
        results = machine.apply(2, [entry(script, padding)], 0)
    return machine.budget.reached or machine.budget.work, results, machine.snapshot()


def check_same(script: bytes) -> None:
    """Lua reports each 1,000th instruction. So find the padding at which one more instruction would show."""
    unpadded = outcome(script)
    assert unpadded == outcome(script, is_new=True), script
    if isinstance(unpadded[0], bytes) or unpadded[0] < WORK_OF_VERSION_3 - reuse.TRIAL_WORK:
        return
    edge = bisect_left(range(1001), True, key=lambda padding: outcome(script, padding)[0] != unpadded[0])
    for padding in (edge - 1, edge):
        assert outcome(script, padding) == outcome(script, padding, is_new=True), script


@pytest.mark.gate
@pytest.mark.parametrize("seed", seeds(1, 20))
def test_no_result_or_price_depends_on_earlier_scripts(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(25):
        new_machine().apply(2, [entry(random_script(rng)) for _ in range(rng.randint(1, 4))], 0)
        check_same(random_script(rng))


@pytest.mark.parametrize("line", lines(PLAIN) + lines(HEAVY))
def test_a_script_leaves_nothing_for_its_next_run(line: str) -> None:
    outcome(script_of([line], 30))
    outcome(b"return next({a = 1, b = 2})")
    check_same(script_of([line], 30))


def test_a_change_of_a_library_never_reaches_the_next_script() -> None:
    probe = script_of([lines(PLAIN)[3], "say(('x').added, math.pi, math.random(9), table.concat({('x'):rep(2)}))"], 1)
    for line in lines(INTRUDING):
        outcome(script_of([line], 1))
        assert outcome(probe) == outcome(probe, is_new=True), line


def test_the_samples_are_of_the_kinds_that_they_claim() -> None:
    for line in lines(PLAIN) + lines(HEAVY) + lines(INTRUDING):
        script = script_of([line], 1)
        assert metered(script).spares_libraries == (line not in lines(INTRUDING)), line
        assert type(outcome(script)[1][0]) is list, line


@pytest.mark.parametrize("work", range(40_000, 1_300_000, 97_001))
def test_a_script_is_stopped_at_the_same_write_whatever_work_is_left(work: int) -> None:
    """In a transaction, reads may have spent most of the budget. The trial ends at any point of the loop."""
    script = b"for i = 1, 1e9 do redis.call('sadd', 's', i, -i) redis.call('spop', 's', 1) end"
    assert outcome(script, work=work) == outcome(script, work=work, is_new=True)


@pytest.mark.gate
def test_the_price_of_the_first_table_as_a_key_does_not_depend_on_addresses() -> None:
    """The script has begun loops over many tables, which Lua then visits in the order of their addresses."""
    script = b"for _ = 1, ARGV[1] do end for i = 1, 300 do next({unpack({1, 2, 3, 4, 5}, i % 5)}) end "
    script += b"local t = {[{}] = 1} redis.call('incr', 'n') tonumber(('x'):rep(999):rep(999)) return 1"
    for padding in range(0, 1000, 50):
        assert outcome(script, padding) == outcome(script, padding) == outcome(script, padding, is_new=True)


def test_garbage_has_its_price_also_in_a_script_that_began_as_a_trial() -> None:
    script = b"local s = ('x'):rep(999):rep(99) for i = 1, 200 do local t = s .. i redis.call('incr', 'n') end"
    assert outcome(script) == outcome(script, is_new=True)


def test_a_limit_that_a_command_reaches_in_a_trial_is_final() -> None:
    script = b"for i = 1, 99 do redis.call('setrange', i, 3e6, 'x') end"
    machine = new_machine()
    with Budget(memory=10**7) as machine.budget:
        [result] = machine.apply(2, [entry(script)], 0)
    assert b"MiB of memory" in result.text
    assert len(machine) == 3


def test_source_is_nested_as_deeply_as_in_a_new_state() -> None:
    scripts = [b"return " + b"(" * depth + b"1" + b")" * depth for depth in range(190, 200)]
    outcomes = [outcome(script) for script in scripts]
    assert outcomes == [outcome(script, is_new=True) for script in scripts]
    assert outcomes[0][1] == [1] != outcomes[-1][1]


def test_short_scripts_share_a_state_and_heavy_ones_try_that_once(monkeypatch: pytest.MonkeyPatch) -> None:
    made, new_state = [], interpreter.new_state
    monkeypatch.setattr(interpreter, "new_state", lambda *a, **k: made.append(1) or new_state(*a, **k))
    new_machine().apply(2, [entry(b"return redis.call('set', KEYS[1], ARGV[2])")] * 1000, 0)
    assert 2 <= len(made) <= 8, "states are dropped with their garbage"
    reuse._idle.clear()
    made.clear()
    new_machine().apply(2, [entry(b"for i = 1, 1.1e6 do end")] * 3, 0)
    assert len(made) == 1 + 3


@pytest.mark.gate
def test_an_idle_state_keeps_no_store_alive() -> None:
    machine = new_machine()
    machine.apply(2, [entry(b"return redis.call('get', 'a')")], 0)
    gone = weakref.ref(machine)
    del machine
    gc.collect()
    assert gone() is None
