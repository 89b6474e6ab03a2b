"""The actions on the dashboard's pages, with the input events of a real mouse, finger and keyboard in Chromium."""

from __future__ import annotations

import pytest
from selenium.webdriver import ActionChains, Keys

from tests.support.application_page import control, row, run, start
from tests.support.observed import CALM, card, chromium, make_servers, start_healthy
from tests.support.processes import DEADLINE_S, wait_until
from txraft.client import connect
from txraft.parts import Coordinator

pytestmark = [pytest.mark.process, pytest.mark.full]

BANK = """
from txraft import Machine, command, query

class Shop(Machine):
    balances: dict[str, int]

    @command
    def deposit(self, account: str, amount: int = 1) -> int:
        self.balances[account] = self.balances.get(account, 0) + amount
        return self.balances[account]

    @query
    def balance(self, account: str) -> int:
        return self.balances.get(account, 0)
"""

RECORD_POSTS = """
    const real = fetch;
    window.posts = [];
    window.fetch = async (url, options) => {
        if (options.method === "POST") posts.push(new URL(url).pathname);
        const response = await real(url, options);
        if (options.method === "POST") await window.gate;
        return response;
    };
"""
HOLD_ANSWERS = "window.gate = new Promise((resume) => (window.release = resume))"
RETRY_ALL = "#failed .buttons button:nth-child(2)"


@pytest.fixture(scope="module")
def shared_browser(tmp_path_factory):
    with chromium(tmp_path_factory.mktemp("profile")) as browser:
        browser.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": f"{{{RECORD_POSTS}}}"})
        yield browser


@pytest.fixture
def browser(shared_browser):
    shared_browser.emulate(1200)
    yield shared_browser
    shared_browser.get("about:blank")
    assert shared_browser.errors() == []


def sent(browser, path):
    return browser.execute_script("return posts").count(path)


def type_keys(browser, *keys):
    ActionChains(browser).send_keys(*keys).perform()


def move_under(browser, selector, target):
    """Move the element `selector` to the place of `target`, as a phone's layout may happen to do."""
    script = """
        const [moved, {x, y, width, height}] = [arguments[0], arguments[1].getBoundingClientRect()];
        Object.assign(moved.style, {position: "fixed", left: `${x}px`, top: `${y}px`});
        Object.assign(moved.style, {width: `${width}px`, height: `${height}px`});
    """
    browser.execute_script(script, browser.find(selector), browser.find(target))


def test_a_repeated_tap_leaves_the_dry_run_open_and_a_deliberate_one_confirms(browser, tmp_path, stack):
    leader, follower, _ = start_healthy(make_servers(tmp_path, *CALM), stack)
    remove = f"{card(leader)} [data-change=remove]"
    browser.emulate(390, height=720)
    for under in ("#change-cancel", "#change-go"):
        browser.open(leader)
        browser.shows(remove, "Remove")
        browser.execute_script("arguments[0].scrollIntoView({block: 'center'})", browser.find(remove))
        move_under(browser, under, remove)
        browser.press(remove, 0.4, 0.8, 0.8, touch=True)
        assert sent(browser, "/v1/members/remove") == 0
        browser.shows("#change-plan", "Nothing has changed yet")

    # An impatient tap, just as a slow dry run answers.
    type_keys(browser, Keys.ESCAPE)
    browser.execute_script(HOLD_ANSWERS)
    browser.press(remove, touch=True)
    browser.wait_for_button(remove)
    browser.execute_script("addEventListener('pointerdown', release)")
    browser.press(remove, 0.5, touch=True)
    browser.shows("#change-plan", "Nothing has changed yet")
    assert sent(browser, "/v1/members/remove") == 0

    browser.wait_for_button("#change-go")
    browser.press("#change-go", 0.3, touch=True)
    browser.shows("#change-plan", "Done.")
    assert sent(browser, "/v1/members/remove") == 1
    for page in ("/", "/application"):
        browser.open(leader, page)
        browser.shows("#others", follower.id)
        assert browser.find(f"#others a[href*=':{follower.http_port}{page}']")


