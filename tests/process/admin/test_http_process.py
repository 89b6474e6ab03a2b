"""The admin HTTP of real servers, used with a plain HTTP client."""

from __future__ import annotations

import contextlib
import http.client
import json
import pathlib
import signal
import threading
from typing import Any

import pytest

from tests.support.http import Answer, check
from tests.support.processes import DEADLINE_S, TWISTD, free_ports, run, started, terminate, wait_until
from tests.support.real_servers import Server
from tests.support.systems import needs_linux

pytestmark = [pytest.mark.process, pytest.mark.full]

TOKEN = "0123456789-abcdefghij"


class Admin(Server):
    """A server with an admin port."""

    http_port: int
    authorization: str

    @classmethod
    def make(cls, parent: pathlib.Path, *conf: str, is_first: bool = False) -> Admin:
        client_port, rpc_port, http_port = free_ports(3)
        directory = parent / str(rpc_port)
        directory.mkdir()
        lines = [f"rpc_port={rpc_port}", f"kv_port={client_port}", f"http_server_port={http_port}", *conf]
        lines += [f"servers=127.0.0.1:{rpc_port}"] if is_first else []
        (directory / "raft.conf").write_text("\n".join([*lines, ""]))
        server = cls(directory, client_port, rpc_port)
        server.http_port, server.authorization = http_port, ""
        return server

    @property
    def id(self) -> str:
        return f"127.0.0.1:{self.rpc_port}"

    def ask(self, method: str, path: str, body: str = "", **headers: str) -> Answer:
        """Send a request, check the response against the OpenAPI document, and return it."""
        connection = http.client.HTTPConnection("127.0.0.1", self.http_port, timeout=DEADLINE_S)
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        if self.authorization:
            named["Authorization"] = self.authorization
        with contextlib.closing(connection):
            connection.request(method, path, body or None, named)
            got = connection.getresponse()
            answer = Answer(got.status, dict(got.getheaders()), got.read())
        check(method, path.partition("?")[0], answer)
        return answer

    def post(self, path: str, value: object) -> Answer:
        return self.ask("POST", path, json.dumps(value), content_type="application/json")

    def status(self) -> dict[str, Any]:
        try:
            found: dict[str, Any] = self.ask("GET", "/v1/status").json
        except OSError:
            return {"role": "not there"}
        return found


def start_all(stack: contextlib.ExitStack, *servers: Admin) -> None:
    for server in servers:
        server.start(stack)
    for server in servers:
        # The first server is passive, too, until it has bootstrapped the cluster.
        role = "leader" if "servers=" in (server.directory / "raft.conf").read_text() else "passive"
        wait_until(lambda: server.status()["role"] == role, f"it is {role}")  # noqa: B023


def test_a_cluster_of_three_is_managed_by_http(tmp_path, stack):
    """M07, M13"""
    a = Admin.make(tmp_path, is_first=True)
    b, c = Admin.make(tmp_path), Admin.make(tmp_path)
    start_all(stack, a, b, c)
    plan = a.post("/v1/members/plan", {"add": [b.id, "127.0.0.1:1"]}).json
    assert [(found["server_id"], found["is_reachable"]) for found in plan["servers"]] == [
        ("127.0.0.1:1", False),
        (b.id, True),
    ]
    assert "refused" in plan["servers"][0]["detail"]
    assert b.status()["role"] == "passive", "a dry run changes nothing"
    added = a.post("/v1/members/add", {"servers": [b.id, c.id]})
    assert (added.code, [member["role"] for member in added.json["members"]]) == (200, ["voter"] * 3)
    assert a.post("/v1/transfer", {"server": b.id}).json["leader_id"] == b.id
    refused = a.post("/v1/members/remove", {"servers": [c.id]})
    told = (refused.code, refused.json["error"]["leader_id"], refused.json["error"]["leader_admin_address"])
    assert told == (421, b.id, f"127.0.0.1:{b.http_port}")
    removed = b.ask("POST", f"/remove_server?server={c.id}")
    assert removed.text == f"OK 127.0.0.1:{b.http_port}\n"
    assert b.ask("GET", "/list_server").text.splitlines()[1:] == sorted([a.id, b.id])
    wait_until(lambda: c.status()["role"] == "removed", "the removed server knows that it was removed")
    assert "has removed this server" in c.ask("GET", "/v1/why").json["waiting_for"][0]
    wait_until(lambda: b.status()["verdict"]["state"] == "healthy", "the change has settled")
    page = b.ask("GET", "/stat")
    assert (page.code, "Healthy: both voters are up." in page.text) == (200, True)
    assert b.ask("GET", f"/remove_server?server={a.id}").code == 405
    assert b.ask("POST", f"/remove_server?server={a.id}", origin="http://evil.example").code == 403
    assert b.ask("GET", "/v1/status", host="evil.example").code == 403
    assert len(b.status()["members"]) == 2


