"""
The page "Application" in a real Chromium.

Each test has steps, because a browser and a server take long to start.
"""

from __future__ import annotations

import pytest
from selenium.webdriver import ActionChains, Keys

from tests.support.application_page import control, row, run, start
from tests.support.observed import CALM, chromium, get, make_servers, start_healthy
from tests.support.processes import ask, wait_until

pytestmark = [pytest.mark.process, pytest.mark.full]

TEXT = "<img/src=x>`a`&b=#,"
LARGE = 2**70 + 1

SHOP = f'''
import enum
from dataclasses import dataclass
from txraft import Machine, command, query

class Speed(enum.Enum):
    NORMAL = "normal"
    EXPRESS = "express"

@dataclass
class Item:
    article: str
    count: int = 1

class Shop(Machine):
    """A shop <img src=x>."""

    balances: dict[str, int]
    motto: str = "long " * 100 + "end"

    @command
    def deposit(self, account: str, amount: int = {LARGE}) -> int:
        """
        Add money.

        :param amount: In cents.
        """
        self.balances[account] = self.balances.get(account, 0) + amount
        return self.balances[account]

    @command
    def fill(self, count: int) -> None:
        self.balances |= {{f"c{{number}}": number for number in range(count)}}

    @query
    def balance(self, account: str) -> int:
        return self.balances[account]

    @query
    def echo(self, items: list[Item], speed: Speed, note: str | None = "none") -> tuple[list[Item], Speed, str | None]:
        return items, speed, note
'''


def assert_is_sound(browser):
    """No user's text has become an element, each control has a label, and all fits on a phone."""
    unlabelled = "[...document.querySelectorAll('input, select, textarea')].filter(each => !each.labels.length).length"
    assert browser.execute_script(f"return [document.querySelectorAll('main img').length, {unlabelled}]") == [0, 0]
    browser.emulate(360, "dark")
    assert browser.execute_script("return document.documentElement.scrollWidth") == 360
    browser.emulate(1200)
    assert browser.errors() == []


def test_an_operator_calls_methods_and_browses_the_state(tmp_path, stack):
    browser = stack.enter_context(chromium(tmp_path / "profile"))
    browser.open(start(tmp_path, stack, SHOP), "/application")
    browser.shows("#about", "A shop <img src=x>.")
    for step in (keeps_texts_and_numbers, shows_errors_in_their_place, browses_the_state):
        step(browser)
        assert_is_sound(browser)


def keeps_texts_and_numbers(browser):
    run(browser, "deposit", account=TEXT)
    browser.shows(f"{row('deposit')} .json", str(LARGE))
    assert browser.find(control("deposit", "amount")).get_attribute("placeholder") == f"default: {LARGE}"
    assert browser.text(f"{row('deposit')} [data-name=amount] .hint") == "In cents."
    run(browser, "echo", items=f'[{{"article": "{TEXT}", "count": {LARGE}}}]', speed="express")
    shown = (
        f'[\n  [\n    {{\n      "article": "{TEXT}",\n      "count": {LARGE}\n    }}\n  ],\n  "express",\n  "none"\n]'
    )
    browser.shows(f"{row('echo')} .json", shown)
    browser.find(f"{row('echo')} [data-name=note] .as-json input").send_keys(Keys.SPACE)
    run(browser, "echo", items="[]", note="null")
    browser.shows(f"{row('echo')} .json", '[[], "express", null]')


def shows_errors_in_their_place(browser):
    run(browser, "deposit", amount="ten")
    browser.shows(f"{row('deposit')} [data-name=amount] .wrong", 'expected an integer, got "ten"')
    assert browser.switch_to.active_element.get_attribute("aria-invalid") == "true"
    run(browser, "balance")
    browser.shows(f"{row('balance')} .wrong", "This argument is required")
    run(browser, "balance", account=f"no {TEXT}")
    browser.shows(f"{row('balance')} .outcome", f"'no {TEXT}'")
    browser.shows(f"{row('balance')} .errors", "1")
    assert browser.text(f"{row('deposit')} .calls") == "1"


