"""
The dashboard in a real Chromium.

It is one test in steps, because a browser and a cluster take long to start. Each step gets the leader first.
"""

from __future__ import annotations

import pytest
from selenium.webdriver import ActionChains, Keys

from tests.support.observed import CALM, card, chromium, get, make_servers, start_healthy
from tests.support.processes import ask, wait_until

pytestmark = pytest.mark.process

SCRIPT = "<script>document.title='hit'</script><img src=x onerror=document.title='hit'>"


@pytest.mark.full
def test_an_operator_sees_the_cluster_changes_it_and_notices_failures(tmp_path, stack):
    browser = stack.enter_context(chromium(tmp_path / "profile"))
    servers = start_healthy(make_servers(tmp_path, *CALM), stack)
    for step in (shows_whole_cluster, keeps_text_as_text, asks_before_a_change, shows_failures):
        step(browser, *start_healthy(servers, stack))
        assert browser.errors() == [], step.__name__


def shows_whole_cluster(browser, leader, follower, other):
    assert ask(leader.client_port, "set key value").startswith("OK")
    browser.open(follower)
    browser.shows("#state", "Healthy")
    browser.shows("#outlook", "survives 1 more failure")
    browser.shows(f"{card(leader)} .role", "Leader")
    # Only the leader knows the lag, and only that server its uptime.
    browser.shows(f"{card(other)} .lag", "0")
    browser.shows(f"{card(other)} .uptime", " s")
    browser.shows("#events", f"{leader.id} is the leader of term")
    browser.shows("#charts", "per second")
    requested = browser.execute_script("return performance.getEntriesByType('resource').map(each => each.name)")
    assert {name.split("/")[2] for name in requested} == {f"127.0.0.1:{follower.http_port}"}
    browser.emulate(360, "dark")
    assert browser.execute_script("return document.documentElement.scrollWidth") == 360
    assert browser.execute_script("return getComputedStyle(document.body).backgroundColor") == "rgb(15, 17, 20)"
    browser.emulate(1200)


def keeps_text_as_text(browser, leader, follower, other):
    # raft.conf refuses such an id, so it is put into the answers of the real server.
    browser.execute_script(
        """
        const [id, text] = arguments, real = fetch;
        window.fetch = async (...request) => new Response((await (await real(...request)).text()).replaceAll(id, text));
        """,
        leader.id,
        SCRIPT,
    )
    for place in ("#servers h3", "#events"):
        browser.shows(place, SCRIPT)
    assert browser.execute_script("return document.querySelectorAll('main script, main img').length") == 0
    assert ask(leader.client_port, f"set {SCRIPT.replace(' ', '/')} 1").startswith("OK")
    browser.open(leader, "/stat?payloads=true")
    browser.shows("table", SCRIPT.replace(" ", "/"))
    assert browser.title.startswith("Log of")


def asks_before_a_change(browser, leader, follower, other):
    def changes():
        return [line.partition(" asked for ")[2] for line in leader.output.splitlines() if " asked for " in line]

    browser.open(leader)
    browser.shows(card(other), "Remove")
    browser.find(f"{card(other)} [data-change=remove]").send_keys(Keys.ENTER)
    browser.shows("#change-plan", "would survive 0 failures instead of 1")
    # A deliberate second Enter cancels.
    browser.wait_for_button("#change-go")
    ActionChains(browser).send_keys(Keys.ENTER).perform()
    wait_until(lambda: not browser.text("#change"), "the dialog closes")
    browser.find("#add").click()
    browser.find("#change-address").send_keys(SCRIPT, Keys.ENTER)
    browser.shows("#change-plan", "<script>")
    assert browser.text("#change-go") == "Dry run"
    assert changes() == ["/v1/members/plan: 200", "/v1/members/plan: 400"]

    browser.open(follower)
    browser.shows(card(other), "Make leader")
    browser.find(f"{card(other)} [data-change=transfer]").click()
    browser.find("#change-plan a").click()
    browser.shows("#change-plan", "Nothing has changed yet")
    assert browser.text("#change-title") == f"Make {other.id} the leader?" and len(changes()) == 2
    ActionChains(browser).send_keys(Keys.TAB, Keys.ENTER).perform()
    browser.shows("#change-plan", "Done.")
    browser.shows(f"{card(other)} .role", "Leader")


def shows_failures(browser, leader, follower, other):
    browser.open(follower)
    browser.shows("#state", "Healthy")
    leader.kill()
    browser.shows("#problems", f"1 of 3 voters is down ({leader.id}, connection refused")
    browser.shows("#outlook", "One more failure stops the cluster.")
    browser.shows('#servers > [data-state="up"] .role', "Leader")
    assert browser.text('#servers > [data-state="down"] h3') == leader.id
    assert get(follower.metrics_port, "/livez") == (200, "ok\n")
    other.kill()
    browser.shows("#outlook", "The cluster has no majority")
    assert browser.title.startswith("Unavailable")
    assert get(follower.metrics_port, "/readyz")[0] == 503
    follower.kill()
    browser.shows("#state", "No connection")
    browser.shows("#others", other.id)
