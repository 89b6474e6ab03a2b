"""Users of the kv server: logins, and each right against each command."""

from __future__ import annotations

import shutil
from hashlib import sha1
from typing import Any

import pytest
from twisted.internet.defer import Deferred, execute
from twisted.python.failure import Failure

from tests.support.kv import Client, Server, resp
from tests.support.real_redis import ask, redis_server
from txraft.errors import NotLeader
from txraft.frontend.logins import WRONG_S
from txraft.kv.store.commands import TABLE, Kind
from txraft.sessions.passwords import PasswordHash
from txraft.sessions.users import ChangeKind, User, UserChange

HASH = str(PasswordHash.of(b"secret", cost=2))
GET = "return redis.call('get', KEYS[1])"
SCRIPT_GET, SHA = f'"{GET}"', sha1(GET.encode()).hexdigest()
SCRIPT_SET = "\"return redis.call('set', KEYS[1], 1)\""

SAMPLES = f"""
acl whoami | append $s x | asking | auth x y | client list | cluster slots | command count | config get save
copy $s $new | dbsize | decr $n | decrby $n 2 | del $s $n | delex $s | discard | echo x | eval {SCRIPT_GET} 1 $s
eval {SCRIPT_SET} 1 $s | eval_ro {SCRIPT_GET} 1 $s | evalsha {SHA} 1 $s
evalsha_ro {SHA} 1 $s | exec | exists $s $n | expire $s 9 | expireat $s 9999999999
expiretime $s | flushall | flushdb | get $s | getdel $s | getex $s EX 9 | getrange $s 0 -1 | getset $s x | hdel $h f
hello | hexists $h f | hget $h f | hgetall $h | hincrby $h i 1 | hincrbyfloat $h i 1 | hkeys $h | hlen $h | hmget $h f
hmset $h f 1 | hscan $h 0 | hset $h f 1 | hsetnx $h new 1 | hstrlen $h f | hvals $h | incr $n | incrby $n 2
incrbyfloat $n 2 | info | keys $* | memory usage $s | mget $s $n | mset $s 1 $n 2 | msetnx $new 1 $newer 2 | multi
object encoding $s | persist $t | pexpire $s 9 | pexpireat $s 9999999999999 | pexpiretime $s | ping | psetex $s 9 x
psubscribe __keyspace@0__:$* | pttl $t | punsubscribe | quit | readonly | readwrite | rename $s $n | renamenx $s $new
reset | role | sadd $set x | scan 0 match $* | scard $set | script load "return 1" | script exists x | script flush
sdiff $set $other | sdiffstore $new $set $other | select 0 | set $s x | setex $s 9 x | setnx $new x | setrange $s 0 x
sinter $set $other | sinterstore $new $set $other | sismember $set m | smembers $set | smismember $set m
smove $set $other m | spop $set | srandmember $set | srem $set m | sscan $set 0 | strlen $s | substr $s 0 -1
subscribe __keyspace@0__:$s | sunion $set $other | sunionstore $new $set $other | time | touch $s | ttl $t | type $s
unlink $s | unsubscribe | unwatch | wait 0 0 | watch $s | zadd $z 1 x | zcard $z | zcount $z 0 9 | zincrby $z 1 m
zlexcount $z - + | zmscore $z m | zpopmax $z | zpopmin $z | zrange $z 0 -1 | zrangebylex $z - + | zrangebyscore $z 0 9
zrank $z m | zrem $z m | zremrangebylex $z - + | zremrangebyrank $z 0 -1 | zremrangebyscore $z 0 9 | zrevrange $z 0 -1
zrevrangebylex $z + - | zrevrangebyscore $z 9 0 | zrevrank $z m | zscan $z 0 | zscore $z m
hrandfield $h | randomkey | sintercard 2 $set $other
"""
"""At least one request for each command. A `$` begins each key."""

REQUESTS = [" ".join(sample.split()) for line in SAMPLES.strip().splitlines() for sample in line.split(" | ")]
FOR_READERS = ("eval", "script load", "script exists")
FILLING = (
    "set s SECRET",
    "set n 5",
    "set t SECRET EX 1000",
    "hset h f SECRET i 5",
    "sadd set m SECRET",
    "sadd other m SECRET y",
    "zadd z 1 m 2 SECRET",
)


