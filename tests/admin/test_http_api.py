"""The admin API under /v1, on simulated servers. `Admin.ask` checks every answer against the OpenAPI document."""

from __future__ import annotations

import json
import pathlib
import re

import jsonschema
import pytest
from twisted.internet.error import ConnectionDone
from twisted.logger import capturedLogs
from twisted.python.failure import Failure

from tests.support.http import ROUTES, Admin, all_endpoints, follower_of, started
from txraft.admin.http.api import document
from txraft.admin.problems import CLIENT_KINDS, KINDS_BY_CODE
from txraft.config.keys import KEYS


def voters(answer):
    return sorted(member["server_id"] for member in answer.json["members"] if member["role"] == "voter")


def test_servers_are_added_and_removed_and_the_leadership_is_handed_over():
    cluster, admin = started(size=1, passive=2)
    assert voters(admin.post("/v1/members/add", {"servers": ["s2", "s3"]})) == ["s1", "s2", "s3"]
    assert admin.post("/v1/transfer", {"server": "s2"}).json["leader_id"] == "s2"
    elsewhere = admin.post("/v1/members/remove", {"servers": ["s1"]})
    assert elsewhere.code == 421
    leader = Admin(cluster, cluster.elect())
    assert voters(leader.post("/v1/members/remove", {"servers": ["s1"]})) == ["s2", "s3"]
    cluster.run(1)
    assert admin.ask("GET", "/v1/status").json["role"] == "removed"


def test_a_learner_is_replaced_by_a_learner():
    _, admin = started(size=1, passive=2)
    admin.post("/v1/members/add", {"servers": ["s2"], "learner": True})
    answer = admin.post("/v1/members/replace", {"servers": {"s2": "s3"}})
    assert [(member["server_id"], member["role"]) for member in answer.json["members"]][-1] == ("s3", "learner")


def test_a_follower_names_the_leader_and_its_admin_address():
    cluster, leader = started()
    leader_id = leader.operations.node.settings.server_id
    answer = follower_of(cluster, leader).post("/v1/members/remove", {"servers": ["s9"]})
    assert answer.code == 421
    error = answer.json["error"]
    told = (error["code"], error["leader_id"], error["leader_admin_address"])
    assert told == ("not_leader", leader_id, f"{leader_id}.example:29998")


def test_the_answer_to_a_change_comes_when_it_is_decided():
    cluster, admin = started(size=3, passive=1)
    cluster.crash("s4")
    body = json.dumps({"servers": ["s4"]}).encode()
    asked = admin.begin("POST", "/v1/members/add", body, content_type="application/json")
    cluster.run(1)
    assert not asked.is_answered
    assert admin.ask("GET", "/v1/progress").json["catching_up"][0]["server_id"] == "s4"
    refused = admin.post("/v1/members/add", {"servers": ["s9"]})
    assert (refused.code, refused.json["error"]["code"]) == (409, "change_under_way")
    assert cluster.run_until(lambda: asked.is_answered)
    assert (asked.answer.code, asked.answer.json["error"]["code"]) == (409, "change_failed")


def test_a_change_goes_on_if_the_client_disconnects():
    """T06"""
    cluster, admin = started(size=1, passive=1)
    body = json.dumps({"servers": ["s2"]}).encode()
    asked = admin.begin("POST", "/v1/members/add", body, content_type="application/json")
    asked.channel.connectionLost(Failure(ConnectionDone()))
    with capturedLogs() as events:
        cluster.run(2)
    assert not [event for event in events if "log_failure" in event]
    assert not admin.resource.pending
    assert [member["role"] for member in admin.ask("GET", "/v1/members").json["members"]] == ["voter", "voter"]


def test_every_server_answers_every_get():
    cluster, leader = started(size=2, passive=1)
    for node in cluster.running():
        admin = Admin(cluster, node)
        for route in ROUTES:
            if route.method == "GET":
                assert admin.ask("GET", route.path).code == 200
    page = leader.ask("GET", "/v1/log?first=1&count=1&payloads=true").json
    assert [(entry["index"], entry["kind"]) for entry in page["entries"]] == [(1, "configuration")]
    assert "s1" in page["entries"][0]["payload"]


def test_a_stopped_server_answers_stopped():
    cluster, admin = started(size=1)
    admin.operations.node.stopService()
    cluster.run(10)
    answer = admin.post("/v1/members/add", {"servers": ["s2"]})
    assert (answer.code, answer.json["error"]["code"], answer.headers["Retry-After"]) == (503, "stopped", "1")


def test_a_dry_run_changes_nothing():
    _, admin = started(size=3, passive=1)
    before = admin.ask("GET", "/v1/status").json["last_index"]
    plan = admin.post("/v1/members/plan", {"add": ["s4"], "remove": ["s1"], "learners": [], "replace": {}}).json
    assert plan["after"]["voters"] == ["s2", "s3", "s4"]
    assert plan["servers"][0]["is_reachable"] is True
    assert admin.ask("GET", "/v1/status").json["last_index"] == before


def test_each_server_takes_its_own_snapshot():
    cluster, leader = started()
    assert Admin(cluster, leader.operations.node).post("/v1/snapshot", {"first": 1}).code == 400
    cluster.run(1)
    for admin in (leader, follower_of(cluster, leader)):
        answer = admin.post("/v1/snapshot", {})
        assert (answer.code, answer.json["last_index"]) == (200, admin.operations.node.raft.applied_index)
        assert answer.json["seconds"] >= answer.json["stall_s"] >= 0
        again = admin.post("/v1/snapshot", {}).json
        assert (again["last_index"], again["seconds"]) == (answer.json["last_index"], None), (
            "the snapshot already existed"
        )


