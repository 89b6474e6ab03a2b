"""Lua scripts: the replies of a real Redis, and the same state on all servers whatever a script does."""

from __future__ import annotations

import locale
import os
import pathlib
import random
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.kv import Server
from tests.support.real_redis import redis_server
from tests.support.redis_replies import Pair
from txraft.kv.store import scripts
from txraft.kv.store.entries import Op, pack_fields

TABLE = r"""
return 1
return -3.9
return {1, {2, {false, true}}, 'x', 3.7}
return {1, nil, 3}
return {}
return
return true
return {double = 3.5}
return 1e400
return function() end
return {err = 'boom'}
return {ok = 'a\nb', other = 1}
return {1, {err = 'x'}, {ok = 'y'}}
return redis.error_reply('boom')
return redis.error_reply('-MY boom')
return redis.error_reply('MY boom\r\n')
return redis.error_reply({})
return redis.status_reply('fine')
return redis.status_reply()
return redis.sha1hex('x')
return redis.sha1hex()
return redis.replicate_commands()
return redis.log(redis.LOG_WARNING, 'x')
return {KEYS[1], KEYS[2], #KEYS, ARGV[1], ARGV[2], #ARGV}
return redis.call('set', KEYS[1], ARGV[1])
return redis.call('get', KEYS[1])
return redis.call('get', 'none')
return redis.call('get', 'none') == false
return redis.call('set', 'n', 3.5)
return redis.call('set', 'n', 0.1)
return redis.call('get', 'n')
return redis.call('set', 'n', 2^53) and redis.call('incr', 'n')
return redis.call('hset', 'h', 'a', 1, 'b', 2)
return redis.call('hgetall', 'h')
return #redis.call('hgetall', 'none')
return redis.call('zadd', 'z', 1.5, 'a', 2, 'b')
return redis.call('zscore', 'z', 'a')
return redis.call('zrange', 'z', 0, -1, 'withscores')
return redis.call('zadd', 'z', 'incr', 1, 'a')
return type(redis.call('zscore', 'z', 'a'))
return redis.call('sadd', 's', 'a')
return redis.call('smembers', 's')
return redis.call('type', 's').ok
return redis.call('keys', 's*')
return redis.call('expire', 's', 100000)
return redis.call('ttl', 's')
return redis.call('mget', 'n', 'none', 's')
return redis.call('ping')
return redis.call('echo', 'x')
return redis.call('select', 0)
return #redis.call('time')
return redis.call('incr', 's')
return redis.pcall('incr', 's')
return redis.pcall('incr', 's').err
return redis.call('set', 'n', 1, 'what')
return redis.call('nope', 1)
return redis.call('get')
return redis.call()
return redis.call({})
return redis.call('set', 'n', true)
return redis.call('watch', 'n')
return redis.call('multi')
return redis.call('eval', 'return 1', 0)
redis.call('set', 'n', 'kept') error('boom')
return redis.call('get', 'n')
local ok, err = pcall(redis.call, 'incr', 's') return {ok, err}
local ok, err = pcall(error, {err = 'x'}) return {ok, err}
local ok, err = pcall(error, {1, 2}) return {ok, err}
local ok, err = pcall(function() error('x') end) return {ok, err}
return {pcall(function(...) return ... end, 1, 2)}
local ok, err = xpcall(function() error('x') end, function(err) return {err, 1} end) return {ok, err}
error('boom')
error({err = 'MY boom'})
error(5)
return nope
x = 1
function f() end
_G.x = 1
return rawget(_G, 'nope')
return (
return print
local x = nil return x.y
local function f() return f() + 1 end f()
local t = {} for k in pairs({a = 1, b = 2, c = 3, dd = 4, eee = 5, [1] = 6}) do t[#t + 1] = k end return t
return {next({}), next({5})}
return {string.find('hello', 'l+'), string.match('k=v', '(%w)=(%w)'), ('x'):rep(3), ('abc'):upper()}
return {string.gsub('hello', 'l', {l = 'L'}), string.format('%5.1f|%s|%d', 3.14159, 'x', 3)}
local t = {3, 1, 2} table.sort(t) table.insert(t, 4) table.insert(t, 1, 0) table.remove(t) return t
return {tostring(1e15), tostring(2^53), tostring(nil), tostring({}):sub(1, 7), tonumber('0x10'), tonumber('z', 36)}
return {unpack({1, 2, 3}, 2)}
return {select('#', 1, nil), loadstring('return 5')()}
return {math.floor(-1.5), math.max(1, 2), math.huge > 1}
return cjson.encode({1, 2, {a = 1}, 'a/b\n\1"', 1.5, 1e20, true, cjson.null})
return {cjson.encode({}), cjson.encode({[1] = 1, [3] = 2}), cjson.encode({[1.5] = 1}), cjson.encode('x')}
return cjson.encode(cjson.decode('{"a": [1, 2.5, "x\\u00e9\\ud83d\\ude00", null], "b": {"c": {}}, "d": false}'))
return {cjson.decode('[1, null]')[2] == cjson.null, cjson.decode(' -1.5e3 '), cjson.decode('"x"')}
#!lua flags=no-writes\nreturn redis.call('set', 'a', 1)
#!lua flags=no-writes\nreturn redis.call('get', 'a')
#!lua\nreturn redis.call('set', 'a', 1)
#!lua flags= flags=allow-oom,allow-stale,no-cluster,allow-cross-slot-keys\nerror('x')
#!lua
#!lua flags=what\nreturn 1
#!lua flags=no-writes,\nreturn 1
#!lua name=x\nreturn 1
#!luax\nreturn 1
#!lua "flags=no-writes\nreturn 1
return {map = {colour = 'red'}}
return {map = {[1] = {map = {}}, [2.5] = {1}, x = true}}
return {set = {a = 1, b = false}}
return {{big_number = '12\r3'}, {verbatim_string = {format = 'markdown', string = 'a'}}, {double = '1'}}
return {{verbatim_string = {format = 'm', string = ''}}, {double = 1 / 0}, {map = {}, double = 2}}
return setmetatable({}, {__index = function(_, key) return key == 1 or nil end})
return {{ok = 'a\0b'}, {err = 'a\r\0b'}}
redis.setresp(3) return {true, false, redis.call('get', 'none') == nil}
redis.setresp(3) return {redis.call('hgetall', 'h'), redis.call('smembers', 's'), redis.call('zscore', 'z', 'a')}
redis.setresp(3) return {redis.call('zrange', 'z', 0, -1, 'withscores'), redis.call('hgetall', 'h').map.a}
redis.setresp(3) redis.setresp(2) return {false, redis.call('hgetall', 'h')}
redis.setresp(4)
redis.setresp()
return {redis.sha1hex(ARGV), redis.sha1hex(type), redis.sha1hex(nil), redis.sha1hex(true), redis.sha1hex(1.5)}
return {redis.acl_check_cmd('get', 'a'), redis.breakpoint(), pcall(redis.acl_check_cmd, 'nope')}
redis.log(9, 'x')
local zero = 0 return redis.call('echo', -zero)
error()
error(true)
error({err = 5})
rawset(_G, 'x', 1)
return unpack({}, 0, 2^31 - 1)
return unpack({}, -2^31, 2^31 - 1)
return {unpack({[0] = 1, 2}, 0)}
local t = {} for i = 1, 7990 do t[i] = 'none' end return #redis.call('mget', unpack(t))
local t = {} for i = 1, 4001 do t[i] = i % 3 == 0 and {ok = 'x'} or i end return t
local t = {} t[-2^31] = 1 return {t[-2^31], #t}
local function f(a, b, c, d, e, ...) return {a, e, select('#', ...)} end return {f(1), f(1, 2, 3, 4, 5, 6)}
local t = {} function t:m(a, b, c, ...) return {self == t, a, arg.n} end return t:m(1)
local x = {} return 'a' .. x
local x return 1 < x
return {1 .. 2 < '2', 'a' .. 'b' == 'ab', not 1 == 2, -1 .. '', #'ab' .. [[]] --[[ .. ]] .. "\".."} -- ..
local t, k = {}, 'k' t[k], t[k .. 1], t[ [[x]] ] = 1, 2, 3 return {t.k, t.k1, t.x, ({[k] = 4})[k]}
local t = setmetatable({}, {__concat = function() return 'c' end, __lt = type}) return {'a' .. t .. 'b', t < t}
local i = 0 repeat local s = i .. '' i = i + 1 until s .. '' > '2' if i then return i; else return end
local seen, n = {}, 0 for _, v in next, {{}, {}, a = {}, b = {}} do seen[v], n = true, n + 1 end return n
return {table.maxn({[7.5] = 1}), table.foreach({a = 1}, function(k) return k end), math.random(1.9, 1)}
math.randomseed(-7.5) return {math.random(1000), math.random(5, 900)}
return {('2024-01-02T03:04:05.678Z'):match('(%d+)-(%d+)-(%d+)T(%d+):(%d+):(%d+)%.(%d+)')}
return (' ' .. ('ab c'):rep(750) .. ' '):match('^%s*(.-)%s*$')
local s, n = ('xy'):rep(5000), 0 for i = 1, #s do if s:sub(i, i) == 'x' then n = n + 1 end end return n
local s = '' for i = 1, 5000 do s = s .. 'piece' .. 10000 + i end return #s
return ('a'):find('[a')
return {cjson.decode('"a\127\1"'), cjson.encode('\127\200'), cjson._NAME, cjson.new().encode({})}
return {cjson.encode_keep_buffer(), cjson.encode_max_depth(), cjson.decode_max_depth(), cjson.encode_sparse_array()}
local json = cjson.new() return {json.encode_keep_buffer(false), json.encode_keep_buffer('on')}
local json = cjson.new() json.encode_number_precision(3) json.encode_sparse_array(true) return json.encode{[99] = 1 / 3}
local json = cjson.new() json.encode_invalid_numbers('null') return json.encode({1 / 0})
local json = cjson.new() json.decode_invalid_numbers(false) return json.decode('[0x1]')
local json = cjson.new() json.decode_max_depth(1) return json.decode('[[1]]')
return cjson.encode_keep_buffer('x')
return cjson.encode_number_precision(15)
local t = {} t[1] = t return cjson.encode(t)
return cjson.encode({[true] = 1})
return cjson.encode({[100] = 1})
return cjson.encode(0 / 0)
return cjson.decode({})
return cjson.decode(('['):rep(1001))
"""