def test_a_held_or_repeated_enter_confirms_no_change_and_the_focus_stays(browser, tmp_path, stack):
    *members, new = make_servers(tmp_path, *CALM, count=2, passive=1)
    new.start(stack)
    leader, follower = start_healthy(members, stack)
    browser.open(leader)
    browser.shows("#add", "Add a server")
    browser.find("#add").send_keys(Keys.ENTER)
    type_keys(browser, "not an address", Keys.TAB * 3, Keys.ENTER)
    browser.shows("#change-plan [data-state=down]", "not an address")
    assert browser.has_focus("#change-go")
    browser.find("#change-address").send_keys(Keys.CONTROL, "a", Keys.NULL, new.id)
    browser.hold("Enter")
    browser.shows("#change-plan", "Nothing has changed yet")
    assert sent(browser, "/v1/members/add") == 0
    type_keys(browser, Keys.ESCAPE)
    assert browser.has_focus("#add")

    browser.find(f"{card(follower)} [data-change=transfer]").send_keys(Keys.ENTER * 3)
    assert browser.has_focus("#change-cancel")
    type_keys(browser, Keys.TAB)
    browser.hold("Enter")
    browser.shows("#change-plan", "Done.")
    browser.shows(f"{card(follower)} .role", "Leader")
    browser.wait_for_button("#change-go")
    type_keys(browser, Keys.ENTER)
    wait_until(lambda: browser.has_focus(card(follower)), "the new leader's card has the focus")
    assert sent(browser, "/v1/transfer") == 1


def test_a_repeated_click_or_key_runs_a_command_once_and_a_deliberate_one_again(browser, tmp_path, stack):
    browser.open(start(tmp_path, stack, BANK), "/application")
    run(browser, "deposit", account="ann")
    button = f"{row('deposit')} .primary"
    repetitions = [
        lambda: browser.press(button, 0.46),
        lambda: browser.press(button, 0.8, 0.8),
        lambda: browser.hold("Enter"),
        lambda: browser.hold(" "),
        lambda: type_keys(browser, Keys.ENTER, Keys.SPACE, Keys.ENTER),
    ]
    for total, repeat in enumerate(repetitions, 2):
        browser.wait_for_button(button)
        repeat()
        assert sent(browser, "/v1/call") == total
        browser.shows(f"{row('deposit')} .json", str(total))
    browser.shows("[role=alert]", "press was ignored")

    # After other input, a press is deliberate without a pause, but not while the command is pending.
    browser.execute_script(HOLD_ANSWERS)
    for _ in range(2):
        browser.find(control("deposit", "amount")).send_keys("1", Keys.ENTER)
        assert sent(browser, "/v1/call") == 7
    browser.shows("[role=alert]", "hadn't answered")


def test_a_watch_ends_when_its_argument_changes(browser, tmp_path, stack):
    browser.open(start(tmp_path, stack, BANK), "/application")
    run(browser, "balance", account="ann")
    browser.find(f"{row('balance')} .watch").click()
    run(browser, "deposit", account="ann", amount="5")
    browser.shows(f"{row('balance')} .json", "5")
    browser.find(control("balance", "account")).send_keys(Keys.BACKSPACE * 3, "bob")
    assert browser.text(f"{row('balance')} :is(.watch, .json)") == "Watch"
    browser.shows(f"{row('balance')} .outcome", "No longer watched")
    browser.find(f"{row('balance')} .watch").click()
    run(browser, "deposit", account="bob", amount="7")
    browser.shows(f"{row('balance')} .json", "7")


@pytest.fixture
def failed_jobs(browser, tmp_path, stack):
    """Open the dialog with two failed jobs, and return their server and part."""
    servers = make_servers(tmp_path, "state_machine=coordinator", *CALM, count=1, port_key="client_port")
    [server] = start_healthy(servers, stack)
    jobs = stack.enter_context(connect(Coordinator, f"127.0.0.1:{server.client_port}", timeout=DEADLINE_S)).jobs
    for _ in range(2):
        jobs.put("mail", attempts=1)
        job = jobs.claim("worker")
        jobs.fail(job.id, job.token, "first error")
    browser.open(server)
    browser.shows("#queues button", "2")
    browser.find("#queues button").send_keys(Keys.ENTER * 2)
    browser.shows(RETRY_ALL, "Retry all")
    type_keys(browser, Keys.TAB)
    return server, jobs