class UserServer(Server):
    """A kv server of a cluster with users."""

    def __init__(self, *users: User, is_ready: bool = True) -> None:
        super().__init__()
        for user in users:
            self.node.sessions.users.apply(UserChange.adding(user))
        self.logins = self.host.logins
        self.logins._run_in_thread = self.run
        self.logins.is_ready = is_ready
        self.hashed = 0

    def run(self, function: Any, *arguments: Any) -> Deferred[Any]:
        self.hashed += 1
        return execute(function, *arguments)

    def change(self, change: UserChange) -> None:
        assert self.node.sessions.users.apply(change) is None
        self.clock.advance(0)

    def login(self, name: str) -> Client:
        client = self.connect()
        reply = client.ask("AUTH", name, "secret")
        self.clock.advance(0)
        assert reply + client.received() == b"+OK\r\n"
        return client


def filled(user: User) -> tuple[UserServer, Client]:
    """Return a server with keys of two prefixes, whose values have `SECRET`, and a client of this user."""
    server = UserServer(user, User("root", HASH))
    root = server.login("root")
    for prefix in ("a:", "b:"):
        for line in FILLING:
            name, key, *rest = line.split()
            assert not root.ask(name, prefix + key, *rest).startswith(b"-")
    root.ask("SCRIPT", "LOAD", GET)
    return server, server.login(user.name) if user.password else server.connect()


def state(server: UserServer) -> dict[bytes, str]:
    return {key: repr(value) for key, value in server.machine._state.items()}


def as_line(request: str, *prefixes: str) -> bytes:
    """Return a line with a request whose keys have these prefixes. With a small letter, it may be one of raftcore's."""
    for prefix in prefixes:
        request = request.replace("$", prefix, 1)
    return request[0].upper().encode() + request[1:].encode() + b"\r\n"


def test_there_is_a_sample_for_each_command():
    assert {request.split()[0] for request in REQUESTS} == {command.name for command in TABLE}


@pytest.mark.parametrize("sample", REQUESTS)
def test_a_user_with_all_rights_may_do_everything(sample):
    _, client = filled(User("alice", HASH))
    assert b"NOPERM" not in client.send(as_line(sample, *["a:"] * 3))


@pytest.mark.parametrize("user", [User("alice", HASH, may_write=False), User("default", may_write=False)])
@pytest.mark.parametrize("sample", REQUESTS)
def test_a_read_only_user_changes_nothing(sample, user):
    """`default` is that of clients that haven't logged in."""
    server, client = filled(user)
    before = state(server)
    reply = client.send(as_line(sample, *["a:"] * 3))
    assert state(server) == before
    name = sample.split()[0]
    is_write = next(command.kind is Kind.WRITE for command in TABLE if command.name == name)
    assert reply.startswith(b"-NOPERM") == (is_write and not sample.startswith(FOR_READERS)), reply


@pytest.mark.parametrize("sample", [sample for sample in REQUESTS if "$" in sample])
def test_a_user_with_a_prefix_has_no_other_key_at_any_place(sample):
    count = sample.count("$")
    _, client = filled(User("alice", HASH, prefix=b"a:"))
    assert b"NOPERM" not in client.send(as_line(sample, *["a:"] * count)), "all keys are this user's"
    for place in range(count):
        server, client = filled(User("alice", HASH, prefix=b"a:"))
        before = state(server)
        reply = client.send(as_line(sample, *("b:" if at == place else "a:" for at in range(count))))
        assert reply.startswith((b"-NOPERM", b"-ERR The user executing the script can't access")), reply
        assert state(server) == before


@pytest.mark.parametrize("sample", [sample for sample in REQUESTS if "$" not in sample])
def test_a_user_with_a_prefix_may_do_what_does_not_concern_all_keys(sample):
    _, client = filled(User("alice", HASH, prefix=b"a:"))
    reply = client.send(as_line(sample))
    assert reply.startswith(b"-NOPERM") == (sample in ("flushall", "flushdb", "randomkey", "script flush")), reply
    assert b"SECRET" not in reply
    assert b"b:" not in reply


@pytest.mark.parametrize("sample", REQUESTS)
def test_a_client_that_has_not_logged_in_may_do_nothing(sample):
    reply = UserServer(User("alice", HASH)).connect().send(as_line(sample, *["a:"] * 3))
    is_allowed = sample.split()[0] in ("auth", "quit", "reset")
    assert reply.startswith(b"-NOAUTH ") != is_allowed, reply