WITH_ARGUMENTS = """
EVAL|return 1 ; EVAL|return 1|x ; EVAL|return 1|-1 ; EVAL|return 1|3|a ; EVALSHA|abc|0 ; EVALSHA|abc|x
SCRIPT|LOAD ; SCRIPT|LOAD|return ( ; SCRIPT|LOAD|return 1 ; EVALSHA|e0e1f9fabfc9d4800c877a703b823ac0578ff8db|0
SCRIPT|EXISTS|E0E1F9FABFC9D4800C877A703B823AC0578FF8DB|x ; SCRIPT|EXISTS ; SCRIPT|FLUSH|what ; SCRIPT|FLUSH|sync
EVALSHA_RO|E0E1F9FABFC9D4800C877A703B823AC0578FF8DB|0 ; SCRIPT|FLUSH|sync|x ; SCRIPT|WHAT ; SCRIPT|KILL ; SCRIPT
EVAL|return 1|0 ; EVALSHA|e0e1f9fabfc9d4800c877a703b823ac0578ff8db|0 ; EVAL_RO|return redis.call('set', 'a', 1)|0
EVAL_RO|return redis.call('get', 'a')|0 ; EVALSHA_RO|x|0 ; MULTI ; EVAL|return redis.call('incr', KEYS[1])|1|multi
EVALSHA|abc|0 ; EVAL|return {1, 'a'}|0 ; EXEC ; SCRIPT|FLUSH ; EVAL_RO|return 2|0
EVALSHA_RO|7f923f79fe76194c868d7e1d0820de36700eb649|0 ; MULTI ; EVAL_RO|return 3|0 ; GET|multi ; EXEC
MULTI ; CLIENT|SETNAME|x ; DISCARD ; CLIENT|GETNAME ; MULTI ; CLIENT|SETNAME|y ; CLIENT|GETNAME ; EXEC ; CLIENT|GETNAME
WATCH|a ; SET|a|1 ; MULTI ; CLIENT|SETNAME|z ; EXEC ; CLIENT|GETNAME ; WATCH|a ; MULTI ; CLIENT|SETNAME|w ; EXEC
CLIENT|GETNAME ; MULTI ; SET|a|2 ; EXEC|now ; EXEC ; EXEC|now ; MULTI ; OBJECT|ENCODNG|a ; EXEC ; MULTI ; MEMORY|USAGE
EXEC ; MULTI ; SCRIPT|LOAD ; EXEC ; MULTI ; CLIENT|SETNAME ; EXEC ; MULTI ; COMMAND|WHAT ; EXEC ; MULTI ; CONFIG|WHAT
EXEC ; MULTI ; MEMORY|USAGE|a|WHAT ; PING|a|b ; EXEC ; GET|a
"""


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    if shutil.which("redis-server") is None:
        pytest.skip("needs Debian's package redis")
    with redis_server(tmp_path_factory.mktemp("redis")) as port:
        yield port


