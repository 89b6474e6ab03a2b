"""For tests of monitoring: real servers with admin and metrics ports, and a real Chromium."""

from __future__ import annotations

import contextlib
import json
import os
import pathlib
import shutil
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from typing import Any

import attrs
import pytest
from selenium import webdriver
from selenium.webdriver.common.by import By

from tests.support.processes import DEADLINE_S, RAFTCTL, free_ports, run, wait_until
from tests.support.real_servers import Server

CALM = ("min_election_timeout=500", "max_election_timeout=1000")
"""A browser keeps a small machine so busy that servers with the default times would seem to be down."""

_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def get(port: int, path: str) -> tuple[int, str]:
    """Return the HTTP status and the text of an answer; 0 if there is none."""
    try:
        with _DIRECT.open(f"http://127.0.0.1:{port}{path}", timeout=DEADLINE_S) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()
    except OSError:
        return 0, ""


@attrs.define
class Observed(Server):
    """A server with an admin port and a metrics port."""

    http_port: int = 0
    metrics_port: int = 0

    @property
    def id(self) -> str:
        return f"127.0.0.1:{self.rpc_port}"

    @property
    def output(self) -> str:
        return (self.directory / "output").read_text()

    def health(self) -> dict[str, Any]:
        code, text = get(self.http_port, "/v1/health")
        return json.loads(text) if code == 200 else {"leader_id": None, "verdict": {"state": "no answer"}}

    def wait_for(self, state: str) -> None:
        wait_until(lambda: self.health()["verdict"]["state"] == state, f"{self.id} says {state}")

    def configure(self, *lines: str) -> None:
        """Set keys in raft.conf, also those that it has already."""
        path, keys = self.directory / "raft.conf", {line.partition("=")[0] for line in lines}
        kept = [line for line in path.read_text().splitlines() if line.partition("=")[0] not in keys]
        path.write_text("\n".join([*kept, *lines, ""]))

    def raftctl(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return run([*RAFTCTL, *arguments, "--config", "raft.conf"], self.directory)


def make_servers(
    parent: pathlib.Path, *lines: str, count: int = 3, passive: int = 0, port_key: str = "kv_port"
) -> list[Observed]:
    """Return the servers of a new cluster, and then the passive ones. They don't run yet."""
    ports = free_ports(4 * (count + passive))
    groups = sorted(zip(*[iter(ports)] * 4, strict=True))
    servers = [
        Observed(parent / str(rpc), client, rpc, None, (), http, metrics) for rpc, client, http, metrics in groups
    ]
    for server in servers:
        server.directory.mkdir()
        (server.directory / "raft.conf").touch()
        server.configure(
            f"rpc_port={server.rpc_port}",
            f"{port_key}={server.client_port}",
            f"http_server_port={server.http_port}",
            f"metrics_port={server.metrics_port}",
            *lines,
        )
    for server in servers[:count]:
        server.configure(f"servers={','.join(each.id for each in servers[:count])}")
    return servers


def start_healthy(servers: Sequence[Observed], stack: contextlib.ExitStack) -> list[Observed]:
    """Start those that don't run, and wait until all say that the cluster is healthy. Return them, the leader first."""
    for server in servers:
        if server.process is None:
            server.start(stack)
    for server in servers:
        server.wait_for("healthy")
    found: list[str] = []
    wait_until(lambda: found.append(servers[0].health()["leader_id"]) or found[-1], "a leader")
    return sorted(servers, key=lambda server: server.id != found[-1])


class Browser(webdriver.Chrome):
    """Chromium, with what tests of the dashboard need."""

    def open(self, server: Observed, path: str = "/") -> None:
        self.get(f"http://127.0.0.1:{server.http_port}{path}")

    def find(self, selector: str) -> Any:
        return self.find_element(By.CSS_SELECTOR, selector)

    def text(self, selector: str) -> str:
        """Return the visible text of all matching elements."""
        script = (
            "return [...document.querySelectorAll(arguments[0])].filter(e => e.checkVisibility()).map(e => e.innerText)"
        )
        return "\n".join(self.execute_script(script, selector))

    def shows(self, selector: str, text: str) -> None:
        """Wait until the page shows `text` there."""
        try:
            wait_until(lambda: text in self.text(selector), f"{selector} shows {text!r}")
        except AssertionError as error:
            raise AssertionError(f"{error}, but {self.text(selector)!r}") from None

    def press(self, selector: str, *gaps_s: float, touch: bool = False) -> None:
        """Click or tap an element, and after each gap the same point, whatever is there by then."""
        script = """
            arguments[0].scrollIntoView({block: "nearest"});
            const {x, y, width, height} = arguments[0].getBoundingClientRect();
            return {x: x + width / 2, y: y + height / 2};
        """
        point = self.execute_script(script, self.find(selector))
        if touch:
            events = [{"type": "touchStart", "touchPoints": [point]}, {"type": "touchEnd", "touchPoints": []}]
        else:
            click = {**point, "button": "left", "clickCount": 1}
            events = [{"type": "mouseMoved", **point}, {"type": "mousePressed", **click}]
            events.append({"type": "mouseReleased", **click})
        self._play("Touch" if touch else "Mouse", [(gap_s, events) for gap_s in (0, *gaps_s)])

    def hold(self, key: str) -> None:
        """Hold "Enter" or " " down. It starts to repeat after more than a second, as on a keyboard that is set so."""
        text = {"Enter": "\r", " ": " "}[key]
        down = {"type": "keyDown", "key": key, "text": text, "windowsVirtualKeyCode": ord(text)}
        repeats = [(gap_s, [{**down, "autoRepeat": True}]) for gap_s in (1.2, *[0.03] * 10)]
        self._play("Key", [(0, [down]), *repeats, (0, [{**down, "type": "keyUp"}])])

    def _play(self, device: str, steps: Sequence[tuple[float, list[dict[str, Any]]]]) -> None:
        """Send input events after their gaps. Each has its planned time, so that a busy host doesn't widen a gap."""
        planned = time.time()
        for gap_s, events in steps:
            planned += gap_s
            time.sleep(max(planned - time.time(), 0))
            for event in events:
                self.execute_cdp_cmd(f"Input.dispatch{device}Event", {**event, "timestamp": planned})

    def wait_for_button(self, selector: str) -> None:
        """Wait until a button accepts another press."""
        wait_until(lambda: not self.find(selector).get_attribute("aria-disabled"), f"{selector} is ready")

    def has_focus(self, selector: str) -> bool:
        script = "return document.activeElement.matches(arguments[0]) && document.activeElement.checkVisibility()"
        return self.execute_script(script, selector)

    def errors(self) -> list[str]:
        """Return the errors of scripts and of the security policy since the last call."""
        logged = self.get_log("browser")
        return [each["message"] for each in logged if each["level"] == "SEVERE" and each["source"] != "network"]

    def emulate(self, width: int, scheme: str = "light", height: int = 800, scale: int = 1) -> None:
        metrics = {"width": width, "height": height, "deviceScaleFactor": scale, "mobile": width < 500}
        self.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
        self.execute_cdp_cmd("Emulation.setTouchEmulationEnabled", {"enabled": metrics["mobile"]})
        self.execute_cdp_cmd(
            "Emulation.setEmulatedMedia", {"features": [{"name": "prefers-color-scheme", "value": scheme}]}
        )


def card(server: Observed) -> str:
    """Return the selector of a server's card."""
    return f'#servers > [data-key="{server.id}"]'


@contextlib.contextmanager
def chromium(profile: pathlib.Path) -> Iterator[Browser]:
    """Run a headless Chromium. Skips the test if there is none."""
    program, driver = shutil.which("chromium") or shutil.which("chromium-browser"), shutil.which("chromedriver")
    if program is None or driver is None:
        pytest.skip("needs chromium and chromedriver; on Debian: apt-get install chromium chromium-driver")
    options = webdriver.ChromeOptions()
    options.binary_location = program
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    flags = "headless disable-gpu disable-quic no-first-run disable-background-networking disable-component-update"
    for flag in [
        *flags.split(),
        "disable-sync",
        "no-proxy-server",
        "disable-dev-shm-usage",
        f"user-data-dir={profile}",
    ]:
        options.add_argument(f"--{flag}")
    if os.geteuid() == 0:
        # Chromium refuses to start its sandbox as root.
        options.add_argument("--no-sandbox")
    # With the driver's path, Selenium downloads nothing.
    with Browser(options, webdriver.ChromeService(driver)) as browser:
        yield browser