def browses_the_state(browser):
    run(browser, "fill", count="120")
    browser.shows(f"{row('fill')} .json", "null")
    browser.find("#views [href='#state']").send_keys(Keys.ENTER)
    browser.shows("#state-view", "dict · 121 items")
    browser.find("#state-view td a").send_keys(Keys.ENTER)
    browser.shows("#state-view", f"{TEXT}\n\tint\t\n{LARGE}")
    for button, page, key in (("next", "51\u2013100 of 121", "c49"), ("last", "101\u2013121 of 121", "c99")):
        browser.find(f"#state-view [data-to={button}]").send_keys(Keys.ENTER)
        browser.shows("#state-view .range", page)
        assert browser.text("#state-view tr:first-child td:first-child").strip() == key
    browser.find("#key").send_keys(TEXT, Keys.ENTER)
    browser.shows("#state-view .json", str(LARGE))
    browser.back()
    browser.shows("#state-view .range", "101\u2013121")
    browser.execute_script("location.hash = 'state?path=motto'")
    browser.shows("#state-view .json", 'long end"')
    browser.execute_script("location.hash = 'state?path=moto'")
    browser.shows("#state-view .content", "did you mean motto?")


def test_the_page_follows_a_watch_a_lost_server_and_a_token_for_monitoring(tmp_path, stack):
    browser, server = stack.enter_context(chromium(tmp_path / "profile")), start(tmp_path, stack, SHOP)
    browser.open(server, "/application")
    run(browser, "deposit", account="ann", amount="5")
    browser.shows(f"{row('deposit')} .json", "5")
    run(browser, "balance", account="ann")
    browser.shows(f"{row('balance')} .json", "5")
    browser.find(f"{row('balance')} .watch").click()
    browser.shows(f"{row('balance')} .outcome", "Watching")
    browser.wait_for_button(f"{row('deposit')} .primary")
    ActionChains(browser).double_click(browser.find(f"{row('deposit')} .primary")).perform()
    browser.shows(f"{row('balance')} .json", "10")

    server.kill()
    browser.shows("#notice", "out of date")
    browser.shows(f"{row('balance')} .outcome", "No answer")
    run(browser, "deposit")
    browser.shows(f"{row('deposit')} .outcome", "The command may have run")

    for name in ("admin", "monitor"):
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(name * 8)
        server.configure(f"{name}_token_file={tmp_path / name}")
    server.start(stack)
    wait_until(lambda: get(server.metrics_port, "/readyz")[0] == 200, "the server is ready")
    browser.get(f"http://any:{'monitor' * 8}@127.0.0.1:{server.http_port}/application#state")
    browser.shows("#notice", "names and counts only")
    assert browser.text(f"{row('deposit')} .calls") == "2", "replayed; the double click has run it once"
    assert browser.text("#views, #doc, #state-view, summary.line") == ""
    assert_is_sound(browser)


def test_the_page_follows_a_deployment_and_keeps_what_was_typed(tmp_path, stack):
    browser, server = stack.enter_context(chromium(tmp_path / "profile")), start(tmp_path, stack, SHOP)
    browser.open(server, "/application")
    run(browser, "deposit", account="ann", amount="5")
    browser.shows(f"{row('deposit')} .json", "5")
    server.process.terminate()
    server.process.wait()
    added = "    version = 2\n\n    @query\n    def accounts(self) -> int:\n        return len(self.balances)\n"
    (tmp_path / "shop.py").write_text(SHOP + added)
    server.start(stack)
    browser.shows("#version", "version 2")
    run(browser, "accounts")
    browser.shows(f"{row('accounts')} .json", "1")
    run(browser, "deposit")
    browser.shows(f"{row('deposit')} .json", "10")


def test_a_part_is_shown_without_its_internal_methods(tmp_path, stack):
    source = "from txraft.parts import Jobs\n\nclass Shop(Jobs[str]):\n    pass\n"
    browser, server = stack.enter_context(chromium(tmp_path / "profile")), start(tmp_path, stack, source)
    browser.open(server, "/application")
    browser.shows("#groups", "claim_next")
    assert "_txraft_" not in browser.text("#groups") + server.raftctl("call").stdout
    assert "_txraft_claim" in get(server.metrics_port, "/metrics")[1]


def test_the_key_value_store_gets_its_figures_and_its_address(tmp_path, stack):
    browser = stack.enter_context(chromium(tmp_path / "profile"))
    [server] = start_healthy(make_servers(tmp_path, *CALM, count=1), stack)
    assert ask(server.client_port, "set key value").startswith("OK")
    browser.open(server, "/application")
    browser.shows("#doc", f"redis-cli -h 127.0.0.1 -p {server.client_port}")
    browser.shows("#figures", "keys\n1")
    assert browser.text("#views, #methods-view, #notice") == ""
    assert_is_sound(browser)