def check(pair: Pair, *arguments: str) -> None:
    expected, found = pair.ask(arguments)
    assert found == expected, arguments


@pytest.mark.full
@pytest.mark.process
@pytest.mark.parametrize("protocol", [2, 3])
def test_each_script_gets_the_reply_of_redis(port: int, protocol: int) -> None:
    pair = Pair(port, Server().connect(), protocol)
    check(pair, "FLUSHALL")
    check(pair, "SCRIPT", "FLUSH")
    for source in TABLE.strip().split("\n"):
        source = source.replace("\\n", "\n", 1) if source.startswith("#!") else source
        check(pair, "EVAL", source, "2", "a", "b", "1", "two")
    check(pair, "EVAL_RO", "#!lua\nreturn 1", "0")
    check(pair, "SCRIPT", "LOAD", "#!lua flags=what\nreturn 1")
    for line in WITH_ARGUMENTS.strip().replace("\n", " ; ").split(" ; "):
        check(pair, *line.split("|"))
    pair.close()


PARTS = """
local x = redis.call('incr', K)|local x = redis.pcall('incr', K)|local x = redis.call('get', K)
local x = redis.call('hset', K, V, V)|local x = redis.pcall('hgetall', K)|local x = redis.call('del', K, K)
local x = redis.call('set', K, V)|local x = redis.call('zadd', K, 1.5, V)|local x = redis.pcall('zscore', K, V)
local x = redis.pcall('zrange', K, 0, -1, 'withscores')|local x = redis.call('mget', K, K)
local x = redis.call('type', K)
if x == false then redis.call('set', K, V) end|if type(x) == 'table' then return {x, #x, x.err, x.ok} end
if x then return {x, V} end|redis.call('set', K, type(x))|return {redis.pcall('incrby', K, V), x}|return x
for i = 1, 3 do redis.call('append', K, i) end|error(V)|return {x, {x}}
"""


