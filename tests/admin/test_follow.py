"""`raftctl follow` on simulated servers."""

import json

import pytest
from twisted.internet.task import deferLater

from tests.support.shares import Shares
from tests.support.typed_site import Site
from txraft import Machine, command
from txraft.parts import Feed, Jobs
from txraft.typed.admin.application import Application


class Board(Machine):
    notes: Feed[list[str]] = Feed(max_events=3)
    mails: Jobs[str]

    @command
    def post(self, text: str) -> None:
        self.notes.append([text])


@pytest.fixture
def site(monkeypatch):
    site = Site(monkeypatch, Board)
    site.run = lambda seconds: site.servers.result(deferLater(site.cluster.clock, seconds))
    site.post = lambda *texts: [site.raftctl(f"call post '{each}'") for each in texts]
    return site


@pytest.mark.gate
def test_each_later_event_is_one_line_until_ctrl_c(site):
    site.post("a")
    (present, out, err), (past, json_out, _) = site.begin("follow notes"), site.begin("follow --after 0 --json")
    site.run(1)
    site.post("b\n\x1b\x9bé", "c")
    site.run(1)
    present.cancel(), past.cancel()
    assert (site.servers.result(present, 1), site.servers.result(past, 1), err.getvalue()) == (0, 0, "")
    assert out.getvalue() == '2 ["b\\n\\u001b\\u009bé"]\n3 ["c"]\n'
    lines = [json.loads(line) for line in json_out.getvalue().splitlines()]
    assert lines == [{"number": number, "event": [text]} for number, text in enumerate(["a", "b\n\x1b\x9bé", "c"], 1)]


@pytest.mark.full
def test_a_full_page_is_converted_without_a_child(site):
    site.post(*["x" * 25_000] * 3)
    site.admin.operations.feature(Application)._forker = object()  # It can't run a job.
    answer = site.admin.post("/v1/watch", {"method": "notes.read", "arguments": {"after": 0}}).json
    assert [number for number, _ in json.loads(answer["result_json"])] == [1, 2, 3]


@pytest.mark.full
def test_lost_events_and_wrong_names_are_errors(site):
    site.post(*"abcd")
    status, out, err = site.raftctl("follow notes --after 0 --json")
    assert (status, json.loads(out)["error"]["exception"], "\n" in out) == (1, "EventsLost", False)
    assert "the events after 0 are gone" in err and "--after 1" in err
    for name in "mails", "post":
        status, out, err = site.raftctl(f"follow {name}")
        assert (status, out, f'Board has no feed "{name}"' in err, "notes" in err) == (2, "", True, True), err


@pytest.mark.full
def test_it_waits_through_an_outage_and_says_so_once(site):
    site.post("a")
    running, out, err = site.begin("follow notes")
    site.run(1)
    for name in site.cluster.ids:
        site.cluster.crash(name)
    site.run(30)
    running.cancel()
    assert (site.servers.result(running, 1), out.getvalue()) == (0, "")
    assert err.getvalue().count("keeps trying") == 1


@pytest.mark.full
def test_the_events_before_one_without_json_are_printed(monkeypatch):
    site = Site(monkeypatch, Shares)
    site.raftctl("call divide [1,1,1,0,1]")
    status, out, err = site.raftctl("follow --after 0")
    assert (status, [line.split()[0] for line in out.splitlines()]) == (1, [*"123"])
    assert "ZeroDivisionError" in err and err.endswith("To skip the next event, add --after 4.")
