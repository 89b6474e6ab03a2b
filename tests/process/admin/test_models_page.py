"""A real server with pydantic's models: the page "Application" in Chromium, and the tools that don't have the class."""

import json

import pytest

from tests.support import processes
from tests.support.application_page import control, row, run, start
from tests.support.observed import chromium

pytestmark = [pytest.mark.process, pytest.mark.full]

SHOP = """
from ipaddress import IPv4Address
from typing import Literal
from pydantic import BaseModel, Field, SecretStr
from sortedcontainers import SortedDict
from txraft import Machine, command, query
from txraft.parts import Jobs

class Paid(BaseModel):
    kind: Literal["paid"] = "paid"
    cents: int = Field(gt=0, alias="amountCents")
    card: SecretStr | None = None

class Closed(BaseModel):
    kind: Literal["closed"] = "closed"

class Visit:
    def __init__(self, event, pin):
        self.event, self.pin, self.same = event, pin, self

class Shop(Machine):
    visits: SortedDict[IPv4Address, Visit]
    events: Jobs[Paid | Closed]

    @command
    def note(self, host: IPv4Address, event: Paid | Closed, pin: SecretStr) -> Paid | Closed:
        self.visits[host] = Visit(event, pin)
        return event
"""


def test_an_operator_passes_models_and_never_sees_a_secret(tmp_path, stack):
    server, browser = start(tmp_path, stack, SHOP), stack.enter_context(chromium(tmp_path / "profile"))
    browser.open(server, "/application")
    run(browser, "note", host="10.0.0.1", pin="hunter2")
    browser.shows(f"{row('note')} [data-name=event] .wrong", "event.amountCents: Input should be greater than 0")
    assert browser.find(control("note", "pin")).get_attribute("type") == "password"
    run(browser, "note", event='{"kind": "paid", "amountCents": 5, "card": "hunter2"}')
    browser.shows(f"{row('note')} .json", '"amountCents": 5')
    browser.execute_script("location.hash = 'state'")
    browser.shows("#state-view", '{"10.0.0.1": {"event": {"kind": "paid", "cents": 5, "card": "**********"}')
    assert ("hunter2" in browser.page_source, browser.errors()) == (False, [])

    def raftctl(*words):
        done = processes.run([*processes.RAFTCTL, *words], server.directory)
        assert "hunter2" not in done.stdout + done.stderr
        return done.returncode, done.stdout + done.stderr

    def put(cents):
        payload = json.dumps({"kind": "paid", "cents": cents, "card": "hunter2"})
        return raftctl("jobs", "put", payload, "--connect", f"127.0.0.1:{server.client_port}")

    status, error = put(0)
    assert (status != 0, "greater than 0" in error, "Traceback" in error) == (True, True, False), error
    assert put(7) == (0, "1\n")
    assert json.loads(raftctl("show", "visits", "10.0.0.1")[1])["same"]
    server.process.kill()
    server.process.wait()
    assert raftctl("log")[1].count('"card": "**********"') == 2