@pytest.mark.full
@pytest.mark.process
@pytest.mark.parametrize("protocol", [2, 3])
def test_random_scripts_get_the_replies_of_redis(port: int, protocol: int) -> None:
    rng = random.Random(protocol)
    parts = PARTS.strip().replace("\n", "|").split("|")
    pair = Pair(port, Server().connect(), protocol)
    check(pair, "FLUSHALL")
    for _ in range(500):
        text = "local x " + " ".join(f"do {rng.choice(parts).replace('local x', 'x')} end" for _ in range(4))
        text = re.sub("K", lambda _: rng.choice(("'a'", "'b'", "KEYS[1]")), text)
        check(pair, "EVAL", re.sub("V", lambda _: rng.choice(("1", "'x'", "2.5", "ARGV[1]")), text), "1", "c", "-7")
        check(pair, "MGET", "a", "b", "c")
    pair.close()


JSON_PARTS = r"""[ ] { } , : " "a" "b": 1 -1.5e3 0x1p 01 + - . e true false null nan Inf \ \n \u00e9 \ud83d \ude00"""
PATTERN_PARTS = "a b a . . %a %d %s %W [ab] [^a] []] [ ( ) ( ) () * * + + - - ? ^ $ %bab %f[a] %1 %0 % %% %. 1 %z"
TRY = """
local results = {}
local function add(...) for i = 1, select('#', ...) do results[#results + 1] = tostring((select(i, ...))) end end
for i = 1, #ARGV, 2 do local text, other = ARGV[i], ARGV[i + 1] %s end
return results
"""


