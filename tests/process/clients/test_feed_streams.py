"""Chromium, curl and `raftctl follow` follow a feed of real servers, which are killed in the middle."""

import json
import pathlib
import re
import shutil
import signal
import subprocess
import time

import pytest

from tests.support.observed import CALM, chromium, get, make_servers, start_healthy
from tests.support.processes import DEADLINE_S, RAFTCTL, environment, free_ports, run, wait_until

pytestmark = [pytest.mark.process, pytest.mark.full]

MANUAL = pathlib.Path(__file__).parents[3] / "docs" / "http.md"

BOARD = """
from txraft import Machine, command
from txraft.parts import Feed

class Board(Machine):
    notes: Feed[str] = Feed(max_events=3000)

    @command
    def post(self, text: str, count: int = 1) -> None:
        for _ in range(count):
            self.notes.append(text)
"""

FOLLOW = """
window.seen = [], window.problems = [], window.opened = 0;
window.source = new EventSource(arguments[0]);
source.onopen = () => opened++;
source.onmessage = (event) => seen.push([Number(event.lastEventId), JSON.parse(event.data)]);
source.addEventListener("problem", (event) => problems.push(JSON.parse(event.data).status));
"""

TEXT = "a\n\nid: 99\r\ndata: <b>\u2028é"


def boards(directory, stack, count):
    """Return running servers, the leader first. Their `client_port` is the port of the HTTP API."""
    lines = "state_machine=board:Board", "api_parts=notes", *CALM
    servers = make_servers(directory, *lines, count=count, port_key="api_port")
    for server, port in zip(servers, free_ports(count), strict=True):
        server.configure(f"client_port={port}")
        (server.directory / "board.py").write_text(BOARD)
    return start_healthy(servers, stack)


def post(server, text, count=1):
    """Post exactly once, also during an election."""
    body, key = json.dumps({"text": text, "count": count}), f"Idempotency-Key: {time.monotonic_ns()}"
    command = ["curl", "-sf", "--noproxy", "*", url(server, "/call/post"), "--json", body, "-H", key]
    wait_until(lambda: run(command, server.directory).returncode == 0, "the post is acknowledged")


def url(server, path):
    return f"http://127.0.0.1:{server.client_port}{path}"


