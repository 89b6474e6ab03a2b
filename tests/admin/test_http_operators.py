"""What operators, clients and monitoring systems may do at the admin port, with a token or a certificate."""

from __future__ import annotations

import json
import pathlib
import subprocess
from typing import Any

import pytest
from OpenSSL import crypto
from twisted.internet.error import ConnectionDone
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from tests.support.config import parse
from tests.support.http import ROUTES, Admin, all_endpoints, started
from tests.support.memory_links import log_lines
from tests.support.readme import command
from txraft.admin.cli.certs import write_certificates
from txraft.admin.private_files import read_token
from txraft.server.assembly import make_http

TOKEN, MONITOR = b"0123456789abcdef-operator", b"0123456789abcdef-monitor"
OPERATOR_BEARER, MONITOR_BEARER = (f"Bearer {token.decode()}" for token in (TOKEN, MONITOR))
SERVER, NEW = "s1:29922", "s3:29922"


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """Return certificates by the name of their owner."""
    directory = tmp_path_factory.mktemp("certs")
    write_certificates(str(directory), [SERVER, NEW], ["client"], operators=["olga"])
    files = {"client": "client.pem", "olga": "client.pem", SERVER: "server.pem", NEW: "server.pem"}
    return {
        name: crypto.load_certificate(crypto.FILETYPE_PEM, (directory / name / file).read_bytes())
        for name, file in files.items()
    }


@pytest.mark.gate
def test_a_monitor_changes_nothing_and_reads_no_data_on_any_route():
    """The routes and their parameters come from the tables of the API."""
    cluster, admin = started(size=2, passive=1, token=TOKEN, monitor_token=MONITOR)
    entry = "/append_log_entry?content=private-data"
    assert admin.ask("POST", entry, authorization=OPERATOR_BEARER).text.startswith("OK")
    assert "private-data" in admin.ask("GET", "/v1/log?payloads=true", authorization=OPERATOR_BEARER).text
    before = [(node.raft.log.last_index, node.raft.term, node.raft.membership) for node in cluster.running()]
    parameters = {name for route in ROUTES for name in route.parameters.__struct_fields__}
    bodies = ({}, {"servers": ["s3"]}, {"server": "s2"})
    for endpoint in all_endpoints(admin.operations):
        if endpoint.method == "GET":
            assert admin.ask("GET", endpoint.path, authorization=MONITOR_BEARER).code == 200, endpoint.path
            for name in parameters:
                for value in ("true", "1"):
                    answer = admin.ask("GET", f"{endpoint.path}?{name}={value}", authorization=MONITOR_BEARER)
                    assert "private-data" not in answer.text, (endpoint.path, name)
        else:
            codes = {admin.post(endpoint.path, body, authorization=MONITOR_BEARER).code for body in bodies}
            assert codes == {403}, endpoint.path
    cluster.run(1)
    assert [(node.raft.log.last_index, node.raft.term, node.raft.membership) for node in cluster.running()] == before


@pytest.mark.gate
def test_a_monitor_is_told_which_token_it_needs():
    _, admin = started(size=1, token=TOKEN, monitor_token=MONITOR)
    for path in ("/v1/log", "/stat"):
        assert admin.ask("GET", f"{path}?payloads=false", authorization=MONITOR_BEARER).code == 200
        refused = admin.ask("GET", f"{path}?payloads=true", authorization=MONITOR_BEARER)
        assert (refused.code, "admin_token_file" in refused.text) == (403, True)
    assert admin.ask("GET", "/v1/status", authorization="Bearer something-else-entirely").code == 401


@pytest.mark.parametrize("token", [None, TOKEN])
def test_the_certificate_of_an_operator_or_a_server_replaces_the_token(certificates, token):
    _, admin = started(size=1, token=token)
    for name, code in (("olga", 200), (SERVER, 200), ("client", 401)):
        admin.certificate = certificates[name]
        with log_lines() as lines:
            assert admin.post("/v1/transfer", {"server": "s1"}).code == code
            assert admin.ask("POST", "/leader_transfer?server=s1").code == code
        paths = ("/v1/transfer", "/leader_transfer")
        assert lines == [f"{name} at 192.168.1.1:54321 asked for {path}: {code}" for path in paths]


def test_a_server_may_operate_the_cluster_only_while_it_is_a_member(certificates):
    cluster, admin = started(size=2, passive=1)
    admin.certificate = certificates[NEW]

    def refusals() -> list[str]:
        answers = [admin.ask("GET", "/v1/log?payloads=true"), admin.post("/v1/members/remove", {"servers": ["s2"]})]
        return [answer.json["error"]["message"] for answer in answers if answer.code == 403]

    refusal = f"{NEW} isn't a member of this cluster; use an operator's certificate: `raftctl certs --operator NAME`"
    assert refusals() == [refusal] * 2
    admin.certificate = certificates["olga"]
    assert admin.post("/v1/members/add", {"servers": ["s3"]}).code == 200
    admin.certificate = certificates[NEW]
    assert admin.post("/v1/snapshot", {}).code == 200
    # The server may remove itself, and gets the answer.
    assert admin.post("/v1/members/remove", {"servers": ["s3"]}).code == 200
    assert refusals() == [refusal] * 2
    assert cluster.node("s2").raft.membership.is_voter("s2")


def test_a_server_outside_of_any_cluster_accepts_its_own_certificate(certificates):
    cluster, _ = started(size=1, passive=2)
    admin = Admin(cluster, cluster.node("s3"))
    for name, code in ((NEW, 200), (SERVER, 403), ("olga", 200)):
        admin.certificate = certificates[name]
        assert admin.ask("GET", "/v1/why").code == code


def test_a_client_needs_a_token_beside_its_certificate(certificates):
    _, admin = started(size=1, token=TOKEN, monitor_token=MONITOR)
    admin.certificate = certificates["client"]
    assert "the certificate isn't an operator's" in admin.ask("GET", "/v1/status").text
    assert admin.ask("GET", "/v1/status", authorization=MONITOR_BEARER).code == 200
    assert admin.post("/v1/snapshot", {}, authorization=MONITOR_BEARER).code == 403
    assert admin.post("/v1/snapshot", {}, authorization=OPERATOR_BEARER).code == 200


def test_a_change_is_logged_even_if_the_client_disconnects(certificates):
    cluster, admin = started(size=2, passive=1)
    admin.certificate = certificates["olga"]
    body = json.dumps({"servers": ["s3"]}).encode()
    with log_lines() as lines:
        exchange = admin.begin("POST", "/v1/members/add", body, content_type="application/json")
        exchange.channel.connectionLost(Failure(ConnectionDone()))
        assert cluster.run_until(lambda: not admin.resource.pending)
    assert "olga at 192.168.1.1:54321 asked for /v1/members/add: 200" in lines


def test_the_command_in_the_documentation_makes_a_token(tmp_path: pathlib.Path):
    subprocess.run(["/bin/sh", "-c", command("(umask 077; head")], cwd=tmp_path, check=True)
    assert len(read_token(str(tmp_path / "admin-token"))) == 32


def test_the_monitor_token_is_read_from_its_file(tmp_path: pathlib.Path):
    _, admin = started(size=1)
    for name, token in (("token", TOKEN), ("monitor", MONITOR)):
        (tmp_path / name).write_bytes(token)
        (tmp_path / name).chmod(0o600)
    config = parse(f"admin_token_file={tmp_path}/token\nmonitor_token_file={tmp_path}/monitor")
    _, service = make_http(config, admin.operations, Clock())
    assert service.resource.gate.monitor_token == MONITOR