def mixtures(rng: random.Random, parts: list[str], most: int) -> list[str]:
    return ["".join(rng.choices(parts, k=rng.randrange(most))) for _ in range(400)]


@pytest.mark.full
@pytest.mark.process
def test_random_json_is_decoded_as_in_redis(port: int) -> None:
    rng, pair = random.Random(1), Pair(port, Server().connect(), 2)
    source = (
        TRY
        % "local ok, value = pcall(cjson.decode, text) if ok then add(pcall(cjson.encode, value)) else add(value) end"
    )
    for _ in range(10):
        check(pair, "EVAL", source, "0", *mixtures(rng, [*JSON_PARTS.split(), " ", "\x7f", "\0"], 7))
    pair.close()


@pytest.mark.full
@pytest.mark.process
def test_random_patterns_match_as_in_redis(port: int) -> None:
    rng, pair = random.Random(1), Pair(port, Server().connect(), 2)
    source = TRY % (
        "add(pcall(string.find, text, other, i % 7 - 2)) add(pcall(string.gsub, text, other, '-'))"
        "add(pcall(string.match, text, other)) add(pcall(string.gsub, text, other, '<%1%0%%>', 2))"
        "add((pcall(function() for a, b in text:gmatch(other) do add(a, b) end end)))"
    )
    for _ in range(8):
        pairs = zip(mixtures(rng, list("aaabb1 .^$\0"), 10), mixtures(rng, PATTERN_PARTS.split(), 7), strict=True)
        check(pair, "EVAL", source, "0", *(part for both in pairs for part in both))
    pair.close()


def evaluate(server: Server, source: bytes) -> object:
    """Return the result of a script as the state machine has it."""
    command = pack_fields(Op.CALL, [b"eval", b"100 4096 0123456789abcdef", source, b"0"])
    return server.machine.apply(server.machine.applied_index + 1, [command], 5)[0]