def test_a_double_click_on_retry_all_only_asks(browser, failed_jobs):
    _, jobs = failed_jobs
    browser.press(RETRY_ALL, 0.1, 0.8)
    assert (sent(browser, "/v1/jobs/retry"), browser.text(RETRY_ALL)) == (0, "Yes, run all of them again")
    browser.wait_for_button(RETRY_ALL)
    type_keys(browser, Keys.ENTER)
    browser.shows("#failed", "Queued again: 2 jobs.")
    assert browser.has_focus(RETRY_ALL) and browser.text(RETRY_ALL) == "Retry all"
    job = jobs.claim("worker")
    jobs.fail(job.id, job.token, "second error")
    browser.shows("#failed li:first-child", "second error")
    browser.shows("#failed li:last-child", "Queued again")
    type_keys(browser, Keys.ESCAPE)
    wait_until(lambda: browser.has_focus("#queues h2"), "the queues have the focus")


def test_the_row_of_a_retried_job_shows_how_it_ended(browser, failed_jobs):
    (server, jobs), first = failed_jobs, "#failed li:first-child"

    def retry():
        browser.wait_for_button(f"{first} button")
        browser.find(f"{first} button").send_keys(Keys.ENTER)
        browser.shows(first, "Queued again")
        return jobs.claim("worker")

    job = retry()
    jobs.fail(job.id, job.token, "second error")
    browser.shows(first, "second error")
    assert "Failed again" in browser.text(first) and browser.has_focus(first)
    job = retry()
    browser.shows(first, "Running")
    assert "error" not in browser.text(first)
    jobs.finish(job.id, job.token)
    browser.shows(first, "Finished")
    server.kill()
    browser.find("#failed li:last-child button").send_keys(Keys.ENTER)
    browser.shows("#failed > p", "The server doesn't answer")
    assert browser.has_focus("#failed li:last-child button")


def test_the_pages_agree_with_the_verdict_while_voters_are_down(browser, tmp_path, stack):
    (tmp_path / "shop.py").write_text(BANK)
    servers = make_servers(tmp_path, *CALM, "state_machine=shop:Shop", port_key="client_port")
    for server in servers:
        server.paths = (tmp_path,)
    leader, follower, other = start_healthy(servers, stack)
    other.kill()
    browser.open(leader)
    browser.shows("#outlook", "One more failure stops the cluster.")
    browser.find(f"{card(other)} [data-change=remove]").click()
    browser.shows("#change-plan", "Survives\t0 failures\t0 failures")
    browser.open(leader, "/application")
    browser.shows(row("deposit"), "deposit")
    follower.kill()
    browser.shows("#notice", "The cluster has no majority")
    leader.kill()
    browser.shows("#notice", "The server doesn't answer")
    browser.shows("#others", follower.id)


def test_the_monitoring_token_is_offered_no_action(browser, tmp_path, stack):
    servers = make_servers(tmp_path, *CALM, count=2)
    for name in ("admin", "monitor"):
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(name * 8)
        for server in servers:
            server.configure(f"{name}_token_file={tmp_path / name}")
    for server in servers:
        server.start(stack)
    wait_until(lambda: servers[0].raftctl("health").returncode == 0, "the cluster is healthy")
    for name, offered in (("admin", {"Add a server", "Make leader", "Remove"}), ("monitor", set())):
        browser.get("about:blank")
        browser.get(f"http://any:{name * 8}@127.0.0.1:{servers[0].http_port}/" + "#change=add" * (not offered))
        browser.shows("#state", "Healthy")
        assert {*browser.text("button:not(#more)").splitlines()} == offered