STORED = '''
from txraft import Machine, command
from txraft.parts import Database

class Shop(Machine):
    db: Database = Database("""
        CREATE TABLE "odd ""name" (id INTEGER PRIMARY KEY, "<img src=x>" TEXT, anything);
        CREATE TABLE empty (a TEXT PRIMARY KEY) WITHOUT ROWID;
        CREATE VIEW ids AS SELECT id FROM "odd ""name";
        CREATE VIEW endless AS WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c) SELECT n FROM c;
    """)

    @command
    def fill(self, text: str) -> None:
        values = [2**63 - 1, None, "NULL", b"abc", b"", 0.1, float("inf"), "x" * 5000, bytes(5000), "], [\\\\"]
        rows = [(text, each) for each in values + [0] * 110]
        self.db.executemany('INSERT INTO "odd ""name" VALUES (NULL, ?, ?)', rows)
'''


def test_an_operator_browses_the_tables(tmp_path, stack):
    def column(number):
        return [each.strip() for each in browser.text(f"#tables-view td:nth-child({number})").split("\n") if each]

    def press(selector, place, text):
        browser.find(f"#tables-view {selector}").send_keys(Keys.ENTER)
        browser.shows(f"#tables-view {place}", text)

    browser = stack.enter_context(chromium(tmp_path / "profile"))
    browser.open(start(tmp_path, stack, STORED), "/application")
    run(browser, "fill", text=TEXT)
    browser.shows(f"{row('fill')} .json", "null")
    browser.find("#views [href='#tables']").click()
    browser.shows("#tables-view", "table · 120 rows")
    assert column(1) == ["empty", "endless", "ids", 'odd "name']
    press("tr:nth-child(4) a", ".range", "1\u201350 of 120")
    long = [f"{'x' * 120}… 5,000 characters", f"{'A' * 16}… 5,000 bytes"]
    assert column(3)[:10] == [
        str(2**63 - 1),
        "NULL",
        "NULL",
        "YWJj 3 bytes",
        "0 bytes",
        "0.1",
        "Infinity",
        *long,
        "], [\\",
    ]
    assert column(2) == [TEXT] * 50 and browser.text("#tables-view .remark").count("NULL") == 1
    assert_is_sound(browser)
    press("th a", "[aria-sort=ascending]", "id")
    press("th a", "[aria-sort=descending]", "id")
    press("[data-to=last]", ".range", "101\u2013120 of 120")
    assert column(1) == [*map(str, range(20, 0, -1))]
    for query, text in (("ids", "1\u201350, and more"), ("ids&offset=100", "120 of 120"), ("empty", "Empty.")):
        browser.execute_script(f"location.hash = 'tables?path={query}'")
        browser.shows("#tables-view", text)
    browser.execute_script("location.hash = 'tables?path=endless&sort=n'")
    browser.shows("#tables-view", "takes longer than a query may")
    assert_is_sound(browser)


WITH_PARTS = """
from txraft import Machine, command
from txraft.parts import Database, Jobs, Locks, Schedule

class Mails(Jobs):
    sent: int = 7

class Office(Machine):
    doors: Locks

class Shop(Machine):
    mails: Mails
    plan: Schedule
    office: Office
    db: Database = Database("CREATE TABLE orders (id INTEGER PRIMARY KEY)")

    @command
    def order(self) -> None:
        self.mails.put("hello")
"""


def test_the_state_leads_from_txrafts_parts_to_their_views(tmp_path, stack):
    def follow(text, place, shown):
        browser.shows("#state-view", text)
        browser.find_element("link text", text).click()
        browser.shows(place, shown)

    browser, server = stack.enter_context(chromium(tmp_path / "profile")), start(tmp_path, stack, WITH_PARTS)
    browser.open(server, "/application")
    run(browser, "order")
    browser.shows(f"{row('order')} .json", "null")
    for steps in (
        [("See its queues on the dashboard", "#queues", "1 (all due)")],
        [("See its schedules on the dashboard", "#schedules", "Nothing is scheduled")],
        [("See its rows under Tables", "#tables-view", "orders")],
        [("See its parts", "#state-view", "doors"), ("See its locks on the dashboard", "#locks", "No lock")],
        [("mails", "#state-view", "sent\n\tint\t\n7")],
    ):
        # If only the fragment changed, the page would show the previous state's links until it has replaced them.
        browser.get("about:blank")
        browser.open(server, "/application#state")
        browser.shows("#state-view", "See its parts")
        assert "_" not in browser.text("#state-view .content")
        for step in steps:
            follow(*step)
    assert "_queues" not in browser.text("#state-view .content")
    browser.find("#state-view summary").click()
    browser.shows("#state-view", "_queues")
    assert_is_sound(browser)
    browser.open(server)
    browser.shows("#charts figure:nth-child(2) .top", " ms")