HOSTILE = r"""
while true do redis.call('incr', 'a') end
while true do pcall(function() while true do end end) end
local function f() pcall(f) while true do end end while true do f() end
xpcall(function() while true do end end, function() while true do end end)
error(setmetatable({}, {__tostring = function() while true do end end}))
local s = 'x' while true do redis.call('incr', 'b') s = s .. s end
local s = 'x' while true do redis.call('incr', 'c') s = s .. ('y'):rep(100) end
local s = 'x' while true do pcall(function() s = s .. s end) redis.call('incr', 'd') end
local t = {} while true do t[#t + 1] = {} if #t % 1000 == 0 then redis.call('incr', 'e') end end
local function f() redis.call('incr', 'g') return f() + 1 end f()
local function f() redis.call('incr', 'h') return pcall(f) end f()
return #string.rep('x', 2^31)
return #string.rep('', 2^31)
return ('a'):rep(30000):find(('.-'):rep(20) .. 'b')
return ('a'):rep(30000):find(('a?'):rep(9000) .. 'b')
return {tostring({}), tostring(redis.call), math.random(), math.random(100)}
local t = {} for k in pairs(string) do t[#t + 1] = k end return redis.call('set', 'i', table.concat(t))
for k in pairs({[{}] = 1}) do end
local t = {} for i = 1, 9 do t[i] = t end return t
redis.call('sadd', 's', unpack(redis.call('keys', '*'))) redis.call('spop', 's', 3)
return loadstring('\27Lua')
return loadstring(('('):rep(1e5))
return python
return debug or io or os or package
table.insert({}, -2^31, 1)
table.insert({}, '-2147483648', 1)
pcall(table.insert, {}, 0 / 0, 1) while true do end
return #('x'):rep('2147483647')
return #('x'):rep(0 / 0)
return ('a'):rep(1e6):find(('a'):rep(5e5) .. 'b', 1, true)
return tostring(cjson.null)
getmetatable('').__tostring = function() return {} end return redis.sha1hex('x')
error({})
return redis.call('set', 'j', redis.sha1hex(ARGV) .. redis.sha1hex(type) .. redis.sha1hex(cjson.null))
local t, r = {}, {} for i = 1, 40 do t[{i}] = i end for _, i in pairs(t) do r[#r + 1] = i end return r
local t, r = {a = 0}, {} for i = 1, 40 do rawset(t, {}, i) end for _, i in pairs({}), t do r[#r + 1] = i end return r
local t, r = {a = 0}, {} for i = 1, 40 do t[{}] = i end for _, i in next, t do r[#r + 1] = i end return r
local t = {a = 0} for i = 1, 40 do t[{}] = i end return {select(2, next(t, 'a'))}
local t = {} for i = 1, 60 do local o = {} t[o], t['k' .. i] = 1, i t[o] = nil end return cjson.encode(t)
local t = {[{}] = 1, [type] = 2, a = 3, b = 4} while true do pcall(cjson.encode, t) redis.call('incr', 'k') end
local t = {} for i = 1, 40 do t[{}] = i end return {map = t}
local t = {} for i = 1, 50000 do t = {t} end return t
local f = loadstring('return function(' .. ('a,'):rep(150) .. '...) end')() local function g() f() g() end g()
"""

REPLICA = """
from tests.kv.test_kv_scripts import HOSTILE, evaluate
from tests.support.kv import Server
server = Server()
server.machine.max_steps = 20_000_000
for source in HOSTILE.strip().split(chr(10)):
    print(source, evaluate(server, source.encode()))
print(server.machine.snapshot())
"""


