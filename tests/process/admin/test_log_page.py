"""The page "Log" in a real Chromium. Each test has steps, because a browser and a server take long to start."""

import json
import runpy
from concurrent.futures import ThreadPoolExecutor

import pytest
from selenium.webdriver import ActionChains, Keys

from tests.support.observed import CALM, chromium, make_servers, start_healthy
from tests.support.processes import ask, wait_until
from txraft.client import connect

pytestmark = [pytest.mark.process, pytest.mark.full]

BANK = """
from txraft import Machine, command

class Bank(Machine):
    total: int = 0

    @command
    def deposit(self, account: str, amount: int, password: str) -> None:
        self.total += amount
"""


def calls(browser):
    return browser.text("#entries pre").splitlines()


def links(browser):
    return browser.text("section nav a").splitlines()


def leave(browser, element, *keys):
    """Press keys that lead to another page, and wait for that page."""
    browser.execute_script("window.isOld = true")
    element.send_keys(*keys, Keys.ENTER)
    is_new = "return !window.isOld && document.readyState == 'complete'"
    wait_until(lambda: browser.execute_script(is_new), "the next page")


def follow(browser, link):
    leave(browser, browser.find_element("link text", link))


def search(browser, text):
    browser.find("[name=grep]").clear()
    leave(browser, browser.find("[name=grep]"), text)


def test_an_operator_finds_each_call_of_a_typed_class(tmp_path, stack):
    (tmp_path / "bank.py").write_text(BANK)
    [server] = make_servers(tmp_path, *CALM, "state_machine=bank:Bank", count=1, port_key="client_port")
    server.paths = (tmp_path,)
    start_healthy([server], stack)
    bank_class = runpy.run_path(str(tmp_path / "bank.py"))["Bank"]
    with connect(bank_class, f"127.0.0.1:{server.client_port}") as bank, ThreadPoolExecutor(4) as threads:
        [*threads.map(lambda amount: bank.deposit("ann", amount, "hunter2"), range(100))]
        bank.deposit("<b>" * 300_000 + "\x1b end", 0, "")
    browser = stack.enter_context(chromium(tmp_path / "profile"))
    browser.emulate(390, height=720)

    browser.open(server, "/stat?utm_source=mail&count=20")
    assert links(browser) == ["older", "show content"] and not browser.text("#append")
    follow(browser, "show content")
    rights = "return [...document.querySelectorAll('pre, html')].map(each => each.getBoundingClientRect().right)"
    assert max(browser.execute_script(rights)) == browser.execute_script("return document.body.scrollWidth") == 390
    shown, rows = (
        {},
        """return [...document.querySelectorAll('#entries tr:has(td)')].map(
        row => [...row.querySelectorAll('td:first-child, pre')].map(each => each.innerText))""",
    )
    while True:
        shown |= {int(index): found for index, *found in browser.execute_script(rows)}
        if "older" not in links(browser):
            break
        follow(browser, "older")
    lines = [(str(index), call) for index in sorted(shown) for call in shown[index]]
    printed = server.raftctl("log", "--all", "--to", str(max(shown))).stdout.splitlines()
    assert lines == [tuple(line.split(" ", 2)[::2]) for line in printed]
    assert {call for _, call in lines} >= {f'deposit("ann", {amount}, "(hidden)")' for amount in range(100)}
    assert len(lines) > len(shown), "no pack"

    search(browser, "hunter2")
    browser.shows("#notes", "Nothing found")
    search(browser, 'deposit("ann", 42,')
    assert set(calls(browser)) == {'deposit("ann", 42, "(hidden)")'} and not {"older", "newer"} & {*links(browser)}
    index = browser.text("#entries td:first-child").split()[0]
    leave(browser, browser.find("[name=last]"), index)
    assert browser.text("#entries td:first-child").split()[:2] == [index, str(int(index) - 1)] and calls(browser)
    search(browser, " end")
    follow(browser, "don't shorten")
    assert calls(browser)[0] == f'deposit("{"<b>" * 300_000}\\u001b end", 0, "(hidden)")'
    assert browser.errors() == []


def test_an_operator_appends_to_the_key_value_store_once(tmp_path, stack):
    _, server, _ = start_healthy(make_servers(tmp_path, *CALM), stack)
    browser = stack.enter_context(chromium(tmp_path / "profile"))

    def append(text, press):
        browser.open(server, "/stat")
        browser.shows("#append", "Append an entry")
        browser.find("#content").send_keys(text)
        press()

    def enter():
        ActionChains(browser).send_keys(Keys.ENTER).perform()

    presses = [enter, lambda: browser.hold("Enter"), lambda: browser.press("#append button", 0.01, 0.46)]
    for number, press in enumerate(presses):
        append(f"set b{number} café", press)
        browser.shows("#entries", f'SET b{number} "café" GET')
        browser.refresh()
    assert ask(server.client_port, "get b0") == "OK café"
    logged = [json.loads(line)["call"] for line in server.raftctl("log", "--grep=^SET", "--json").stdout.splitlines()]
    assert logged == [f'SET b{number} "café" GET' for number in range(3)]

    append("sett <b>", enter)
    browser.shows("#refusal", "expected set KEY VALUE")
    assert browser.has_focus("#content") and browser.find("#content").get_attribute("value") == "sett <b>"
    server.kill()
    browser.wait_for_button("#append button")
    enter()
    browser.shows("#refusal", "may have been appended")
    assert browser.errors() == []
