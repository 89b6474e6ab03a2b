"""The paths of raftcore, which answer `STATUS leader`, and the web page."""

from __future__ import annotations

import html.parser
from typing import Any
from urllib.parse import quote, urlencode

import pytest

from tests.support.http import ORIGINAL_CHANGES, Admin, follower_of, started
from txraft.admin.tables import printable
from txraft.errors import CommandRefused

FORM = "application/x-www-form-urlencoded"

# Each of these has been taken for HTML, a script, a header or a terminal command by some program.
NASTY = [
    "<script>alert(1)</script>",
    "</title><script>alert(1)</script>",
    "</style><img src=x onerror=alert(1)>",
    '"><img src=x onerror=alert(1)>',
    "' onmouseover='alert(1)",
    "javascript:alert(1)",
    "&lt;b&gt; &amp; &#60;b&#62;",
    "</pre></td></tr></table><form action=http://evil.example method=post>",
    "<!-- ", "]]>", "<![CDATA[<b>]]>", "{{7*7}} ${7*7} %s %d",
    "\r\nSet-Cookie: a=b\r\n\r\n<b>", "\x00\x1b[31m\u202e\ufeff", "<svg/onload=alert(1)>", "ＳＣＲＩＰＴ＜＞",
]  # fmt: skip


def post(admin: Admin, path: str, **fields: str) -> str:
    return admin.ask("POST", f"{path}?{urlencode(fields)}").text.rstrip("\n")


def test_the_paths_of_raftcore_change_the_cluster():
    cluster, admin = started(size=1, passive=2)
    assert post(admin, "/add_server", server="s2") == "OK s1.example:29998"
    assert post(admin, "/add_server", server="s3") == "OK s1.example:29998"
    assert admin.ask("GET", "/list_server").text == "OK s1.example:29998\ns1\ns2\ns3\n"
    assert post(admin, "/append_log_entry", content="hello") == "OK s1.example:29998"
    assert post(admin, "/leader_transfer", server="s2") == "OK s2.example:29998"
    assert post(admin, "/append_log_entry", content="forwarded") == "OK s2.example:29998"
    assert post(admin, "/remove_server", server="s1") == "NOT_LEADER s2.example:29998"
    leader = Admin(cluster, cluster.elect())
    assert post(leader, "/remove_server", server="s1") == "OK s2.example:29998"


def test_a_second_line_says_why_an_entry_is_not_appended():
    def refuse(text: str) -> bytes:
        raise CommandRefused(f"{text} isn't a number")

    cluster, _ = started(size=1)
    admin = Admin(cluster, cluster.elect(), read_command=refuse)
    last_index = admin.operations.status()["last_index"]
    assert post(admin, "/append_log_entry", content="hello") == (
        "ERROR s1.example:29998\nHello isn't a number. Nothing was done."
    )
    assert admin.operations.status()["last_index"] == last_index


@pytest.mark.parametrize(
    ("path", "server", "word"),
    [
        ("/add_server", "", "EMPTY_SERVER"),
        ("/remove_server", " , ", "EMPTY_SERVER"),
        ("/leader_transfer", "", "EMPTY_SERVER"),
        ("/add_server", "s1", "IN_CFG"),
        ("/add_server", "a b", "INVALID_SERVER"),
        ("/remove_server", "s9", "NOT_IN_CFG"),
        ("/remove_server", "a b", "INVALID_SERVER"),
        ("/remove_server", "s1,s2", "INVALID_SERVER"),
        ("/leader_transfer", "s9", "NOT_IN_CFG"),
        ("/leader_transfer", "s1,s2", "INVALID_SERVER"),
        ("/leader_transfer", "s3", "INVALID_SERVER"),
    ],
)
def test_each_refusal_has_the_status_word_of_raftcore(path, server, word):
    _, admin = started(size=2, passive=1)
    admin.post("/v1/members/add", {"servers": ["s3"], "learner": True})
    leader = admin.operations.node.settings.server_id
    assert post(admin, path, server=server) == f"{word} {leader}.example:29998"


def test_a_second_change_answers_limit_and_an_unreachable_server_timeout():
    cluster, admin = started(size=3, passive=1)
    cluster.crash("s4")
    asked = admin.begin("POST", "/add_server?server=s4")
    cluster.run(0.1)
    assert post(admin, "/add_server", server="s9").startswith("LIMIT ")
    assert cluster.run_until(lambda: asked.is_answered)
    assert asked.answer.text.startswith("TIMEOUT ")


@pytest.mark.parametrize("path", ORIGINAL_CHANGES)
def test_a_server_without_a_leader_names_none(path):
    cluster, _ = started(size=1, passive=1)
    passive = Admin(cluster, cluster.node("s2"))
    assert post(passive, path, server="s1", content="x") == "NOT_LEADER"
    assert passive.ask("GET", "/list_server").text == "NOT_LEADER\n"


@pytest.mark.parametrize("path", ORIGINAL_CHANGES)
def test_a_stopped_server_answers_error(path):
    cluster, admin = started(size=1)
    admin.operations.node.stopService()
    cluster.run(10)
    assert post(admin, path, server="s9", content="x") == "ERROR"


def test_an_append_needs_content_but_the_content_may_be_empty():
    _, admin = started(size=1)
    assert post(admin, "/append_log_entry", contents="x").startswith("INVALID_SERVER")
    assert post(admin, "/append_log_entry", content="").startswith("OK ")


