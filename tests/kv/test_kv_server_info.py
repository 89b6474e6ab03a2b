"""CLUSTER, ROLE, WAIT, CONFIG and INFO: what clients and monitoring ask about a server and its cluster."""

from __future__ import annotations

import hashlib

import pytest
from redis.crc import key_slot as slot_of_redis_py

from tests.support.kv import Client, Server
from txraft.kv.server.info import key_slot

IDS = [hashlib.sha1(b"10.0.0.%d:1" % number).hexdigest().encode() for number in (2, 3)]
OWN_ID = hashlib.sha1(b"127.0.0.1:1").hexdigest().encode()


@pytest.fixture
def server() -> Server:
    server = Server()
    server.node.advertise("127.0.0.1:8877")
    return server


@pytest.fixture
def client(server: Server) -> Client:
    return server.connect()


@pytest.mark.parametrize("key", [b"", b"a", b"{a}b", b"x{a}b{c}", b"{}a", b"a{", b"a}b{c}", b"{a", b"\x00\xff"])
def test_the_slot_of_a_key_is_that_of_redis_cluster(key: bytes) -> None:
    assert key_slot(key) == slot_of_redis_py(key)


def test_cluster_clients_see_one_shard_whose_master_is_the_leader(server: Server, client: Client) -> None:
    def node(id_: bytes, host: bytes) -> bytes:
        return b"*4\r\n$%d\r\n%b\r\n:8877\r\n$40\r\n%b\r\n*0\r\n" % (len(host), host, id_)

    own, second, third = node(OWN_ID, b"127.0.0.1"), node(IDS[0], b"10.0.0.2"), node(IDS[1], b"10.0.0.3")
    assert client.ask("CLUSTER", "SLOTS") == b"*1\r\n*5\r\n:0\r\n:16383\r\n" + own + second + third
    server.node.role = "follower"
    assert client.ask("CLUSTER", "SLOTS") == b"*1\r\n*5\r\n:0\r\n:16383\r\n" + second + third + own


def test_cluster_nodes_marks_this_server_and_the_master(server: Server, client: Client) -> None:
    server.node.role = "follower"
    lines = client.ask("CLUSTER", "NODES").split(b"\n")[1:4]
    assert lines == [
        IDS[0] + b" 10.0.0.2:8877@8877 master - 0 0 1 connected 0-16383",
        IDS[1] + b" 10.0.0.3:8877@8877 slave " + IDS[0] + b" 0 0 1 connected",
        OWN_ID + b" 127.0.0.1:8877@8877 myself,slave " + IDS[0] + b" 0 0 1 connected",
    ]


def test_wait_returns_the_servers_that_are_sure_to_have_the_last_write(client: Client) -> None:
    assert client.ask("WAIT", "2", "1000") == b":1\r\n"
    assert client.ask("WAIT", "1", "-1") == b"-ERR timeout is negative\r\n"


def test_role_and_info_name_the_master(server: Server, client: Client) -> None:
    assert client.ask("ROLE").startswith(b"*3\r\n$6\r\nmaster\r\n:0\r\n*2\r\n")
    assert b"slave1:ip=10.0.0.3,port=8877,state=online" in client.ask("INFO", "replication")
    server.node.role = "follower"
    assert client.ask("ROLE") == b"*5\r\n$5\r\nslave\r\n$8\r\n10.0.0.2\r\n:8877\r\n$9\r\nconnected\r\n:0\r\n"
    assert b"master_host:10.0.0.2\r\nmaster_port:8877\r\n" in client.ask("INFO", "replication")


def test_info_counts_requests_and_connections(client: Client) -> None:
    client.ask("PING")
    client.ask("SET", "a", "1")
    assert b"total_connections_received:1\r\ntotal_commands_processed:3\r\n" in client.ask("INFO", "stats")


def test_info_tells_the_memory_on_systems_without_linux_files(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("txraft.node.diagnosis.memory._read", lambda path: "")
    assert int(client.ask("INFO", "memory").partition(b"used_memory:")[2].split()[0]) > 1 << 20


@pytest.mark.parametrize("name", ["ACL", "CLIENT", "CLUSTER", "COMMAND", "CONFIG", "MEMORY", "OBJECT"])
def test_the_help_that_an_error_names_exists(client: Client, name: str) -> None:
    assert client.ask(name, "WHAT") == b"-ERR unknown subcommand 'WHAT'. Try %b HELP.\r\n" % name.encode()
    assert client.ask(name, "HELP").startswith(b"*1\r\n+%b has the subcommand" % name.encode())


def test_config_get_takes_patterns_and_config_set_names_raft_conf(client: Client) -> None:
    assert client.ask("CONFIG", "GET", "append*", "save") == (
        b"*6\r\n$11\r\nappendfsync\r\n$6\r\nalways\r\n$10\r\nappendonly\r\n$3\r\nyes\r\n$4\r\nsave\r\n$0\r\n\r\n"
    )
    assert client.ask("CONFIG", "SET", "save", "") == b"-ERR CONFIG SET is not supported; change raft.conf\r\n"


@pytest.mark.parametrize("line", ["INFO", "CLIENT INFO", "CLIENT LIST ID 1", "CLUSTER NODES", "CLUSTER INFO"])
def test_texts_for_people_are_verbatim_strings_in_resp3(client: Client, line: str) -> None:
    assert client.ask(*line.split()).startswith(b"$")
    client.ask("HELLO", "3")
    head, _, rest = client.ask(*line.split()).partition(b"\r\n")
    assert (head, rest[:4]) == (b"=%d" % (len(rest) - 2), b"txt:")
    assert len(rest) > 20


def test_config_get_refuses_patterns_that_take_long_to_read(client: Client) -> None:
    assert (
        client.ask("CONFIG", "GET", *["[a-z]" * 100] * 3)
        == b"-ERR the patterns are longer than 1024 bytes together\r\n"
    )


def test_a_value_with_line_breaks_is_one_reply_to_a_plain_line(client: Client) -> None:
    client.ask("SET", "v", 'one\r\nOK "forged\\"')
    assert client.send(b'get v\nset v "x\\\nget v\n') == b'OK "one\\r\\nOK \\"forged\\\\\\""\r\n' * 2 + b'OK "x\\\r\n'
