"""Models at the HTTP port and in `raftctl`, on simulated servers."""

import datetime as dt
import itertools
import json
import shlex
import uuid
from dataclasses import dataclass
from ipaddress import IPv4Address
from typing import Annotated, Literal
from urllib.parse import urlencode

import jsonschema
import pytest
from pydantic import AfterValidator, BaseModel, Field, SecretBytes, SecretStr

from tests.support.simulated_api import serving
from tests.support.typed_log import Log
from tests.support.typed_site import Site
from txraft import Machine, command, query
from txraft.admin.cli.offline import lines
from txraft.core.levels import CURRENT
from txraft.core.log import EntryKind, EntryRun
from txraft.parts import Jobs
from txraft.typed.calls.methods import encode_call
from txraft.typed.calls.narrowing import METHODS
from txraft.typed.calls.receiving import validated
from txraft.typed.json.classless import ActiveMethods
from txraft.typed.json.description import describe_machine
from txraft.typed.json.json_calls import WrongArguments, call_from_json, show_call, show_outcome
from txraft.util.masking import masked

SALTS, BANNED = itertools.count(), set()


def salted(pin):
    return SecretStr(f"{next(SALTS)}:{pin.get_secret_value()}")


def allowed(name):
    assert name not in BANNED
    return name


class User(BaseModel):
    id: uuid.UUID = Field(default_factory=uuid.uuid4)
    name: Annotated[str, AfterValidator(allowed)] = Field(alias="userName", min_length=1)
    pin: Annotated[SecretStr, AfterValidator(salted)]
    risk: int = Field(7, exclude=True)


class Change(BaseModel):
    note: str | None = None
    token: SecretStr | None = None


@dataclass
class Mail:
    to: User
    via: IPv4Address
    kind: Literal["mail"] = "mail"


class Call(BaseModel):
    kind: Literal["call", "text"]
    wait: dt.timedelta = dt.timedelta(0)


class Refused(Exception):
    def __init__(self, user):
        super().__init__("no")
        self.user = user


class Users(Machine):
    users: list[User]
    changes: list[Change]
    notices: Jobs[Mail | Call]

    @command
    def add(self, user: User) -> int:
        self.users.append(user)
        return len(self.users)

    @command
    def change(self, change: Change) -> int:
        self.changes.append(change)
        return len(self.changes)

    @command
    def refuse(self) -> None:
        raise Refused(self.users[0])

    @query
    def copies(
        self, count: Annotated[int, Field(gt=0)], hosts: list[IPv4Address], like: Call | None = None
    ) -> list[User]:
        return self.users * count

    @query
    def untyped(self):
        return self.users

    @query
    def pins(self) -> list[str]:
        return [each.pin.get_secret_value() for each in self.users]


ANN = {"userName": "ann", "pin": "hunter2"}


@pytest.mark.gate
def test_a_retry_is_recognized_despite_a_random_default_and_a_salt():
    ports = serving(Users)
    bodies = [ANN, ANN, dict(reversed(ANN.items()))]
    assert [ports.ask("POST", "/call/add", {"user": each}, Idempotency_Key="k").json for each in bodies] == [1, 1, 1]
    [pin] = ports.ask("GET", "/call/pins").json
    assert pin.split(":")[1:] == ["hunter2"]
    other = ports.ask("POST", "/call/add", {"user": ANN | {"pin": "other"}}, Idempotency_Key="k")
    assert other.problem == (422, "key_reused")


@pytest.mark.gate
@pytest.mark.parametrize(("first", "second"), [({}, {"note": None}), ({"token": "a"}, {"token": "b"})])
def test_a_key_is_not_reused_for_a_request_that_only_looks_the_same(first, second):
    ports = serving(Users)
    assert ports.ask("POST", "/call/change", {"change": first}, Idempotency_Key="k").json == 1
    assert ports.ask("POST", "/call/change", {"change": second}, Idempotency_Key="k").problem == (422, "key_reused")


@pytest.mark.gate
def test_a_retry_that_a_validator_now_rejects_is_told_that_it_has_run(monkeypatch):
    ports = serving(Users)
    assert ports.ask("POST", "/call/add", {"user": ANN}, Idempotency_Key="k").json == 1
    monkeypatch.setitem(globals(), "BANNED", {"ann"})
    answers = [ports.ask("POST", "/call/add", {"user": ANN}, Idempotency_Key=key).problem for key in ("k", "new")]
    assert answers == [(410, "answer_not_kept"), (400, "wrong_arguments")]


@pytest.mark.gate
def test_a_query_string_is_validated():
    ports = serving(Users)

    def ask(**arguments):
        response = ports.ask("GET", f"/call/copies?{urlencode({'count': 1} | arguments, doseq=True)}")
        return response.json if response.status == 200 else response.json["detail"].partition(":")[0]

    assert ask(hosts=["10.0.0.1", "10.0.0.2"], like='{"kind": "text"}') == []
    assert [ask(count=0), ask(hosts=["10.0.0.1", "10"]), ask(like="{}")] == ["count", "hosts[1]", "like.kind"]


