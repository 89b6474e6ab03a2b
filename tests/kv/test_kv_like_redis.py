"""Replies are compared with those of a real Redis, in both versions of its protocol. None is typed in."""

from __future__ import annotations

import pathlib
import random
import shutil
import time
from collections.abc import Iterator

import pytest

from tests.support.kv import Client, Server, resp
from tests.support.processes import wait_until
from tests.support.real_redis import ask, redis_server
from tests.support.redis_replies import Pair

pytestmark = [
    pytest.mark.process,
    pytest.mark.full,
    pytest.mark.skipif(shutil.which("redis-server") is None, reason="needs Debian's package redis"),
]

HASHES = """
HSET h a 1 b 2 | HSET h a 3 c 4 | HSET h a | HSET h a 1 b | HMSET h d 5 | HMSET h d | HMSET h d 5 e | HGET h a
HGET h none | HGET none a | HGET h | HMGET h a none b | HMGET none a b | HMGET h | HGETALL h | HGETALL none | HKEYS h
HKEYS none | HVALS h | HVALS none | HLEN h | HLEN none | HSTRLEN h a | HSTRLEN h x | HEXISTS h a | HEXISTS h none
HSETNX h a 9 | HSETNX h new 9 | HGETALL h | HINCRBY h a 5 | HINCRBY h n -5 | HINCRBY h a x
HINCRBY h a 9223372036854775807 | HSET h t text | HINCRBY h t 1 | HINCRBYFLOAT h a 1.5 | HINCRBYFLOAT h f -0.25
HINCRBYFLOAT h t 1 | HINCRBYFLOAT h a x | HINCRBYFLOAT h a 1e3 | HINCRBYFLOAT h a inf | HINCRBYFLOAT h z 0 | HSCAN h 0
HSCAN h 0 MATCH a* | HSCAN h 0 COUNT 100 | HSCAN h x | HSCAN h 0 COUNT 0 | HSCAN h 0 WHAT 1 | HSCAN none 0
HSCAN h 0 MATCH | HSCAN h 0 COUNT x | HDEL h a none b | HDEL h a | HDEL none a | HDEL h | TYPE h
HDEL h c d new n f t z | EXISTS h | HGETALL h | SET s 1 | HSET s a 1 | HGET s a | HGETALL s | HDEL s a | HINCRBY s a 1
HINCRBY s a x | HLEN s | HSCAN s 0 | HSETNX s a 1 | HINCRBYFLOAT s a x | HINCRBYFLOAT s a 1 | HMGET s a | HSET s a
"""
SETS = """
SADD s a b c a | SADD s a d | SADD s | SCARD s | SCARD none | SMEMBERS s | SMEMBERS none | SISMEMBER s a
SISMEMBER s x | SISMEMBER none x | SMISMEMBER s a x b | SMISMEMBER none x | SMISMEMBER s | SREM s a x | SREM none x
SREM s | SADD t b c e | SUNION s t | SINTER s t | SDIFF s t | SUNION s none | SINTER s none | SDIFF none s | SUNION
SDIFF s | SUNIONSTORE u s t | SMEMBERS u | SINTERSTORE u s t | SMEMBERS u | SDIFFSTORE u s t | SMEMBERS u
SDIFFSTORE u none | EXISTS u | SUNIONSTORE s s t | SMEMBERS s | SUNIONSTORE u | SMOVE s t e | SMOVE s t none
SMOVE none t b | SMOVE s s b | SMOVE s new b | SMEMBERS new | SMEMBERS s | SSCAN s 0 | SSCAN s 0 MATCH b*
SSCAN none 0 | SSCAN s x | SSCAN s 0 COUNT 0 | SPOP new | SPOP new | SPOP none 5 | SPOP s -1 | SPOP s x | SPOP s 0
SPOP s 1 2 | SPOP s 100 | EXISTS s | SADD one a | SRANDMEMBER one | SRANDMEMBER one 5 | SRANDMEMBER one -3
SRANDMEMBER none | SRANDMEMBER none 5 | SRANDMEMBER none -5 | SRANDMEMBER one x | SRANDMEMBER one 0
SRANDMEMBER one 1 2 | TYPE one | SET k 1 | SADD k a | SREM k a | SMEMBERS k | SISMEMBER k a | SUNION k one
SUNION one k | SINTER none k | SPOP k | SPOP k x | SMOVE k one a | SMOVE one k a | SMOVE none k a | SMOVE one k none
SUNIONSTORE k one | SMEMBERS k | SDIFFSTORE k k one | SRANDMEMBER k | SSCAN k 0
"""
SORTED_SETS = """
ZADD z 1 a 2 b 3 c | ZADD z 5 a | ZADD z 1 | ZADD z x a | ZADD z 1 a 2 | ZADD z nan a | ZADD z NX 9 a 9 d
ZADD z XX 9 a 9 e | ZADD z GT 1 a 20 b | ZADD z LT 1 a 30 b | ZADD z CH 1 a 7 f | ZADD z GT CH 5 a 0 b
ZADD z NX XX 1 a | ZADD z GT LT 1 a | ZADD z NX GT 1 a | ZADD z INCR 1 a 2 b | ZADD z INCR 1.5 a | ZADD z NX INCR 1 a
ZADD z XX INCR 1 none | ZADD none XX 1 a | ZADD z INCR GT -5 a | ZADD z WHAT 1 a | ZADD z NX | ZADD z ch xx 4 a
ZADD z 3.14 p -0.5 q 1e20 r +5 s .5 t 5. u | ZSCORE z p | ZSCORE z q | ZSCORE z r | ZSCORE z none | ZSCORE none a
ZMSCORE z a none | ZMSCORE none a | ZADD z inf i -inf j +inf k infinity l | ZSCORE z i | ZSCORE z j | ZINCRBY z -inf i
ZADD z INCR -inf k | ZADD z 1e400 a | ZINCRBY z 0.1 p | ZINCRBY z 2 new | ZINCRBY z x p | ZINCRBY fresh 5 m | ZCARD z
ZCARD none | ZRANGE z 0 -1 | ZRANGE z 0 -1 WITHSCORES | ZRANGE z 1 2 | ZRANGE z -3 -1 REV WITHSCORES | ZRANGE z 5 1
ZRANGE z 100 200 | ZRANGE z -200 1 | ZRANGE z x 1 | ZRANGE z 0 | ZRANGE none 0 -1 | ZRANGE z 0 -1 LIMIT 0 1
ZRANGE z 0 -1 WHAT | ZRANGE z 1 5 BYSCORE | ZRANGE z (1 (5 BYSCORE WITHSCORES | ZRANGE z 5 1 BYSCORE REV
ZRANGE z 1 5 BYSCORE REV | ZRANGE z -inf +inf BYSCORE LIMIT 1 2 | ZRANGE z +inf -inf BYSCORE REV LIMIT 1 2 WITHSCORES
ZRANGE z x 5 BYSCORE | ZRANGE z -inf inf BYSCORE LIMIT -1 2 | ZRANGE z -inf inf BYSCORE LIMIT 2 -1
ZRANGE z -inf inf BYSCORE LIMIT 100 2 | ZRANGE z -inf inf BYSCORE LIMIT 0 0 | ZRANGE z -inf inf BYSCORE LIMIT x 0
ZRANGE z -inf inf BYSCORE LIMIT 1 | ZRANGE z - + BYLEX WITHSCORES | ZRANGE z - + BYLEX BYSCORE | ZRANGE z 0 1 REV REV
ZADD lex 0 a 0 b 0 c 0 d 0 dd | ZRANGE lex - + BYLEX | ZRANGE lex [b (d BYLEX | ZRANGE lex + - BYLEX REV
ZRANGE lex b d BYLEX | ZRANGE lex (a + BYLEX LIMIT 1 2 | ZRANGE lex [d [b BYLEX REV | ZRANGE lex + - BYLEX
ZRANGEBYLEX lex - [c | ZREVRANGEBYLEX lex + [c | ZLEXCOUNT lex - + | ZLEXCOUNT lex [b [c | ZLEXCOUNT lex b c
ZREMRANGEBYLEX lex [b [c | ZCARD lex | ZRANGE lex + + BYLEX | ZRANGE lex - - BYLEX | ZLEXCOUNT lex ( +
ZRANGEBYSCORE z 1 5 | ZRANGEBYSCORE z 1 5 WITHSCORES LIMIT 0 1 | ZRANGEBYSCORE z 1 5 REV
ZREVRANGEBYSCORE z 5 1 WITHSCORES | ZREVRANGEBYSCORE z +inf (3 LIMIT 0 2 | ZREVRANGE z 0 1
ZREVRANGE z 0 -1 WITHSCORES | ZREVRANGE z 0 1 BYSCORE | ZRANGEBYSCORE z x 5 | ZCOUNT z 1 5 | ZCOUNT z (1 inf
ZCOUNT z x 5 | ZCOUNT none 1 5 | ZCOUNT z 5 1 | ZCOUNT z | ZRANK z a | ZRANK z none | ZRANK none a | ZREVRANK z a
ZREVRANK z none | ZSCAN z 0 | ZSCAN z 0 MATCH a | ZSCAN none 0 | ZREMRANGEBYSCORE z 1 (3 | ZREMRANGEBYSCORE z x 3
ZREMRANGEBYRANK z 0 1 | ZREMRANGEBYRANK z x 1 | ZREMRANGEBYRANK none 0 1 | ZREM z a none | ZREM z | ZREM none a
ZPOPMIN z | ZPOPMAX z | ZPOPMIN z 2 | ZPOPMAX z 2 | ZPOPMIN z 0 | ZPOPMIN z -1 | ZPOPMIN z x | ZPOPMIN none
ZPOPMIN none 2 | ZPOPMIN z 1 2 | ZPOPMIN z 100 | EXISTS z | TYPE lex | SET k 1 | ZADD k 1 a | ZADD k x a | ZSCORE k a
ZRANGE k 0 -1 | ZRANGE k x 1 | ZREM k a | ZPOPMIN k | ZCARD k | ZCOUNT k 1 2 | ZINCRBY k 1 a | ZRANK k a | ZSCAN k 0
ZREMRANGEBYRANK k 0 1 | ZPOPMIN k x
"""
STRINGS = """
SET a 1 | GETSET a 2 | GETSET new 2 | GETSET a | GETDEL a | GETDEL a | GET a | SET a hello | GETRANGE a 0 1
GETRANGE a -3 -1 | GETRANGE a 3 100 | GETRANGE a 5 1 | GETRANGE a -1 -3 | GETRANGE a x 1 | GETRANGE none 0 1
GETRANGE a -100 1 | SUBSTR a 1 2 | GETRANGE a -100 -50 | GETRANGE a 2 -4 | SETRANGE a 1 xx | SETRANGE a 7 yy | GET a
SETRANGE a -1 x | SETRANGE a x x | SETRANGE none 2 x | GET none | SETRANGE no 5 '' | EXISTS no | SETRANGE a 100 ''
INCRBYFLOAT f 1.5 | INCRBYFLOAT f 0.1 | INCRBYFLOAT f -1.6 | INCRBYFLOAT f x | INCRBYFLOAT a 1 | INCRBYFLOAT f 5e2
INCRBYFLOAT f inf | INCRBYFLOAT f nan | INCRBYFLOAT f 1e-20 | GET f | MSETNX m 1 n 2 | MSETNX n 3 o 4 | MGET m n o
MSETNX m | MSETNX m 1 n | RENAME m mm | RENAME m mm | RENAME mm mm | RENAME none none | RENAMENX mm n | RENAMENX mm q
RENAMENX q q | RENAMENX none q | COPY q r | COPY q r | COPY q r REPLACE | COPY none r | COPY q q | COPY q r WHAT
COPY q r DB 0 | COPY q r DB x | COPY q r DB | TOUCH q r none | UNLINK q none | TOUCH | UNLINK | HSET h a 1 | GET h
SET h 1 GET | SET h 1 NX | SET h 1 XX GET | GETSET h 1 | GETDEL h | APPEND h 1 | INCR h | INCRBYFLOAT h 1
INCRBYFLOAT h x | STRLEN h | MGET h q | GETRANGE h 0 1 | SETRANGE h 0 x | SETRANGE h 0 '' | SETRANGE h -1 x | TYPE h
COPY h g | HSET g a 2 | HGETALL h | RENAME g h | HGETALL h | SET h 1 | GET h | SADD s a | SET s 1 | MSET h 1 s 2
SADD s2 x | SCAN 0 TYPE set | SCAN 0 TYPE zset | SCAN 0 TYPE SET | SCAN 0 TYPE none | DEL s2 | FLUSHALL | DBSIZE
FLUSHALL ASYNC | FLUSHALL NOW
"""
TRANSACTIONS = """
MULTI | SET a 1 | INCR a | GET a | EXEC | GET a | EXEC | DISCARD | MULTI | MULTI | EXEC | MULTI | DISCARD | MULTI
SET a 5 | DISCARD | GET a | MULTI | INCRBY a x | SET b 1 | HSET b x 1 | GET b | HGETALL none | SMEMBERS none
ZRANGE none 0 -1 | EXEC | MULTI | SET | SET a 9 | EXEC | GET a | MULTI | FOO a | SET a 9 | EXEC | GET a | MULTI | PING
ECHO x | DBSIZE | EXEC | WATCH a | MULTI | SET a 10 | EXEC | WATCH a | SET a 11 | MULTI | SET a 12 | EXEC | GET a
MULTI | SET a 13 | EXEC | WATCH a | SET a 11 | UNWATCH | MULTI | SET a 14 | EXEC | WATCH a | SET a 1 | DISCARD | MULTI
DISCARD | MULTI | GET a | EXEC | WATCH a b none | DEL none | MULTI | GET a | EXEC | WATCH none | SET none 1 | MULTI
EXEC | MULTI | WATCH a | EXEC | WATCH | MULTI | UNWATCH | EXEC | WATCH a | FLUSHDB | MULTI | PING | EXEC | WATCH a
FLUSHDB | MULTI | PING | EXEC | WATCH h | HSET h a 1 | MULTI | PING | EXEC | WATCH h | HDEL h none | MULTI | PING
EXEC | WATCH h | RENAME h i | MULTI | PING | EXEC | SADD s a | WATCH s | SADD s a | SREM s x | MULTI | PING | EXEC
WATCH s | SPOP s | MULTI | PING | EXEC | ZADD z 1 a | WATCH z | ZADD z 1 a | ZREM z x | MULTI | ZADD z 5 b
ZRANGE z 0 -1 WITHSCORES | ZSCORE z a | ZPOPMIN z | EXEC | WATCH z | ZINCRBY z 1 b | MULTI | PING | EXEC | MULTI
HSET hh a 1 | HGETALL hh | SADD ss a | SMEMBERS ss | EXEC | WATCH a | EXEC | SET a 1 | MULTI | PING | EXEC | WATCH a
WATCH a | MULTI | PING | EXEC | MULTI | SELECT 0 | EXEC
"""
EXPIRY = """
SET a 1 EX 100000 | TTL a | PTTL a | EXPIRETIME a | PEXPIRETIME a | GET a | SET a 2 | TTL a | PTTL a | EXPIRETIME a
PEXPIRETIME a | TTL none | PTTL none | EXPIRETIME none | PEXPIRETIME none | SET a 3 PX 200000000 | TTL a
SET a 4 KEEPTTL | TTL a | GET a | SET a 5 EXAT 4000000000 | EXPIRETIME a | SET a 6 PXAT 5000000000000 | EXPIRETIME a
SET a 7 ex 100000 nx | TTL a | SET a 7 XX EX 100000 GET | TTL a | SET b 1 NX EX 100000 | TTL b | SET b 2 GET KEEPTTL
SET c 1 XX EX 100000 | EXISTS c | SET c 1 EX | SET c 1 EX x | SET c 1 EX 0 | SET c 1 EX -5 | SET c 1 PX 0
SET c 1 EX 9223372036854775807 | SET c 1 PX 9223372036854775807 | SET c 1 EXAT 9223372036854775807 | SET c 1 PX 1.5
SET c 1 EX 5 PX 5 | SET c 1 EX 5 KEEPTTL | SET c 1 KEEPTTL EX 5 | SET c 1 KEEPTTL KEEPTTL | SET c 1 EX 5 EX 100000
TTL c | SET c 1 PERSIST | SET c 1 EX 5 WHAT | SET c 1 EX '' | SET c 2 EXAT 1 | GET c | EXISTS c | TTL c
SET c 2 PXAT 1 | TYPE c | HSET h f v | SET h 1 EX 100000 GET | SET h 1 EX x GET | TTL h | SET h 1 EX 100000 | TYPE h
SETEX a 100000 v | TTL a | GET a | SETEX a 0 v | SETEX a -1 v | SETEX a x v | SETEX a 100000 | PSETEX a 200000000 w
PTTL a | GET a | PSETEX a 0 v | PSETEX a 9223372036854775807 v | SETEX a 9223372036854775 v | SETEX l 1000000000 ''
TTL l | GETEX a | TTL a | GETEX a EX 300000 | TTL a | GETEX a PX 400000000 | TTL a | GETEX a EXAT 4000000000
EXPIRETIME a | GETEX a PXAT 5000000000000 | EXPIRETIME a | GETEX a PERSIST | TTL a | GETEX a PERSIST | GETEX none EX 5
GETEX none EX x | GETEX none WHAT | GETEX a EX | GETEX a EX 0 | GETEX a EX x | GETEX a KEEPTTL | GETEX a NX
GETEX a GET | GETEX a EX 5 PERSIST | GETEX a PERSIST EX 5 | GETEX a EX 5 PX 5 | GETEX a EXAT 1 | EXISTS a | GETEX h
HSET g a 1 | GETEX g | GETEX g EX 5 | GETEX g EX x | GETEX | SET a 1 | EXPIRE a 100000 | TTL a | EXPIRE a 100000 NX
EXPIRE a 200000 XX | TTL a | EXPIRE a 300000 GT | TTL a | EXPIRE a 100000 GT | TTL a | EXPIRE a 400000 LT | TTL a
EXPIRE a 100000 LT | TTL a | EXPIRE a 200000 XX GT | TTL a | EXPIRE a 100000 XX LT | TTL a | EXPIRE a 5 NX XX
EXPIRE a 5 NX GT | EXPIRE a 5 LT NX | EXPIRE a 5 GT LT | EXPIRE a 5 GT GT LT XX | EXPIRE a 5 WHAT | EXPIRE a x WHAT
EXPIRE a x | EXPIRE a 5 nx | EXPIRE none 5 | EXPIRE none x | EXPIRE none 9223372036854775807
EXPIRE a 9223372036854775807 | EXPIRE a -9223372036854775807 | PEXPIRE a 9223372036854775807
EXPIRE a 9223372036854775 | EXPIRE a | EXPIRE | PERSIST a | PERSIST a | PERSIST none | TTL a | EXPIRE a 100000 GT
EXPIRE a 100000 XX | EXPIRE a 100000 LT | TTL a | PERSIST a | EXPIRE a 100000 NX | TTL a | PEXPIRE a 200000000
PTTL a | EXPIREAT a 4000000000 | EXPIRETIME a | EXPIREAT a 4000000000 GT | EXPIREAT a 4000000000 LT
PEXPIREAT a 4000000000001 GT | PEXPIREAT a 4000000000000 LT | PEXPIREAT a 5000000000000 | PEXPIRETIME a
EXPIRE a -1 GT | EXISTS a | EXPIRE a 0 | EXISTS a | EXPIRE a 0 | SET a 1 | EXPIRE a -1 | GET a | SET a 1
EXPIREAT a 1 | GET a | SET a 1 | PEXPIREAT a -5 | GET a | SET a 1 | PEXPIRE a -9223372036854775808 | GET a | SET a 1
EXPIRE a -1 XX | GET a | EXPIRE a -1 LT | GET a | SET a 1 EX 100000 | INCR a | APPEND a 0 | INCRBYFLOAT a 1.5
SETRANGE a 0 9 | DECRBY a 5 | TTL a | GETSET a 2 | TTL a | SET a 1 EX 100000 | MSET a 2 | TTL a | SET a 1 EX 100000
DEL a | SET a 1 | TTL a | EXPIRE a 100000 | RENAME a b | TTL b | SET a 1 | TTL a | RENAME a b | TTL b
EXPIRE b 200000 | SET c 3 EX 100000 | RENAME b c | TTL c | COPY c d | TTL d | TTL c | SET e 1 | COPY e c REPLACE
TTL c | RENAMENX d f | TTL f | RENAME f f | TTL f | GETDEL f | SET f 1 | TTL f | SETNX f 2 | DEL h | HSET h a 1
EXPIRE h 100000 | HSET h b 2 | HINCRBY h a 1 | HDEL h b | TTL h | HDEL h a | HSET h a 1 | TTL h | SADD s a b
EXPIRE s 100000 | SADD s c | SREM s a | SPOP s 0 | TTL s | SADD t x | EXPIRE t 200000 | SMOVE s t b | TTL t
SUNIONSTORE t s | TTL t | EXPIRE s 100000 | SINTERSTORE s s t | TTL s | ZADD z 1 a 2 b | EXPIRE z 100000 | ZADD z 3 c
ZINCRBY z 1 a | ZREM z b | ZPOPMIN z | TTL z | EXPIRE z 100000 | FLUSHALL | SET z 1 | TTL z | SET a 1 | WATCH a
EXPIRE a 100000 | MULTI | PING | EXEC | WATCH a | PERSIST a | MULTI | PING | EXEC | WATCH a | PERSIST a
EXPIRE a 100000 XX | TTL a | MULTI | PING | EXEC | WATCH a | GETEX a | MULTI | PING | EXEC | WATCH a
GETEX a EX 100000 | MULTI | PING | EXEC | WATCH a | GETEX a PERSIST | MULTI | PING | EXEC | WATCH a | EXPIRE a -1
MULTI | PING | EXEC | WATCH a | EXPIRE a -1 | MULTI | PING | EXEC | MULTI | SET a 1 EX 5 | SET b 1 EX x | SET b 1 EX
EXPIRE a x | PEXPIREAT a 1 | GET a | TTL a | EXEC | DBSIZE | KEYS *
"""
OBJECTS = f"""
SET i 12345678 | SET s text | SET long {"x" * 45} | SET short {"x" * 44} | HSET h a 1 | HSET wide a {"x" * 65}
SADD n 1 2 | SADD t 1 a | ZADD z 1 a | ZADD y 1 {"x" * 65} | OBJECT ENCODING i | OBJECT ENCODING s
OBJECT ENCODING long | OBJECT ENCODING short | OBJECT ENCODING h | OBJECT ENCODING wide | OBJECT ENCODING n
OBJECT ENCODING t | OBJECT ENCODING z | OBJECT ENCODING y | OBJECT ENCODING none | OBJECT | OBJECT ENCODING
OBJECT WHAT i | OBJECT ENCODING a b | OBJECT FREQ s | OBJECT FREQ none | OBJECT IDLETIME s | OBJECT IDLETIME none
OBJECT REFCOUNT s | OBJECT REFCOUNT none | MEMORY USAGE none | MEMORY | MEMORY USAGE | MEMORY USAGE s SAMPLES
MEMORY USAGE s SAMPLES x | MEMORY USAGE s SAMPLES -1 | MEMORY USAGE none SAMPLES 5 | MEMORY USAGE s WHAT 5
MEMORY WHAT
"""
ODD = """
RANDOMKEY | RANDOMKEY x | SET k 1 | RANDOMKEY | HSET h a 1 | HRANDFIELD h | HRANDFIELD h 0 | HRANDFIELD h 5
HRANDFIELD h -2 | HRANDFIELD h -2 WITHVALUES | HRANDFIELD h 2 withvalues | HRANDFIELD h x | HRANDFIELD h 1 x
HRANDFIELD h 1 WITHVALUES x | HRANDFIELD none | HRANDFIELD none -2 WITHVALUES | HRANDFIELD k | HRANDFIELD
SADD s a b c | SADD t b c d | SINTERCARD 2 s t | SINTERCARD 2 s t LIMIT 1 | SINTERCARD 2 s t LIMIT 0
SINTERCARD 2 s t LIMIT 9 limit 1 | SINTERCARD 2 s t LIMIT -1 | SINTERCARD 2 s t LIMIT | SINTERCARD 1 s t
SINTERCARD 3 s t | SINTERCARD 0 s | SINTERCARD x s | SINTERCARD 2 s none | SINTERCARD 2 none k | COMMAND GETKEYS
COMMAND GETKEYS get | COMMAND GETKEYS get k | COMMAND GETKEYS get k l | COMMAND GETKEYS what k | COMMAND GETKEYS ping x
COMMAND GETKEYS mset a 1 b 2 | COMMAND GETKEYS eval x 2 a b c | COMMAND GETKEYS eval x 0 | COMMAND GETKEYS eval x 3 a
COMMAND GETKEYS sintercard 2 a b LIMIT 1 | COMMAND GETKEYS sintercard 3 a b | COMMAND GETKEYS memory usage k
INCRBYFLOAT f 1e5000 | INCRBYFLOAT f 1e-5000 | INCRBYFLOAT f 0e5000 | INCRBYFLOAT f 1e-4000 | SET g 1e4932
INCRBYFLOAT g 1e4932 | SET g 1e5000 | INCRBYFLOAT g 1 | HINCRBYFLOAT h f 1e5000 | HINCRBYFLOAT h f 1e-400
HSET h g 1e4932 | HINCRBYFLOAT h g 1e4932 | ZADD z 1e-400 a | ZADD z 0e-400 a | ZADD z 5e-324 b | ZINCRBY z 1e-400 a
CLIENT LIST ID 99999 | CLIENT LIST ID x | CLIENT LIST ID | CLIENT LIST TYPE master | CLIENT LIST TYPE pubsub
CLIENT LIST TYPE what | CLIENT LIST x | HELLO 3 nonsense | HELLO 3 SETNAME | INFO nothing | WAIT 0 x
"""
TABLES = {
    "odd": ODD,
    "expiry": EXPIRY,
    "hashes": HASHES,
    "objects": OBJECTS,
    "sets": SETS,
    "sorted sets": SORTED_SETS,
    "strings": STRINGS,
    "transactions": TRANSACTIONS,
}


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    directory: pathlib.Path = tmp_path_factory.mktemp("redis")
    with redis_server(directory) as port:
        yield port