def begin(stack, *command):
    process = subprocess.Popen(command, env=environment(), stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    stack.enter_context(process)
    stack.callback(process.kill)
    return process


def test_a_browser_resumes_by_itself_until_the_events_are_gone(tmp_path, stack):
    def page(expression):
        return browser.execute_script(f"return {expression}")

    def gets(text):
        expected.append([len(expected) + 2, text])
        wait_until(lambda: len(page("seen")) >= len(expected), f"the page has {text!r}")
        assert page("seen") == expected

    browser, expected = stack.enter_context(chromium(tmp_path / "profile")), []
    leader, own, other = servers = boards(tmp_path, stack, 3)
    post(leader, "before the page")
    browser.get(url(own, "/openapi.json"))
    browser.execute_script(FOLLOW, "/feeds/notes")
    wait_until(lambda: page("opened"), "the stream has started")

    own.kill()
    post(leader, TEXT)
    own.start(stack)
    gets(TEXT)

    leader.kill()
    post(other, "after the leader's end")
    gets("after the leader's end")

    other.kill()
    wait_until(lambda: page("problems").count(503) >= 2, "a reconnection has found no leader")
    leader = start_healthy(servers, stack)[0]
    post(leader, "after the outage")
    gets("after the outage")

    own.kill()
    (own.directory / "board.py").write_text(BOARD.replace("append(text)", "append(text.upper())"))
    own.start(stack)
    active = [each for each in servers if each is not own]
    post(active[0], "through a standby")
    gets("through a standby")
    assert "standby" in own.raftctl("members").stdout
    leader = next(each for each in active if each.id == own.health()["leader_id"])
    leader.kill()
    leader.start(stack)
    post(leader, "from its next leader")
    gets("from its next leader")

    post(leader, "too many", 3001)
    wait_until(lambda: page("source.readyState === EventSource.CLOSED"), "the browser has given up")
    assert (page("seen"), page("problems").count(410), page("problems")[-1]) == (expected, 1, 410)


def test_the_page_of_the_manual_reads_the_state_again_after_lost_events(tmp_path, stack):
    [snippet] = re.findall(r"(?s)```javascript\n(async function follow.*?)```", MANUAL.read_text())
    page = """
        window.seen = [], window.states = 0;
        const getState = async () => [++states, await (await fetch("/call/notes.last_number")).json()];
        const apply = (state, event) => seen.push([state, event]);
    """
    browser, [server] = stack.enter_context(chromium(tmp_path / "profile")), boards(tmp_path, stack, 1)
    browser.get(url(server, "/openapi.json"))
    browser.execute_script(page + snippet.replace("/api/feeds/changes", "/feeds/notes"))

    def gets(state, text):
        post(server, text)
        return [state, text] in browser.execute_script("return seen")

    wait_until(lambda: gets(1, "before"), "the page follows")
    post(server, "too many", 3001)
    wait_until(lambda: gets(2, "after"), "the page has started over")
    assert not any(text == "too many" for _, text in browser.execute_script("return seen"))


def test_curl_gets_the_events_after_a_number_or_an_error(tmp_path, stack):
    [server] = boards(tmp_path, stack, 1)
    post(server, "a", 3001)
    curl = begin(stack, "curl", "-sN", "--noproxy", "*", url(server, "/feeds/notes?after=3000"))
    assert b"".join(curl.stdout.readline() for _ in range(6)) == b'retry: 1000\nid: 3000\n\nid: 3001\ndata: "a"\n\n'
    status, text = get(server.client_port, "/feeds/notes?after=0")
    assert (status, json.loads(text)["resume_after"]) == (410, 1)
    server.process.terminate()
    assert curl.communicate(timeout=DEADLINE_S)[0].startswith(b'event: problem\ndata: {"type":"urn:txraft:not_done"')


def test_raftctl_outlives_the_leader_and_ends_quietly(tmp_path, stack):
    leader, follower, _ = boards(tmp_path, stack, 3)
    post(leader, "a", 2500)
    command = [*RAFTCTL, "follow", "notes", "--after", "0", "--server", f"127.0.0.1:{leader.http_port}"]
    staying, piped = begin(stack, *command), begin(stack, *command, "--json")
    assert piped.stdout.readline() == b'{"number": 1, "event": "a"}\n'
    piped.stdout.close()
    assert [staying.stdout.readline() for _ in range(2500)] == [b'%d "a"\n' % each for each in range(1, 2501)]
    leader.kill()
    post(follower, "b")
    assert staying.stdout.readline() == b'2501 "b"\n'
    staying.send_signal(signal.SIGINT)
    assert (staying.communicate(timeout=DEADLINE_S), staying.returncode) == ((b"", b""), 0)
    assert (piped.wait(DEADLINE_S), piped.stderr.read()) == (1, b"")


def test_raftctl_outlasts_a_restart_but_does_not_continue_in_a_new_cluster(tmp_path, stack):
    [server] = boards(tmp_path, stack, 1)
    post(server, "a")
    following = begin(stack, *RAFTCTL, "follow", "--after", "0", "--server", f"127.0.0.1:{server.http_port}")
    assert following.stdout.readline() == b'1 "a"\n'
    server.kill()
    assert b"keeps trying" in following.stderr.readline()
    server.start(stack)
    post(server, "b")
    assert following.stdout.readline() == b'2 "b"\n'

    server.kill()
    assert b"keeps trying" in following.stderr.readline()
    following.send_signal(signal.SIGSTOP)  # Until the new cluster has passed its number.
    shutil.rmtree(server.directory / "raft-data")
    server.start(stack)
    post(server, "c", 3)
    following.send_signal(signal.SIGCONT)
    out, err = following.communicate(timeout=DEADLINE_S)
    assert (following.returncode, out, b"restored or replaced" in err, b"--after" in err) == (1, b"", True, False)