@pytest.mark.gate
def test_no_response_has_a_secret_or_an_excluded_field():
    ports = serving(Users)
    ports.ask("POST", "/call/add", {"user": ANN})
    responses = [ports.ask("GET", f"/call/copies?count={count}") for count in (1, 50, 1500)]
    assert [[*each.json[0]] for each in responses] == [["id", "userName", "pin"]] * 3
    responses += ports.ask("POST", "/call/refuse"), ports.ask("GET", "/call/untyped")
    responses += (ports.ask("POST", "/call/add", body) for body in (b'{"user": {"pin": hunter2}}', {"user": "hunter2"}))
    assert responses[3].json["attributes"]["user"]["userName"] == "ann"
    for each in responses:
        assert (b"hunter2" in each.body, b"risk" in each.body) == (False, False), each.body[:300]


@pytest.mark.gate
def test_each_reference_in_the_openapi_document_leads_to_a_valid_schema():
    response = serving(Users, parts=["notices"]).ask("GET", "/openapi.json")
    schemas = response.json["components"]["schemas"]
    for each in schemas.values():
        jsonschema.Draft202012Validator.check_schema(each)
    assert {each.partition('"')[0] for each in response.body.decode().split("#/components/schemas/")[1:]} == {*schemas}
    assert schemas["User-Input"]["properties"]["userName"]["minLength"] == 1
    assert ("risk" in schemas["User-Input"]["properties"], "risk" in schemas["User"]["properties"]) == (True, False)


@pytest.mark.full
def test_raftctl_validates_and_shows_no_secret(monkeypatch, capsys):
    site, user = Site(monkeypatch, Users), shlex.quote(json.dumps(ANN))
    mail = shlex.quote(json.dumps({"kind": "mail", "to": ANN, "via": "10.0.0.1"}))
    assert [site.raftctl(line)[0] for line in (f"call add {user}", f"jobs put {mail}")] == [0, 0]
    assert site.raftctl("show users 0 pin") == (0, '"**********"', "")
    status, _, error = site.raftctl(f"call add {user.replace('ann', '')}")
    assert (status, "user.userName: " in error) == (2, True)
    for line, expected in [
        ("show", "ann"),
        ("log --tail 20", "ann"),
        ("log --tail 20 --json", "ann"),
        ("jobs waiting", "Mail"),
        ("call add --help", "userName"),
        (f"call add {user} hunter2", "too many"),
        ("call add user:={hunter2", "JSON"),
    ]:
        printed = "".join([*site.raftctl(line)[1:], *capsys.readouterr()])
        assert (expected in printed, "hunter2" in printed) == (True, False), printed
    page = str(site.admin.ask("GET", "/v1/log?payloads=true&first=1").json)
    assert ("ann" in page, "hunter2" in page) == (True, False)


class Vault(Machine):
    @command
    def keep(self, text: SecretStr, data: list[SecretBytes], number: int) -> SecretStr:
        return text


@pytest.mark.parametrize("number", [196, 2**70])
@pytest.mark.parametrize("count", [1, 10, 100, 20_000])
def test_tools_without_the_class_hide_secrets(number, count):
    secret = 'Z"Z\\Z' * count
    call = encode_call(Vault.keep, (SecretStr(secret), [SecretBytes(b"ZZZ" * count)], number), {})
    run = EntryRun(1, 1, EntryKind.COMMAND, 0, [call])
    shown = [show_call(call), *lines(run, 1, 1, False), show_outcome(Log.of_level(CURRENT, Vault).append(call))]
    assert ("Z" in "".join(shown).replace("0Z", ""), b"Z" in masked(call), b"Wlpa" in masked(call)) == (False,) * 3
    assert count > 100 or f'keep("**********", ["**********"], {number})' in shown[1]


@pytest.mark.gate
def test_a_payload_without_the_class_is_validated_by_the_server():
    log = Log.of_level(CURRENT, Users)
    own = describe_machine(log.replica).method("notices.put").function
    described = METHODS.encode({"notices.put": (True, log.replica.active.schemas["notices"].methods["put"].parameters)})
    method = ActiveMethods(described)["notices.put"]

    def put(payload):
        return log.append(validated(own, call_from_json(method, {"payload": payload})))

    user = {"name": "ann", "pin": "hunter2"}
    assert put({"kind": "mail", "to": user, "via": "10.0.0.1"})[:1] == put({"kind": "text", "wait": 5})[:1] == b"="
    mail, call = (job.payload for job in log.replica.parts["notices"]._jobs.values())
    assert (mail.to.pin.get_secret_value().split(":")[1:], mail.via) == (["hunter2"], IPv4Address("10.0.0.1"))
    assert call == Call(kind="text", wait=5)
    with pytest.raises(Exception, match=r"payload\.to\."):
        put({"kind": "mail", "to": user | {"name": ""}, "via": "10.0.0.1"})
    with pytest.raises(WrongArguments, match='no field "userName"; it has id, name'):
        put({"kind": "mail", "to": ANN, "via": "10.0.0.1"})