def connect() -> Client:
    """Return a client of a new kv server, which has the time of day."""
    server = Server()
    server.node.time_ms = int(time.time() * 1000)
    return server.connect()


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("name", TABLES)
def test_each_reply_is_that_of_redis(port: int, name: str, protocol: int) -> None:
    pair = Pair(port, connect(), protocol)
    pair.check("FLUSHALL")
    lines = [line.strip() for line in TABLES[name].replace("\n", "|").split("|") if line.strip()]
    for at, line in enumerate(lines):
        pair.check(line, lines[:at])
    pair.close()


AFTER_THE_END = """
GET a | TTL a | EXPIRE a 100000 | PERSIST a | TYPE h | HGETALL h | EXISTS a h | DBSIZE | KEYS * | SCAN 0 | RENAME a b
COPY a b | DEL a | GETEX a PERSIST | SET c 1 XX | SET a 1 NX | TTL a | INCR b | TTL b | HSET h b 1 | HGETALL h | TTL h
"""


@pytest.mark.parametrize("protocol", [2, 3])
def test_a_key_whose_time_has_passed_is_gone_as_in_redis(port: int, protocol: int) -> None:
    server = Server()
    server.node.pass_time(0)
    pair = Pair(port, server.connect(), protocol)
    for line in ("FLUSHALL", "MSET a 1 b 1 c 1", "HSET h a 1", *(f"PEXPIRE {key} 1" for key in "abch")):
        pair.check(line)
    wait_until(lambda: ask(port, resp("EXISTS", "a", "b", "c", "h")).startswith(b":0"), "the keys end")
    server.node.pass_time(1)
    for line in AFTER_THE_END.replace("\n", "|").strip("|").split("|"):
        pair.check(line)
    pair.close()