def test_lines_of_raftcore_need_the_same_rights():
    server, client = filled(User("alice", HASH, may_write=False, prefix=b"a:"))
    before = state(server)
    replies = client.send(b"get a:s\nget b:s\nset a:s 1\nset b:s 1\ndel a:s\n")
    assert [line.split()[:2] for line in replies.splitlines()] == [[b"OK", b"SECRET"], *[[b"ERROR", b"NOPERM"]] * 4]
    assert state(server) == before
    assert server.connect().send(b"get a:s\n") == b"ERROR NOAUTH Authentication required.\r\n"


@pytest.mark.parametrize("pattern", ["*", "a*", "?:*", "[a]:*", "\\\\*", "b:*", ""])
def test_a_search_must_stay_within_the_prefix(pattern):
    _, client = filled(User("alice", HASH, prefix=b"a:"))
    for request in (["KEYS", pattern], ["SCAN", "0"], ["SCAN", "0", "MATCH", "a:*", "MATCH", pattern]):
        assert client.ask(*request).startswith(b"-NOPERM"), request
    for pattern_of_event in (f"__keyspace@0__:{pattern}", "__keyevent@0__:*", "*"):
        assert client.ask("PSUBSCRIBE", pattern_of_event).startswith(b"-NOPERM")
    assert client.ask("SUBSCRIBE", "__keyevent@0__:set").startswith(b"-NOPERM")


def test_a_script_has_the_rights_of_its_user_also_within_a_transaction():
    server, client = filled(User("alice", HASH, prefix=b"a:"))
    keys = "return redis.call('keys', ARGV[1])"
    write = "redis.call('set', 'a:new', 1) redis.call('set', 'b:new', 1)"
    assert client.ask("EVAL", keys, 0, "*").startswith(b"-ERR The user executing the script can't access")
    assert client.ask("EVAL", keys, 0, "a:s*") == b"*2\r\n$3\r\na:s\r\n$5\r\na:set\r\n"
    client.send(resp("MULTI") + resp("EVAL", write, 0))
    assert b"can't access at least one of the keys" in client.ask("EXEC")
    assert {b"a:new", b"b:new"} & server.machine._state.keys() == {b"a:new"}


def test_a_refused_command_aborts_the_transaction():
    _, client = filled(User("alice", HASH, may_write=False))
    client.send(resp("MULTI") + resp("GET", "a:s"))
    assert client.ask("SET", "a:s", 1).startswith(b"-NOPERM")
    assert client.ask("EXEC").startswith(b"-EXECABORT")


def test_requests_after_a_login_wait_for_it():
    """Most libraries send them at once. The last ones came while the password was checked, the client has sent all."""
    for login in (resp("AUTH", "alice", "secret"), resp("HELLO", "2", "AUTH", "alice", "secret", "SETNAME", "me")):
        server, _ = filled(User("alice", HASH))
        check: Deferred[Any] = Deferred()
        server.logins._run_in_thread = lambda *_, check=check: check
        server.logins._remembered.clear()
        client = server.connect()
        assert client.send(resp("GET", "a:n") + login + resp("GET", "a:n")).startswith(b"-NOAUTH")
        assert client.send(resp("INCR", "a:n")) == b""
        client.protocol.readConnectionLost()
        check.callback(True)
        server.clock.advance(0)
        assert client.received().endswith(b"$1\r\n5\r\n:6\r\n")
        assert client.transport.disconnecting


def test_a_client_may_log_in_thousands_of_times_at_once():
    server, client = filled(User("alice", HASH))
    replies = client.send(resp("AUTH", "alice", "secret") * 5000 + resp("PING"))
    while server.clock.getDelayedCalls():
        server.clock.advance(0)
        replies += client.received()
    assert replies == b"+OK\r\n" * 5000 + b"+PONG\r\n"


def test_a_wrong_password_is_answered_late_and_in_order():
    server, _ = filled(User("alice", HASH))
    client = server.connect()
    assert client.send(resp("AUTH", "alice", "wrong") + resp("GET", "a:s")) == b""
    server.clock.advance(WRONG_S)
    wrong, refused = client.received().splitlines()
    assert wrong == b"-WRONGPASS invalid username-password pair or user is disabled."
    assert refused == b"-NOAUTH Authentication required."


