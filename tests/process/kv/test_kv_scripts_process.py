"""Scripts on real servers, whose leader dies: redis-py's `lock()`, and scripts that a client has loaded."""

from __future__ import annotations

import contextlib
import pathlib
from hashlib import sha1

import pytest
import redis
from redis.exceptions import LockError, LockNotOwnedError

from tests.support.processes import DEADLINE_S, wait_until
from tests.support.real_servers import start_all, three_servers

pytestmark = [pytest.mark.process, pytest.mark.full]


def test_locks_and_loaded_scripts_survive_the_leader(tmp_path: pathlib.Path) -> None:
    servers = three_servers(tmp_path)
    with contextlib.ExitStack() as stack:
        leader, followers = start_all(servers, stack)
        first, second = [
            stack.enter_context(redis.Redis(port=server.client_port, socket_timeout=DEADLINE_S)) for server in followers
        ]
        sha = first.script_load("return redis.call('incrby', KEYS[1], ARGV[1])")
        lock, rival = first.lock("lock", timeout=3600), second.lock("lock", timeout=3600)
        assert lock.acquire(blocking=False)
        assert not rival.acquire(blocking=False)
        with pytest.raises(LockError):
            rival.release()
        leader.kill()
        assert second.evalsha(sha, 1, "counter", 5) == 5
        assert lock.extend(600) and lock.reacquire() and lock.owned()
        assert 3590 < second.ttl("lock") <= 3600
        lock.release()
        assert rival.acquire(blocking=False)
        assert second.pexpire("lock", 100)
        wait_until(lambda: not first.exists("lock"), "the lock ends")
        with pytest.raises(LockNotOwnedError):
            rival.release()
        assert first.script_exists(sha, "0" * 40) == [True, False]
        pipeline = second.pipeline()
        first.register_script("return redis.call('get', KEYS[1])")(keys=["counter"], client=pipeline)
        assert pipeline.incr("counter").execute() == [b"5", 6]


def has_lower_budget(client: redis.Redis) -> bool:
    try:
        client.eval("for i = 1, 6e6 do end", 0)
    except redis.ResponseError as error:
        return "limit of 5000000 steps" in str(error)
    return False


def test_careless_scripts_get_errors_and_all_servers_go_on(tmp_path: pathlib.Path) -> None:
    servers = three_servers(
        tmp_path, "min_election_timeout=1500", "max_election_timeout=3000", "kv_max_script_steps=5000000"
    )
    with contextlib.ExitStack() as stack:
        _, followers = start_all(servers, stack)
        clients = [
            stack.enter_context(redis.Redis(port=server.client_port, socket_timeout=DEADLINE_S)) for server in servers
        ]
        client = clients[servers.index(followers[0])]
        for evaluate in (client.eval, client.eval_ro):
            with pytest.raises(redis.ResponseError, match="too many results to unpack"):
                evaluate("return unpack({}, 0, 2^31 - 1)", 0)
        client.eval("return redis.call('set', 'hash', redis.sha1hex(ARGV))", 0)
        wait_until(lambda: has_lower_budget(client), "the leader has put its limit into the log")
        pipeline = client.pipeline()
        for _ in range(50):
            pipeline.eval("while true do redis.call('incr', 'rounds') for i = 1, 1e5 do end end", 0)
        *errors, last = pipeline.incr("after").execute(raise_on_error=False)
        assert all("limit of 5000000 steps of work" in str(error) for error in errors)
        assert last == 1
        read = "return redis.call('mget', 'hash', 'rounds')"
        expected = client.eval_ro(read, 0)
        assert [each.evalsha_ro(sha1(read.encode()).hexdigest(), 0) for each in clients] == [expected] * 3
