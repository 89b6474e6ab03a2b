"""
Scripts in entries of version 2, and what they do. `old_scripts.json` has the outcomes that txraft 0.2 has given.

To record them, run this file with a checkout of 0.2 on PYTHONPATH.
"""

from __future__ import annotations

import json
import pathlib
from hashlib import sha1

from txraft.kv.store.entries import Op, Query, pack_fields, pack_transaction
from txraft.kv.store.machine import KeyValueMachine

RECORDED = pathlib.Path(__file__).with_suffix(".json")

ENDLESS = r"""
local x = 1
local x = unpack(ARGV)
local x = unpack(ARGV, 0, 2)
local u = _G['un' .. 'pack'] for i = 1, 9 do u(ARGV, i - 5) end
local function f() return unpack(ARGV, -1) end f()
pcall(unpack, nil, 0)
pcall(function() local x = unpack({}, 0, 9000) end)
local x = ('x'):rep(3000) .. redis.call('get', 'n')
local x = {unpack({}, 0, 900)}
local function f() return unpack({}, 0, 700) end local x = {f()} local y = {unpack(x, 0, 350)}
local x = ARGV[1]:match('(.-)b') .. ARGV[1]:gsub('%a', '%0%0') .. ARGV[1]:sub(2):upper()
local x = cjson.encode(cjson.decode('{"a": [1, 2.5, "x"]}'))
for k in pairs({a = 1, 2}) do redis.sha1hex(k) end
local t = {3, 1, 2} table.sort(t) table.insert(t, 1, math.random(9)) xpcall(error, tostring)
redis.call('set', 'long', ('x'):rep(4000)) redis.call('keys', '*')
"""
"""
Each is repeated until the script is stopped. So the count shows whether an instruction or a byte has changed. An empty
loop in each round makes the limit of instructions come before that of commands.
"""

OTHERS = r"""
#!lua flags=no-writes\nreturn redis.call('set', 'n', 1)
#!lua what\nreturn 1
return {{map = {a = 1}}, {set = {a = 1}}, {big_number = '1'}, {double = 0.5}, {ok = 'a\0b'}}
return {redis.sha1hex(nil), redis.sha1hex(true), redis.sha1hex('table: 0x0'), redis.sha1hex('table: 0x55d0c0a01230')}
return {pcall(cjson.decode, '"\127"')}
return {pcall(redis.setresp, 3)}
return {pcall(function() return cjson.encode_keep_buffer() end)}
return {pcall(string.sub)}
return {pcall(function() local x = unpack(nil, 0) end)}
return {pcall(function() local x = unpack({}, 0, 2^31 - 2) end)}
return {pcall(pairs, {[{}] = 1})}
return {pcall(string.match, ('1'):rep(30), '(%d+)-(%d+)-(%d+)T(%d+):(%d+):(%d+)%.(%d+)')}
local s = ('x'):rep(1e4) for i = 1, 2 * #s do s:sub(i, i) redis.call('incr', 'n') end
local s = '' for i = 1, 5000 do s = s .. 'piece' .. 10000 + i redis.call('incr', 'n') end
return {redis.pcall('randomkey'), redis.pcall('hrandfield', 'h'), redis.pcall('sintercard', 1, 's')}
for i = 1, 3000 do redis.call('sadd', 's', i) end return {redis.call('spop', 's'), redis.call('spop', 's', 5)}
for i = 1, 300 do redis.call('setrange', i, 3e5, 'x') redis.call('incr', 'n') end
return setmetatable({}, {__index = function(_, key) return key == 1 or nil end})
"""

SOURCES = [
    *(
        f"while true do redis.call('incr', 'n') {body} for _ = 1, 500 do end end"
        for body in ENDLESS.strip().splitlines()
    ),
    *(line.replace("\\n", "\n") for line in OTHERS.strip().splitlines()),
]
TRANSACTION = "a transaction of three endless scripts"


def script_entry(source: str) -> bytes:
    return pack_fields(Op.CALL, [b"eval", b"16384 524288 0123456789abcdef", source.encode(), b"0", b"ab", b"c"])


def machine_of_version_2() -> KeyValueMachine:
    machine = KeyValueMachine()
    machine.apply(1, [bytes([Op.UPGRADE, 2])], 0)
    return machine


def outcome(source: str) -> list[str]:
    """Return the result of an entry, the counter `n`, and a hash of the snapshot."""
    entry = script_entry(source)
    if source == TRANSACTION:
        endless = script_entry("while true do redis.call('incr', 'n') for i = 1, 1e4 do end end")
        entry = pack_transaction({}, [(True, endless)] * 3)
    machine = machine_of_version_2()
    [result] = machine.apply(2, [entry], 5)
    return [
        repr(result),
        repr(machine.query(bytes([Query.GET]) + b"n")),
        sha1(b"".join(machine.snapshot())).hexdigest(),
    ]


if __name__ == "__main__":
    RECORDED.write_text(json.dumps({source: outcome(source) for source in [*SOURCES, TRANSACTION]}, indent=1) + "\n")