@pytest.mark.parametrize(
    ("path", "body", "why"),
    [
        ("/v1/members/add", b"", "the body is not valid JSON"),
        ("/v1/members/add", b"[" * 60000, "the body is not valid JSON"),
        ("/v1/members/add", b"9" * 60000, "the body is not valid JSON"),
        ("/v1/users/change", b'{"name": "ann", "prefix": "\\udcff"}', "the body has text that is not UTF-8"),
        (
            "/v1/members/add",
            b'{"servers": ["a"], "servers": ["b"]}',
            'in the body, ["servers"] is given twice, with different values',
        ),
        ("/v1/members/add", b"[]", "the body: expected an object, not an array"),
        ("/v1/members/add", b"{}", "servers: this field is required"),
        ("/v1/members/add", b'{"servers": []}', "servers: expected 1 to 100 items, not 0"),
        ("/v1/members/add", b'{"servers": ["a", 1]}', "servers[1]: expected a string, not 1"),
        ("/v1/members/add", b'{"servers": ["s2"], "learner": 1}', "learner: expected true or false, not 1"),
        ("/v1/members/add", b'{"servers": ["s2"], "x": 1}', "x: unknown field; expected servers, learner"),
        ("/v1/members/add", b'{"servers": ["a b"]}', "'a b' is not a server name"),
        ("/v1/members/replace", b'{"servers": {"s1": null}}', "servers.s1: expected a string, not null"),
        ("/v1/transfer", b'{"server": ""}', "server: expected 1 to 300 characters, not 0"),
        ("/v1/members/plan", b'{"add": "s1"}', "add: expected an array, not 's1'"),
    ],
)
def test_an_invalid_body_is_refused_with_the_path_to_the_error(path, body, why):
    _, admin = started(size=1)
    answer = admin.ask("POST", path, body, content_type="application/json")
    assert (answer.code, answer.json["error"]["code"], answer.json["error"]["message"]) == (400, "bad_request", why)


@pytest.mark.parametrize(
    ("query", "why"),
    [
        ("count=0", "count: expected 1 to 1000, not 0"),
        ("count=abc", "count: expected an integer, not 'abc'"),
        ("count=1&count=2", "count: expected one value, not 2"),
        ("payloads=maybe", "payloads: expected true or false, not 'maybe'"),
        ("colour=red", "colour: unknown parameter; use first, count, payloads"),
        ("first=%ff", "first: expected UTF-8"),
        ("first=-1", "first: expected at least 0, not -1"),
    ],
)
def test_an_invalid_query_parameter_is_refused(query, why):
    _, admin = started(size=1)
    answer = admin.ask("GET", f"/v1/log?{query}")
    assert (answer.code, answer.json["error"]["message"]) == (400, why)


def test_the_openapi_document_describes_exactly_the_endpoints_under_v1():
    _, admin = started(size=1)
    served = admin.ask("GET", "/v1/openapi.json").json
    assert served == json.loads(json.dumps(document()))
    described = {(path, method.upper()) for path, methods in served["paths"].items() for method in methods}
    assert described == {
        (endpoint.path, endpoint.method)
        for endpoint in all_endpoints(admin.operations)
        if endpoint.path.startswith("/v1")
    }
    names = [operation["operationId"] for methods in served["paths"].values() for operation in methods.values()]
    assert len(names) == len(set(names))


def test_every_reference_in_the_openapi_document_has_a_target():
    whole = document()
    for reference in json.dumps(whole).split('"$ref": "')[1:]:
        at: object = whole
        for part in reference.partition('"')[0].removeprefix("#/").split("/"):
            assert isinstance(at, dict)
            at = at[part]


@pytest.mark.gate
def test_the_schemas_of_the_openapi_document_are_valid_and_closed():
    for schema in document()["components"]["schemas"].values():
        jsonschema.Draft202012Validator.check_schema(schema)
        assert schema["additionalProperties"] is False
    assert document()["openapi"] == "3.1.0"


def test_the_guide_names_every_error_and_only_existing_paths():
    _, admin = started(size=1)
    text = (pathlib.Path(__file__).parents[2] / "docs" / "admin.md").read_text()
    paths = {endpoint.path for endpoint in all_endpoints(admin.operations)}
    named = {*re.findall(r"/v1/[a-z_/]+(?:\.json)?", text), *re.findall(r"`(?:POST |GET )?(/[a-uw-z][a-z_]*)", text)}
    assert named <= paths, named - paths
    assert len(named) >= 9
    # In a row of the routes, `remove` after `POST /v1/users/add` means /v1/users/remove.
    rows = re.findall(r"^\| `\w+ (/v1/\w+/)\w+`([^|]*)", text, re.MULTILINE)
    named |= {prefix + word for prefix, rest in rows for word in re.findall(r"`(\w+)`", rest)}
    assert {path for path in paths if path.startswith("/v1/")} <= named
    codes = set(re.findall(r"`([a-z]+_[a-z_]+)`", text))
    client_codes = {kind.code for kind in CLIENT_KINDS.values()}
    fields = "leader_admin_address", "machine_version", "has_active_code", "code_differs"
    fields += "code_failed", "changed_keys", "first_index"
    assert codes <= {*KINDS_BY_CODE, *client_codes, *KEYS, *fields}, codes
    # The tables of errors are complete.
    errors = re.findall(r"^\| `([a-z_]+)` \| (\d+) \|", text, re.MULTILINE)
    assert sorted(errors) == sorted((kind.code, str(kind.http_status)) for kind in KINDS_BY_CODE.values())
    assert client_codes == {*re.findall(r"^\| `([a-z_]+)` \| [^\d]", text.partition("## Errors")[2], re.MULTILINE)}