def test_a_server_reads_on_during_a_login_to_notice_that_the_client_leaves():
    server, _ = filled(User("alice", HASH))
    client = server.connect()
    client.send(resp("AUTH", "alice", "wrong"))
    assert client.transport.producerState == "producing"
    # Data can wait with the system.
    client.send(resp("GET", "a:s"))
    assert client.transport.producerState == "paused"
    server.clock.advance(WRONG_S)
    server.clock.advance(0)
    assert client.received().endswith(b"-NOAUTH Authentication required.\r\n")
    assert client.transport.producerState == "producing"


def test_a_user_is_removed_from_open_connections():
    server, client = filled(User("alice", HASH))
    root = server.login("root")
    server.change(UserChange(ChangeKind.REMOVE, "alice"))
    assert client.transport.disconnecting
    assert not root.transport.disconnecting


def test_a_user_that_is_removed_and_added_again_is_disconnected():
    """A server that was cut off learns of both at once."""
    server, client = filled(User("alice", HASH))
    server.node.sessions.users.apply(UserChange(ChangeKind.REMOVE, "alice"))
    server.change(UserChange.adding(User("alice", HASH)))
    assert client.transport.disconnecting
    assert server.login("alice").ask("GET", "a:n") == b"$1\r\n5\r\n"


def test_a_right_is_removed_from_open_connections_after_the_replies():
    server, client = filled(User("alice", HASH))
    server.node.is_immediate = False
    client.send(resp("GET", "a:n"))
    server.change(UserChange(ChangeKind.CHANGE, "alice", may_write=False))
    assert not client.transport.disconnecting
    server.node.answer()
    assert client.received() == b"$1\r\n5\r\n"
    assert client.transport.disconnecting


def test_a_server_that_stops_answers_a_login_of_the_same_turn():
    """Otherwise, it would wait for `stop_timeout`, and the client would get no answer."""
    server, check = UserServer(User("alice", HASH)), Deferred()
    server.logins._run_in_thread = lambda *_: check
    client = server.connect()
    assert client.ask("AUTH", "alice", "secret") == b""
    check.callback(True)
    server.factory.finish()
    server.clock.advance(0)
    assert client.received() == b"+OK\r\n"
    assert client.transport.disconnecting


def test_a_new_password_leaves_connections_open():
    server, client = filled(User("alice", HASH))
    server.change(UserChange(ChangeKind.CHANGE, "alice", password=str(PasswordHash.of(b"other", cost=2))))
    assert client.ask("GET", "a:n") == b"$1\r\n5\r\n"


def test_the_first_user_disconnects_clients_that_have_not_logged_in_unless_they_keep_their_rights():
    for user, is_closed in ((User("alice", HASH), True), (User("default"), False), (User("default", "", False), True)):
        server = UserServer()
        client = server.connect()
        assert client.ask("SET", "a", 1) == b"+OK\r\n"
        server.change(UserChange.adding(user))
        assert client.transport.disconnecting == is_closed
        assert is_closed or client.ask("GET", "a") == b"$1\r\n1\r\n"


def test_reset_logs_out():
    server = UserServer(User("alice", HASH))
    client = server.login("alice")
    assert client.ask("ACL", "WHOAMI") == b"$5\r\nalice\r\n"
    assert client.ask("RESET") == b"+RESET\r\n"
    assert client.ask("GET", "a").startswith(b"-NOAUTH")


def test_a_broken_line_ends_the_connection_with_an_error_also_before_the_login():
    client = UserServer(User("alice", HASH)).connect()
    assert client.send(b'PING "x\r\nPING\r\n') == b"-ERR Protocol error: unbalanced quotes in request\r\n"
    assert client.transport.disconnecting


def test_a_server_that_does_not_know_the_users_yet_lets_clients_wait():
    """Otherwise, it would pass on writes of strangers to the leader after each of its starts."""
    for users, reply in (((), b"+OK\r\n+PONG\r\n"), ((User("alice", HASH),), b"-NOAUTH")):
        server = UserServer(is_ready=False)
        client = server.connect()
        assert client.ask("PING") == b"+PONG\r\n"
        assert client.send(resp("SET", "a", 1) + resp("PING")) == b""
        for user in users:
            server.node.sessions.users.apply(UserChange.adding(user))
        server.logins._caught_up(None)
        assert client.received().startswith(reply)