TEMPLATES = """
SET K V | SET K V NX | SET K V XX GET | GET K | GETSET K V | GETDEL K | APPEND K V | INCR K | INCRBYFLOAT K S
STRLEN K | GETRANGE K I I | SETRANGE K 3 V | MSETNX K V K V | MGET K K | DEL K K | RENAME K K | RENAMENX K K
COPY K K | TYPE K | COPY K K REPLACE | EXISTS K K | HSET K M V | HSET K M V M V | HSETNX K M V | HGET K M | HGETALL K
HDEL K M M | HINCRBY K M I | HLEN K | HMGET K M M | SADD K M M | SREM K M | SMEMBERS K | SISMEMBER K M | SUNION K K
SINTER K K | SDIFF K K | SCARD K | SUNIONSTORE K K K | SINTERSTORE K K K | SDIFFSTORE K K K | SMOVE K K M
ZADD K S M S M | ZADD K NX S M | ZADD K XX CH S M | ZADD K GT S M | ZADD K LT CH S M | ZADD K INCR S M
ZADD K XX INCR S M | ZADD K GT INCR S M | ZINCRBY K S M | ZREM K M | ZSCORE K M | ZRANK K M | ZREVRANK K M
ZRANGE K I I WITHSCORES | ZRANGE K I I REV | ZRANGE K S S BYSCORE LIMIT I I | ZRANGE K S S BYSCORE REV LIMIT I I
ZREMRANGEBYRANK K I I | ZREMRANGEBYSCORE K S S | ZPOPMIN K | ZPOPMAX K 2 | ZCOUNT K S S | WATCH K | MULTI | EXEC
EXEC | DISCARD | UNWATCH
SET K V EX R | SET K V KEEPTTL | SET K V XX GET PXAT A | SETEX K R V | GETEX K EX R | GETEX K PERSIST | EXPIRE K R
EXPIRE K R NX | EXPIRE K R XX | EXPIRE K -1 | PEXPIREAT K A | PEXPIREAT K A GT | PEXPIREAT K A LT | PEXPIREAT K A XX GT
PERSIST K | TTL K | TTL K | PTTL K | EXPIRETIME K | PEXPIRETIME K
"""