@pytest.mark.full
def test_hostile_scripts_end_with_the_same_result_and_state_in_each_process() -> None:
    """Processes have other addresses, and Python other hashes. One of these has run other scripts before."""
    outputs = []
    for seed, before in (
        ("1", ""),
        ("2", "from txraft.kv.store.metering import metered; [metered(b'%d' % n) for n in range(99)]\n"),
    ):
        environment = os.environ | {"PYTHONHASHSEED": seed, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
        output = subprocess.check_output([sys.executable, "-c", before + REPLICA], env=environment)
        outputs.append(output.decode().splitlines())
    for first, second in zip(*outputs, strict=True):
        assert first == second
    assert sum("script stopped" in line for line in outputs[0]) >= 10


@pytest.mark.skipif(shutil.which("localedef") is None, reason="needs the GNU C library")
def test_scripts_ignore_the_locale_of_the_program(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Servers in other programs may have other locales. Here, numbers have a comma."""
    charmap = "".join(rf"<U{code:04X}> \x{code:02x}{os.linesep}" for code in range(256))
    (tmp_path / "charmap").write_text(f"<code_set_name> ALL\nCHARMAP\n{charmap}END CHARMAP\n")
    numbers = 'decimal_point "<U002C>"\nthousands_sep ""\ngrouping -1\n'
    (tmp_path / "source").write_text(f"LC_NUMERIC\n{numbers}END LC_NUMERIC\n")
    subprocess.run(
        ["localedef", "-c", "--quiet", "-f", "charmap", "-i", "source", "./comma"], cwd=tmp_path, check=False
    )
    monkeypatch.setenv("LOCPATH", str(tmp_path))
    before = locale.setlocale(locale.LC_NUMERIC)
    locale.setlocale(locale.LC_NUMERIC, "comma")
    try:
        found = evaluate(Server(), b"return {tostring(1.5), tonumber('1.5') * 2, tonumber('1,5')}")
        assert locale.format_string("%.1f", 1.5) == "1,5"
    finally:
        locale.setlocale(locale.LC_NUMERIC, before)
    assert found == [b"1.5", 3]


LACKS_MEMORY = """
import pathlib, resource, sys
from txraft.kv.store.entries import pack_fields
from txraft.kv.store.machine import KeyValueMachine
from txraft.kv.store.entries import Op
machine = KeyValueMachine()
machine.apply(1, [bytes([Op.UPGRADE, int(sys.argv[1])])], 0)
def run(text):
    return machine.apply(2, [pack_fields(Op.CALL, [b"eval", b"9 9 0", text, b"0"])], 0)
run(b"return 1")
pages = int(pathlib.Path("/proc/self/statm").read_text().split()[0])
limit = pages * resource.getpagesize() + 12 * 2**20
resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
for source in (b"while true do end", b"local t = {} for i = 1, 25 do t[i] = (i .. ''):rep(6e5) end return #t"):
    for text in (source, b"return pcall(function() " + source + b" end)"):
        try:
            print(run(text))
        except MemoryError:
            print("no memory")
"""


@pytest.mark.gate
@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's limit for memory")
@pytest.mark.parametrize("version", ["2", "3"])
def test_a_server_without_memory_fails_instead_of_stopping_a_script_that_others_carry_out(version: str) -> None:
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    output = subprocess.check_output([sys.executable, "-c", LACKS_MEMORY, version], env=environment, text=True)
    *stopped, first, second = output.splitlines()
    assert [first, second] == ["no memory"] * 2
    assert ["script stopped" in line for line in stopped] == [True] * 2


def test_scripts_are_part_of_snapshots() -> None:
    server, other = Server(), Server()
    sha = server.connect().ask("SCRIPT", "LOAD", "return 7").split()[1]
    other.machine.restore(server.machine.snapshot())
    assert other.connect().ask("EVALSHA", sha, "0") == b":7\r\n"
    assert other.machine.scripts == server.machine.scripts


def test_a_script_finds_the_same_size_of_a_sorted_set_after_a_restart() -> None:
    server, other = Server(), Server()
    for number in range(10):
        server.connect().ask("ZADD", "z", -number, "x" * 20 * number)
    other.machine.restore(server.machine.snapshot())
    source = b"return redis.call('memory', 'usage', 'z')"
    assert evaluate(other, source) == evaluate(server, source)


def test_the_scripts_that_were_used_last_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scripts, "MAX_SCRIPTS", 3)
    client = Server().connect()
    shas = [client.ask("SCRIPT", "LOAD", f"return {number}").split()[1] for number in range(3)]
    client.ask("EVALSHA", shas[0], "0")
    client.ask("EVAL", "return 3", "0")
    assert client.ask("SCRIPT", "EXISTS", *shas) == b"*3\r\n:1\r\n:0\r\n:1\r\n"


def test_a_script_sees_the_time_of_its_entry() -> None:
    server = Server()
    server.node.time_ms = 1_700_000_000_123
    reply = server.connect().ask("EVAL", "return redis.call('time')", "0")
    assert reply == b"*2\r\n$10\r\n1700000000\r\n$6\r\n123000\r\n"


def test_limits_of_the_server_apply_to_commands_in_scripts() -> None:
    client = Server().connect()
    assert b"kv_max_value_bytes=4096" in client.ask("EVAL", "return redis.call('set', 'a', ('x'):rep(4097))", "0")
    assert b"kv_max_key_bytes=1024" in client.ask("EVAL", "return redis.call('set', ('x'):rep(1025), 1)", "0")


def test_a_failure_of_ours_in_a_command_is_not_hidden_by_pcall(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*arguments: Any) -> object:
        raise ZeroDivisionError

    server = Server()
    monkeypatch.setattr(type(server.machine), "carry_out", fail)
    with pytest.raises(ZeroDivisionError):
        evaluate(server, b"pcall(redis.call, 'get', 'a') return 1")