@needs_linux("the address 127.0.0.2")
def test_a_server_with_a_new_address_stays_a_member(tmp_path, stack):
    """M19"""
    a = Admin.make(tmp_path, is_first=True)
    b, c = Admin.make(tmp_path), Admin.make(tmp_path)
    start_all(stack, a, b, c)
    assert a.post("/v1/members/add", {"servers": [b.id, c.id]}).code == 200
    assert b.process is not None
    terminate(b.process)
    conf = b.directory / "raft.conf"
    conf.write_text(conf.read_text() + "rpc_bind_ip=127.0.0.2\n")
    b.start(stack)
    moved_to = f"127.0.0.2:{b.rpc_port}"
    wait_until(lambda: b.status()["role"] in ("follower", "pre-candidate"), "the server has restarted")
    plan = a.post("/v1/members/plan", {"move": {b.id: moved_to}}).json
    assert plan["servers"] == [{"server_id": b.id, "is_reachable": True, "detail": "reachable"}]
    answer = a.post("/v1/members/move", {"servers": {b.id: moved_to}})
    assert {member["server_id"]: member["address"] for member in answer.json["members"]}[b.id] == moved_to
    assert a.ask("POST", "/append_log_entry?content=set+fruit+apple").text.startswith("OK ")
    goal = a.status()["last_index"]
    wait_until(lambda: b.status()["last_index"] >= goal, "the moved server has caught up")
    assert b.status()["leader_id"] == a.id


def test_a_pending_change_is_answered_before_the_server_stops(tmp_path, stack):
    """T13"""
    a = Admin.make(tmp_path, is_first=True)
    start_all(stack, a)
    answers: list[Answer] = []
    asked = threading.Thread(target=lambda: answers.append(a.post("/v1/members/add", {"servers": ["127.0.0.1:1"]})))
    asked.start()
    wait_until(lambda: a.ask("GET", "/v1/progress").json["catching_up"], "the change has started")
    idle = http.client.HTTPConnection("127.0.0.1", a.http_port, timeout=DEADLINE_S)
    idle.connect()
    assert a.process is not None
    assert terminate(a.process) == -signal.SIGTERM
    asked.join(DEADLINE_S)
    assert [(answer.code, answer.json["error"]["code"]) for answer in answers] in (
        [(503, "stopped")],
        [(504, "outcome_unknown")],
    )
    idle.close()
    assert "Traceback" not in (a.directory / "output").read_text()


def test_a_public_server_needs_its_token_and_never_logs_it(tmp_path, stack):
    token = tmp_path / "token"
    token.write_text(TOKEN)
    token.chmod(0o600)
    a = Admin.make(tmp_path, "accept_no_tls=yes", "http_bind_ip=0.0.0.0", f"admin_token_file={token}", is_first=True)
    a.authorization = f"Bearer {TOKEN}"
    start_all(stack, a)
    assert a.ask("POST", "/append_log_entry?content=set+fruit+a-secret-entry").text.startswith("OK ")
    a.authorization = "Bearer wrong"
    assert a.ask("GET", "/").code == a.post("/v1/transfer", {"server": a.id}).code == 401
    output = (a.directory / "output").read_text()
    assert "asked for /append_log_entry" in output
    assert TOKEN not in output and "a-secret-entry" not in output


def test_a_readable_token_is_reported_in_one_line(tmp_path):
    token = tmp_path / "token"
    token.write_text(TOKEN)
    token.chmod(0o644)
    a = Admin.make(tmp_path, f"admin_token_file={token}", is_first=True)
    result = run([*TWISTD, "-n", "--pidfile=", "raftcore", "--config", "raft.conf"], a.directory)
    assert result.returncode == 1
    [line] = [line for line in (result.stdout + result.stderr).splitlines() if "admin_token_file" in line]
    assert "raft.conf:4: admin_token_file: " in line
    assert not (a.directory / "raft-data").exists()


def test_the_admin_port_can_be_off(tmp_path):
    a = Admin.make(tmp_path, is_first=True)
    conf = a.directory / "raft.conf"
    conf.write_text(conf.read_text().replace(f"http_server_port={a.http_port}", "http_server_port=off"))
    with started([*TWISTD, "-n", "--pidfile=", "raftcore", "--config", "raft.conf"], a.directory) as process:
        a.process = process
        wait_until(lambda: a.is_leader, "a leader")
        assert a.status() == {"role": "not there"}