@pytest.mark.parametrize("protocol", [2, 3])
def test_random_sequences_get_the_replies_of_redis(port: int, protocol: int) -> None:
    rng = random.Random(protocol)
    templates = [line.split() for line in TEMPLATES.replace("\n", "|").split("|") if line.strip()]
    arguments = {
        "K": ["a", "b", "c", "d"],
        "V": ["1", "-7", "x", "2.5"],
        "M": ["m", "n", "o", "5"],
        "S": ["1", "2", "-1.5", "(2", "inf", "0"],
        "I": ["0", "1", "2", "-1", "-2"],
        "R": ["100000", "200000"],
        "A": ["3000000000000", "4000000000000", "5000000000000"],
    }
    pair = Pair(port, connect(), protocol)
    pair.check("FLUSHALL")
    history: list[str] = []
    for _ in range(4000):
        line = " ".join(rng.choice(arguments.get(part, [part])) for part in rng.choice(templates))
        pair.check(line, history)
        history.append(line)
    pair.close()


def test_monitoring_finds_the_fields_of_redis_in_info(port: int) -> None:
    def fields(reply: bytes) -> set[tuple[str, str]]:
        found, section = set(), ""
        for line in reply.decode().splitlines():
            name, colon, _ = line.partition(":")
            section = line if line.startswith("#") else section
            found |= {(section, name)} if colon else set()
        return found

    ask(port, resp("SET", "a", "1"))
    client = connect()
    client.ask("SET", "a", "1")
    ours = {each for each in fields(client.ask("INFO")) if not each[1].startswith(("raft_", "slave"))}
    assert ours - fields(ask(port, resp("INFO"))) == {("# Server", "server_id")}
    assert {name for _, name in ours} >= {"uptime_in_seconds", "maxclients", "used_memory_rss", "used_cpu_user", "db0"}
    assert {name for _, name in ours} >= {"arch_bits", "run_id", "tcp_port", "maxmemory_policy"}