def test_clients_get_an_error_if_a_server_cannot_learn_who_the_users_are():
    """A server that belongs to no cluster left them without an answer for good."""
    server = UserServer(is_ready=False)
    client = server.connect()
    assert client.send(resp("SET", "a", 1) + resp("PING") + b"get a\r\n") == b""
    server.logins._try_again(Failure(NotLeader(None)))
    refused, *others = client.received().splitlines()
    assert refused.startswith(b"-CLUSTERDOWN ")
    assert others == [b"+PONG", b"NOT_LEADER "]
    assert client.send(resp("SET", "a", 1)) == b""
    server.logins._caught_up(None)
    assert client.received() == b"+OK\r\n"


# -- beside a real Redis

CONVERSATIONS = """
GET x | PING | HELLO | HELLO 3 | HELLO 9 | MULTI | FOO 1 | GET | AUTH | AUTH a b c | ACL WHOAMI | SUBSCRIBE x
AUTH alice wrong | AUTH nobody secret | AUTH wrong | HELLO 2 AUTH alice wrong | GET a:1
AUTH alice secret | ACL WHOAMI | GET a:1 | GET b:1 | MGET a:1 b:1 | SET a:1 x | SET b:1 x | FLUSHALL
AUTH alice secret | MULTI | GET a:1 | SET a:1 1 | EXEC | MULTI | GET a:1 | EXEC | WATCH b:1 | FOO | GET
AUTH alice secret | SUBSCRIBE __keyspace@0__:b:1 | PSUBSCRIBE * | ACL FOO | ACL WHOAMI x | ACL
AUTH alice secret | EVAL "return redis.pcall('get', 'b:1')" 0 | EVAL "return redis.pcall('set', 'a:1', 1)" 0
AUTH alice secret | AUTH alice wrong | ACL WHOAMI | RESET | GET a:1 | AUTH secret | ACL WHOAMI
HELLO 3 AUTH default wrong | HELLO 2 AUTH default secret | RESET | PING
"""


@pytest.mark.process
@pytest.mark.skipif(shutil.which("redis-server") is None, reason="needs Debian's package redis")
def test_the_answers_are_those_of_redis(tmp_path):
    with redis_server(tmp_path) as port:
        allowed = b"+@read +@transaction +@connection +acl|whoami +eval +subscribe +psubscribe -@write"
        ask(port, b"ACL SETUSER alice on >secret ~a:* resetchannels " + allowed + b"\r\n")
        ask(port, b"CONFIG SET requirepass secret\r\n" + resp("QUIT"))
        for line in CONVERSATIONS.strip().splitlines():
            conversation = line.replace(" | ", "\r\n").encode() + b"\r\n" + resp("QUIT")
            expected = ask(port, conversation)
            server = UserServer(User("alice", HASH, may_write=False, prefix=b"a:"), User("default", HASH))
            client = server.connect()
            replies = client.send(conversation)
            while not client.transport.disconnecting:
                server.clock.advance(WRONG_S)
                replies += client.received()
            assert _without_hello(replies) == _without_hello(expected), line


def _without_hello(replies: bytes) -> list[bytes]:
    """Return the lines, without numbers, lengths and the exact version."""
    return [line for line in replies.splitlines() if not line.startswith((b":", b"$", b"7.0"))]


def test_a_user_that_is_denied_scripts_may_do_everything_else() -> None:
    _, client = filled(User("plain", HASH, may_run_scripts=False))
    for request in (("EVAL", GET, 1, "a:n"), ("EVALSHA_RO", SHA, 1, "a:n"), ("SCRIPT", "LOAD", GET)):
        assert client.ask(*request).startswith(b"-NOPERM ")
        assert b"-EXECABORT " in client.send(resp("MULTI") + resp(*request) + resp("EXEC"))
    assert client.ask("INCR", "a:n") + client.ask("FLUSHALL") == b":6\r\n+OK\r\n"


def test_a_user_is_disconnected_when_it_is_denied_scripts() -> None:
    server, client = filled(User("plain", HASH))
    server.change(UserChange(ChangeKind.CHANGE, "plain", may_run_scripts=False))
    assert client.transport.disconnecting