def test_a_form_is_read_from_the_body_and_each_field_is_allowed_once():
    _, admin = started(size=1)
    ask = lambda target, body: admin.ask("POST", target, body, content_type=FORM).text  # noqa: E731
    written = {"a+b%21": "a b!", "set+b+caf%C3%A9": "set b café", "a;b=c": "a;b=c", "%F0%9F%90%8D+100%": "🐍 100%"}
    requests = [("", "content=café".encode(), "café")]
    for field, text in written.items():
        requests += [(f"?content={field}", b"", text), ("", f"content={field}".encode(), text)]
    for query, body, text in requests:
        assert ask(f"/append_log_entry{query}", body).startswith("OK ")
        assert admin.operations.log(count=1, payloads=True)["entries"][0]["payload"] == text
    for query, body, why in [
        ("?content=x", b"content=y", "content: expected one value, not 2"),
        ("", b"content=x" + b"&a=1" * 100, "more than 100 fields"),
        ("", b"content=%ff", "content: expected UTF-8"),
        ("", b"content=caf\xe9", "content: expected UTF-8"),
        ("?content=x&%ff=1", b"", r"\xff: expected UTF-8"),
    ]:
        status, reason = ask(f"/append_log_entry{query}", body).splitlines()
        assert status.startswith("INVALID_SERVER") and why in reason


@pytest.mark.parametrize("path", ["/", "/application", "/stat"])
def test_a_page_ignores_unknown_parameters_and_knows_the_monitoring_token(path):
    _, admin = started(size=1, token=b"operator", monitor_token=b"monitor")
    for token in ("operator", "monitor"):
        answer = admin.ask("GET", f"{path}?utm_source=mail&utm_source=%ff&x&count=", authorization=f"Bearer {token}")
        assert answer.code == 200
        assert ("data-monitoring" in answer.text) == (token == "monitor" and path != "/stat")


class Reader(html.parser.HTMLParser):
    """The elements of a page with their attributes, and its text."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.elements: list[tuple[str, dict[str, str | None]]] = []
        self.words = ""
        self.feed(page)
        self.close()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.append((tag, dict(attrs)))

    def handle_data(self, data: str) -> None:
        self.words += data

    def all(self, tag: str) -> list[dict[str, Any]]:
        return [found for name, found in self.elements if name == tag]


def test_the_page_of_the_log_shows_the_verdict_and_the_status():
    cluster, admin = started()
    page = Reader(admin.ask("GET", "/stat").text)
    for word in ("Healthy: all 3 voters are up.", "leader", "term", "commit index", "uptime", "Log", "configuration"):
        assert word in page.words
    follower_id = follower_of(cluster, admin).operations.node.settings.server_id
    cluster.crash(follower_id)
    cluster.run(2)
    page = Reader(admin.ask("GET", "/stat").text)
    assert f"1 of 3 voters is down ({follower_id}, " in page.words and "Healthy" not in page.words


def test_the_page_says_what_the_server_is_waiting_for():
    cluster, _ = started(size=1, passive=1)
    passive = Admin(cluster, cluster.node("s2"))
    assert "belongs to no cluster" in Reader(passive.ask("GET", "/stat").text).words


@pytest.mark.parametrize("text", NASTY)
def test_values_on_the_page_are_escaped(text):
    """Original 29: content of the log, addresses from peers, and parameters."""
    cluster, admin = started(size=2)
    before = Reader(admin.ask("GET", "/stat?payloads=1&count=3").text)
    assert post(admin, "/append_log_entry", content=text).startswith("OK ")
    for server in cluster.servers.values():
        server.transport.advertise(type(server.node.addresses)(text, text))
        server.transport.disconnect()
    cluster.run(1)
    answer = admin.ask("GET", "/stat?payloads=1&count=3")
    page = Reader(answer.text)
    count = {tag: len(page.all(tag)) for tag in ("script", "img", "svg", "form", "style", "title", "b", "iframe")}
    assert count == {tag: len(before.all(tag)) for tag in count}
    assert not [name for _, found in page.elements for name in found if name.startswith("on")]
    pages = ("./", "application", "metrics")
    assert all(link["href"].startswith("stat") or link["href"] in pages for link in page.all("a"))
    assert printable(text) in page.words
    searched = Reader(admin.ask("GET", f"/stat?{urlencode({'grep': text})}").text)
    assert searched.all("input")[0]["value"] == text and printable(text) in searched.words
    assert "Set-Cookie" not in answer.headers


@pytest.mark.parametrize("text", NASTY)
def test_errors_are_never_html(text):
    _, admin = started(size=1)
    for target in (f"/{quote(text)}", f"/v1/{quote(text)}", f"/stat?first={quote(text)}", f"/v1/log?x={quote(text)}"):
        answer = admin.ask("GET", target)
        assert answer.code in (400, 404)
        assert answer.headers["Content-Type"].startswith(("text/plain", "application/json"))
    assert post(admin, "/add_server", server=text).startswith("INVALID_SERVER")


@pytest.mark.parametrize("path", ["/", "/application", "/stat"])
def test_a_page_needs_only_files_of_its_own_server_and_has_no_inline_code(path):
    _, admin = started(size=1)
    answer = admin.ask("GET", path)
    page = Reader(answer.text)
    needed = [found.get("src") or found["href"] for tag in ("script", "link", "img") for found in page.all(tag)]
    assert "static/style.css" in needed and not page.all("style")
    assert {admin.ask("GET", f"/{each}").code for each in needed} == {200}
    assert "script-src 'self';" in answer.headers["Content-Security-Policy"]
