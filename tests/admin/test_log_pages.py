"""
Pages of the log, in the API and at `/stat`. They also have the entries that timed snapshots have dropped from memory.

tests/process/admin/test_log_page.py has the browser and the child.
"""

import html
import re
from types import SimpleNamespace

import pytest
from twisted.internet.defer import Deferred, execute
from twisted.internet.error import ConnectionDone
from twisted.python.failure import Failure

from tests.support.http import Admin, started
from tests.support.simulated_deployments import visible_code  # noqa: F401
from tests.support.working_worlds import files_of, roles, wait_for_service, work, working_world
from txraft.admin.operations import log_window
from txraft.admin.operations.log_search import LIMIT_S, PAGE_S, LogSearch
from txraft.frontend.logins import Logins
from txraft.kv.plugin import KeyValuePlugin
from txraft.sessions.passwords import PasswordHash
from txraft.storage.history_reader import LogArchive
from txraft.storage.stopped import Paths
from txraft.util.presence import Presence

PATHS = Paths("/data", "/data/raft.log", "/data/raft.state", "/data/snapshots")


def admin_of(world, name="s1"):
    admin = Admin(world.cluster, world.node(name))
    admin.operations.archive = LogArchive(world.cluster.servers[name].disk, PATHS)
    return admin


def after_work(**settings):
    world = working_world(size=1, max_replay_time=500, **settings)
    work(world, 8)
    assert world.node("s1").raft.log.first_index > 15
    return world


def assert_pages_begin_at(admin, first_index):
    indexes = [0]
    while (page := admin.ask("GET", f"/v1/log?first={indexes[-1] + 1}&count=7&payloads=true").json)["entries"]:
        assert page["first_index"] == first_index
        assert len(page["entries"]) == 7 or page["entries"][-1]["index"] == page["last_index"]
        indexes += [each["index"] for each in page["entries"]]
    assert indexes[1:] == [*range(first_index, page["last_index"] + 1)]
    assert [each["index"] for each in admin.operations.log(count=1000)["entries"]] == indexes[1:]


@pytest.mark.gate
def test_pages_reach_as_far_back_as_without_timed_snapshots_also_after_a_restart():
    world = after_work(log_keep_entries=5)
    assert_pages_begin_at(admin_of(world), 1)
    assert "configuration" in admin_of(world).ask("GET", "/stat?first=1&count=1").text
    world.start_again("s1")
    wait_for_service(world)
    assert_pages_begin_at(admin_of(world), 1)
    index = admin_of(world).post("/v1/snapshot", {}).json["last_index"]
    work(world, 4)
    assert_pages_begin_at(admin_of(world), index - 4)


@pytest.mark.gate
def test_after_a_transfer_the_log_begins_at_that_snapshot():
    world = working_world(max_replay_time=500)
    late = roles(world)[-1]
    world.kill(late)
    work(world, 8)
    world.start_again(late)
    wait_for_service(world)
    assert world.node(late).status().snapshots.received
    assert_pages_begin_at(admin_of(world, late), world.node(late).raft.log.first_index)


def test_first_index_shows_that_files_are_lost():
    world = after_work()
    for path in files_of(world, "s1", "raft.log.0"):
        world.cluster.servers["s1"].disk.unlink(path)
    page = admin_of(world).operations.log(1)
    assert page["first_index"] == page["entries"][0]["index"] > 1


def test_a_stuck_disk_delays_only_the_pages_that_need_it():
    class StuckForker:
        def run(self, job):
            return Deferred()

    world = after_work()
    operations = admin_of(world).operations
    operations.log_search = LogSearch(operations.node, StuckForker())
    results = []
    operations.read_log(1).addBoth(results.append)
    assert operations.read_log(count=1).called and not results
    world.run(LIMIT_S + 1)
    assert "check its disk" in results[0].getErrorMessage()


# -- the web page

MONITOR, OPERATOR = {"authorization": "Bearer monitor"}, {"authorization": "Bearer operator"}


