"""For tests of the page "Application": a server with a typed class, and the forms of its methods."""

from __future__ import annotations

from selenium.webdriver import Keys

from tests.support.observed import CALM, make_servers, start_healthy


def start(directory, stack, source, *lines):
    (directory / "shop.py").write_text(source)
    [server] = make_servers(directory, *CALM, "state_machine=shop:Shop", *lines, count=1, port_key="client_port")
    server.paths = (directory,)
    start_healthy([server], stack)
    return server


def row(method):
    return f'.method[data-key="{method}"]'


def control(method, name):
    return f'{row(method)} [data-name="{name}"] .control > :first-child'


def run(browser, method, **texts):
    """Fill in a form and send it, with the keyboard."""
    browser.shows(f"{row(method)} summary", method)
    if not browser.text(f"{row(method)} form"):
        browser.find(f"{row(method)} summary").send_keys(Keys.ENTER)
    for name, text in texts.items():
        field = browser.find(control(method, name))
        field.send_keys(*(() if field.tag_name == "select" else (Keys.CONTROL, "a", Keys.NULL, Keys.DELETE)), text)
    browser.wait_for_button(f"{row(method)} .primary")
    # Selenium moves the focus without Tab, so a different key has to tell the page that this Enter is no repetition.
    browser.find(f"{row(method)} .primary").send_keys(Keys.ARROW_RIGHT, Keys.ENTER)