class Page:
    def __init__(self, admin, target="stat", **headers):
        answer = admin.ask("GET", f"/{target}", **headers)
        assert answer.code == 200, answer.text
        self.admin, self.text = admin, answer.text
        self.indexes = [int(each) for each in re.findall(r'<tr><td class="number">(\d+)<', self.text)]
        self.calls = [html.unescape(each) for each in re.findall(r"<pre>(.*?)</pre>", self.text)]
        self.links = {name: html.unescape(to) for to, name in re.findall(r'href="(stat\?.*?)">(.*?)<', self.text)}
        self.notes = " ".join(re.findall(r"<p>(.*?)</p>", self.text))

    def walk(self, link):
        """Return this page, and all those that `link` leads to."""
        return [self, *(Page(self.admin, self.links[link]).walk(link) if link in self.links else ())]


def with_entries(count, **options):
    cluster, admin = started(size=1, **options)
    admin.operations.log_search.page_s = PAGE_S
    admin.operations.node.propose_many([b"entry-%d" % number for number in range(count)])
    cluster.run(0.1)
    return admin, admin.operations.node.raft.commit_index


def assert_links_show_each_entry_once(admin, query, expected):
    back = Page(admin, f"stat?{query}").walk("older")
    assert [index for page in back for index in page.indexes] == expected[::-1]
    forth = back[-1].walk("newer")
    assert [index for page in forth for index in page.indexes[::-1]] == expected
    assert not {"newer", "newest"} & {*back[0].links, *forth[-1].links}
    return back + forth


@pytest.mark.parametrize("count", [5, 7, 50])
def test_the_links_show_each_entry_once_and_vanish_at_either_end(count, monkeypatch):
    monkeypatch.setattr(log_window, "STEP_ENTRIES", 4)
    admin, last = with_entries(13)
    pages = assert_links_show_each_entry_once(admin, f"count={count}", [*range(1, last + 1)])
    assert all(page.indexes and not page.notes and "entry-" not in page.text for page in pages)
    assert ["older" in Page(admin, f"stat?first={first}").links for first in (0, 1, 2)] == [False, False, True]


def test_the_links_also_reach_the_entries_on_disk():
    admin = admin_of(after_work(log_keep_entries=5))
    last = admin.operations.node.raft.commit_index
    assert_links_show_each_entry_once(admin, "count=9", [*range(1, last + 1)])
    found = admin.post("/v1/log/search", {"all": True, "last": 3}).json["lines"]
    assert Page(admin, "stat?last=3&payloads=true").calls[::-1] == [line["call"] for line in found]


@pytest.mark.parametrize(("limit", "value"), [("page_s", 1), ("page_s", 1e-9), ("PAGE_BYTES", 1)])
def test_a_search_continues_where_a_limit_has_ended_the_page(limit, value, monkeypatch):
    admin, last = with_entries(12)
    monkeypatch.setattr(admin.operations.log_search if limit == "page_s" else log_window, limit, value)
    pages = assert_links_show_each_entry_once(admin, "grep=ENTRY-1&count=2", [last - 10, last - 1, last])
    assert pages[0].calls == ["entry-11", "entry-10"][: 2 if (limit, value) == ("page_s", 1) else 1]
    assert ("Follow “older” to continue" in pages[0].notes) == (value < 1)
    assert all(page.indexes for page in pages) or value < 1


def test_the_page_says_why_it_lacks_what_was_asked_for():
    admin, last = with_entries(3)
    assert Page(admin, "stat?grep=absent").notes == f"Nothing found in the entries 1 to {last}."
    beyond, after = Page(admin, "stat?last=999"), Page(admin, "stat?first=999")
    assert beyond.indexes == after.walk("older")[1].indexes == [*range(last, 0, -1)]
    assert beyond.notes == f"This server's log is committed up to entry {last}." and beyond.notes in after.notes
    assert Page(admin, "stat?last=0").walk("newer")[1].indexes == beyond.indexes
    assert {admin.ask("GET", f"/stat?{query}").code for query in ("count=0", "last=x", "first=1&last=2")} == {400}

    admin.post("/v1/snapshot", {"purge": True})
    admin.ask("POST", "/append_log_entry?content=kept")
    first = admin.operations.node.raft.log.first_index
    for query in ("", "first=1", "grep=kept"):
        page = Page(admin, f"stat?{query}")
        assert page.indexes and "older" not in page.links
        assert page.notes.startswith(f"This server no longer has the entries 1 to {first - 1}.")
    assert Page(admin, "stat?last=2").walk("newer")[1].indexes[-1] == first


def test_a_long_call_is_shortened_around_the_match_unless_all_of_it_is_wanted():
    admin, _ = with_entries(1)
    admin.operations.node.propose(b"x" * 500 + b"needle\xff\n" + b"y" * 500)
    admin.cluster.run(0.1)
    page = Page(admin, "stat?grep=needle")
    assert r"needle\xff\n" in page.calls[0] and len(page.calls[0]) < 300
    assert Page(admin, page.links["don't shorten"]).calls == ["x" * 500 + r"needle\xff\n" + "y" * 500]


def test_keyed_commands_and_users_are_shown_but_no_password_can_be_found():
    admin, _ = with_entries(1)
    node, password = admin.operations.node, str(PasswordHash.of(b"staple", cost=2))
    node.logins = Logins(node, admin.cluster.clock, execute, False)
    node.propose(b"keyed", key="request-1")
    admin.cluster.run(0.5)
    assert admin.post("/v1/users/add", {"name": "alice", "password": password}).code == 200
    assert Page(admin, "stat?payloads=true&full=true").calls[:2] == ["user add alice", "keyed"]
    assert Page(admin, "stat?grep=scrypt").indexes == []


def test_the_monitoring_token_gets_no_content_no_search_and_no_form_to_append():
    admin, last = with_entries(2, token=b"operator", monitor_token=b"monitor")
    assert 'id="append"' not in Page(admin, **OPERATOR).text
    admin.operations.log_search.plugin = KeyValuePlugin()
    offers = ('id="append"', 'name="grep"', "show content")
    assert all(each in Page(admin, **OPERATOR).text for each in offers)
    page = Page(admin, f"stat?last={last}&payloads=&full=true", **MONITOR)
    assert page.indexes[0] == last and not any(each in page.text for each in (*offers, "entry-"))
    refusals = {(each.code, each.text) for each in (admin.ask("GET", f"/stat?grep={x}", **MONITOR) for x in "eq")}
    assert [code for code, _ in refusals] == [403]


def test_only_a_page_that_may_take_long_is_made_in_a_child():
    admin, _ = with_entries(2)
    read, forked = admin.operations.log_search.read, []
    admin.operations.log_search.read = lambda work: forked.append(query) or read(work)
    for query in ("", "first=1", "last=2", "count=51", "payloads=true", "grep=x"):
        Page(admin, f"stat?{query}")
    assert forked == ["count=51", "payloads=true", "grep=x"]


def test_the_requests_that_reloads_have_abandoned_delay_no_other_search():
    admin, _ = with_entries(2)
    children = []
    forker = SimpleNamespace(run=lambda job: children.append(Deferred()) or children[-1])
    admin.operations.log_search = LogSearch(admin.operations.node, forker)
    _, gone, half_closed, waiting, last = (admin.begin("GET", "/stat?grep=x") for _ in range(5))
    gone.channel.connectionLost(Failure(ConnectionDone()))
    half_closed.transport.presence = last.transport.presence = Presence.HALF_CLOSED
    for child in children:
        child.callback(b'"the page"')
    assert len(children) == 3 and waiting.answer.text == last.answer.text == "the page"


def test_an_append_that_the_browser_sends_again_runs_once():
    admin, last = with_entries(1)
    first, second = (admin.post("/stat/append", {"content": "café", "id": "1"}) for _ in range(2))
    assert (first.code, second.json["error"]["code"]) == (200, "outcome_unknown")
    assert Page(admin, f"stat?first={last + 1}&payloads=true").calls == ["café"]


def test_without_a_majority_an_append_has_an_unknown_outcome_and_is_no_longer_offered():
    cluster, admin = started()
    admin.operations.log_search.plugin = KeyValuePlugin()
    cluster.run(1)
    assert 'id="append"' in Page(admin).text
    for node in cluster.running():
        if node is not admin.operations.node:
            cluster.crash(node.settings.server_id)
    assert "The command may have run" in admin.post("/stat/append", {"content": "x", "id": "1"}).text
    cluster.run(5)
    assert 'id="append"' not in Page(admin).text
