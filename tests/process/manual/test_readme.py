"""The README's commands do what it says, and the pages' code and names exist. Only the ports are the test's own."""

from __future__ import annotations

import ast
import contextlib
import json
import os
import pathlib
import pkgutil
import re
import shlex
import shutil
import signal
import subprocess
import sys
import textwrap
import urllib.error
import urllib.request

import pytest
import redis
from twisted.trial.unittest import SynchronousTestCase

from tests.support.growing import TIMINGS
from tests.support.processes import (
    DEADLINE_S,
    ROOT,
    ask,
    connected,
    converse,
    environment,
    free_ports,
    run,
    started,
    wait_until,
)
from tests.support.readme import PAGES, Shell, blocks, command, transcript
from tests.support.telnet import TelnetClient
from tests.support.walkthrough import Reader
from txraft.config.reference import render_reference

LEFTOVERS = shutil.ignore_patterns("raft-*", "*.pid", "*.log", "passwords", "dropin.cache", "__pycache__")
"""What somebody who has followed the README leaves in the examples."""


class ReadmeTests(SynchronousTestCase):
    def test_the_code_is_in_the_files_that_the_tests_run(self) -> None:
        files = ("tickets/twisted/plugins/tickets_plugin.py", "bank/bank.py", "bank/deposit.py")
        files += tuple(f"registry/registry/{name}" for name in ("leases.proto", "machine.py", "web.py"))
        files += ("registry/test_registry.py", "registry/registry/plugin.py", "counter/txraft_counter/machine.py")
        files += ("meter/twisted/plugins/meter_plugin.py",)
        excerpts = [*blocks("python"), *blocks("proto", "state-machine.md"), *blocks("python", "state-machine.md")]
        for excerpt, file in zip(excerpts, files, strict=True):
            self.assertIn(excerpt, (ROOT / "examples" / file).read_text())
        pages = (("lottery/test_lottery.py", "simulation.md"), ("bank/bank.py", "typed-machine.md"))
        for file, page in pages:
            self.assertIn((ROOT / "examples" / file).read_text(), blocks("python", page))

    def test_the_code_in_the_pages_is_python(self) -> None:
        for page in PAGES:
            for block in blocks("python", page):
                compile(textwrap.dedent(block), page, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT | ast.PyCF_ONLY_AST)

    def test_the_files_and_names_in_the_pages_exist(self) -> None:
        for page, text in {**PAGES, "CONTRIBUTING.md": (ROOT / "CONTRIBUTING.md").read_text()}.items():
            for path in re.findall(r"`((?:txraft|tests|examples|docs|proto|benchmarks)/[\w/.]*)`", text):
                self.assertTrue((ROOT / path).exists(), f"{page}: {path}")
            for name in re.findall(r"(?:`|python -m )(txraft\.[\w.]*\w)", text):
                self.assertTrue(pkgutil.resolve_name(name), f"{page}: {name}")

    def test_the_keys_in_the_pages_exist(self) -> None:
        keys = render_reference()
        for page in PAGES:
            for line in "".join(blocks("ini", page)).splitlines():
                # The plugin tutorial names its files in comments, and its plugin has a key of its own.
                if not line.startswith(("# ", "tickets_port=")):
                    self.assertRegex(keys, rf"(?m)^#?{line.partition('=')[0]}=")


def conversation(lines: list[str]) -> tuple[list[str], list[str]]:
    """What is typed, and what is answered: they alternate."""
    return lines[0::2], lines[1::2]


def redis_cli(line: str, port: int) -> str:
    """What redis-cli prints for `line`, asked at `port`."""
    words = shlex.split(line)
    with redis.Redis("127.0.0.1", port, decode_responses=True) as client:
        try:
            reply = client.execute_command(*words[words.index("-p") + 2 :])
        except redis.ResponseError as error:
            return f"(error) {error}"
        except redis.ConnectionError:
            return "Could not connect"
        return "OK" if reply is True else f'"{reply}"'


@pytest.mark.gate
@pytest.mark.process
def test_one_server_answers_by_hand_and_to_redis_clients(shell: Shell, tmp_path: pathlib.Path) -> None:
    kv_port, rpc_port, http_port = free_ports(3)
    # Without pip, which test_packaging.py runs.
    line = command("pip install '.[tls]' && twistd").split(" && ")[1]
    with started(
        shell(f"{line} --set kv_port={kv_port} --set rpc_port={rpc_port} --set http_server_port={http_port}"), tmp_path
    ):
        wait_until(lambda: ask(kv_port, "get nothing") == "OK null", "a leader")
        typed, answered = conversation(transcript("telnet 127.0.0.1 8877"))
        assert typed[0] == "set greeting hello world"
        assert converse(kv_port, typed) == answered
        for start in ("redis-cli -p 8877 set", "redis-cli -p 8877 get"):
            assert [redis_cli(command(start), kv_port)] == transcript(start)
            assert f"`{command(start)}`, which prints `{transcript(start)[0]}`" in PAGES["README.md"]
        status = run(shell(command("raftctl status --config") + f" --server 127.0.0.1:{http_port}"), tmp_path)
        assert re.search(r"(?m)^role +leader$", status.stdout), status
        for start, key in {
            "curl http://127.0.0.1:29998/v1/status": "leader_id",
            "curl http://127.0.0.1:29998/v1/why": "waiting_for",
            "curl -H 'Content-Type": "last_index",
        }.items():
            answer = run(shell(command(start).replace("29998", str(http_port))), tmp_path)
            assert key in json.loads(answer.stdout), answer
        [program] = blocks("python", "admin.md")
        (tmp_path / "members.py").write_text(program.replace("29998", str(http_port)))
        members = run([sys.executable, "members.py"], tmp_path)
        assert members.stdout == f"127.0.0.1:{rpc_port} voter this server\n", members


@pytest.mark.process
def test_the_bank_goes_on_without_its_leader(tmp_path: pathlib.Path, stack: contextlib.ExitStack) -> None:
    # With the default timeouts, a leader steps down if a busy host stalls its followers for 0.3 s. A pending `curl`
    # then gets a 504, which it can't retry, because it has no idempotency key.
    reader = Reader(shutil.copytree(ROOT / "examples" / "bank", tmp_path / "bank", ignore=LEFTOVERS), stack, TIMINGS)
    client = reader.directory / "deposit.py"
    client.write_text(reader.with_real_ports(client.read_text()))
    example = PAGES["README.md"].split("\n## A typed class\n")[1].split("\n## ")[0]
    reader.follow(example)
    [page] = re.findall(r"<(http:.*)>", example)
    titles = []
    for port in ("9077", "9078", "9079"):
        url = reader.with_real_ports(page.replace("9077", port))
        with contextlib.suppress(urllib.error.URLError), urllib.request.urlopen(url, timeout=DEADLINE_S) as response:
            titles.append(re.search(r"<title>(.*)</title>", response.read().decode())[1])
    assert len(titles) == 2 and all("Application" in title for title in titles), titles
    reader.press_ctrl_c()


@pytest.mark.process
def test_a_server_of_the_plugin_is_added_over_telnet(shell, tmp_path, stack):
    directory = shutil.copytree(ROOT / "examples" / "tickets", tmp_path / "tickets", ignore=LEFTOVERS)
    ports = dict(zip((2323, 2324, 8901, 8902, 29922, 29923, 29998, 29999), free_ports(8), strict=True))

    def with_real_ports(text):
        return re.sub(r"\d{4,}", lambda port: str(ports[int(port[0])]), text)

    def type_in(line):
        done = subprocess.run(
            shell(line),
            cwd=directory,
            env=environment(),
            input=b"correct horse battery\n",
            timeout=DEADLINE_S,
            check=False,
        )
        assert done.returncode == 0, line

    def telnet(port, lines):
        with contextlib.closing(TelnetClient(port)) as client:
            for line in lines:
                prompt = re.fullmatch(r"(user:|password:|txraft>) ?(.*)", line)
                client.expect(prompt[1] if prompt else line)
                if prompt:
                    client.send(prompt[2] or "correct horse battery")

    def kill_the_rest():
        for path in directory.glob("*.pid"):
            with contextlib.suppress(OSError):
                os.kill(int(path.read_text()), signal.SIGKILL)

    stack.callback(kill_the_rest)
    for path in directory.glob("*.conf"):
        # On a busy host, the default timeouts could let the second server become the leader.
        path.write_text(with_real_ports(path.read_text()) + "\n".join(TIMINGS))
    [block] = [with_real_ports(block) for block in blocks("console") if "txraft>" in block]
    *starts, adding, drawing, [stop] = [step.splitlines() for step in re.split(r"(?m)^\$ ", block)[1:]]
    for [line] in starts:
        type_in(line)
    wait_until(lambda: "Healthy" in (directory / "twistd.log").read_text(), "a leader")
    for line, *shown in (adding, drawing):
        telnet(int(line.removeprefix("telnet 127.0.0.1 ")), shown)
    with connected(ports[8901]) as first:
        assert first.recv(100) == b"2\r\n"
    # A follower passes a change to the leader.
    telnet(ports[2324], ["user: alice", "password:", f"txraft> add 127.0.0.1:{ports[29922]}", "is already a voter"])
    type_in(f"sh -c {shlex.quote(stop)}")
    wait_until(lambda: not list(directory.glob("*.pid")), "both servers to stop")


@pytest.mark.process
def test_the_counter_counts(shell: Shell, tmp_path: pathlib.Path) -> None:
    port, rpc_port = free_ports(2)
    line = command("twistd -n raftcore --config raft.conf --set state_machine=counter")
    line += f" --set counter_port={port} --set rpc_port={rpc_port} --set http_server_port=off"
    with started(shell(line), tmp_path, ROOT / "examples" / "counter"):
        wait_until(lambda: ask(port, "?") == "0", "a leader")
        typed, answered = conversation(transcript("telnet 127.0.0.1 8900"))
        assert converse(port, typed) == answered
        assert ask(port, "many").startswith("ERROR expected a number")


@pytest.mark.gate
@pytest.mark.process
def test_the_bank_is_served(shell: Shell, tmp_path: pathlib.Path) -> None:
    port, rpc_port = free_ports(2)
    examples = shutil.copytree(ROOT / "examples" / "bank", tmp_path / "examples" / "bank", ignore=LEFTOVERS)
    client = examples / "deposit.py"
    client.write_text(re.sub(r'"127.*"', f'"127.0.0.1:{port}"', client.read_text()))
    before = sorted(os.listdir(tmp_path))
    ports = f" --set client_port={port} --set rpc_port={rpc_port} --set http_server_port=off"
    with started(shell(command("twistd -n raftcore --set state_machine=bank:Bank") + ports), examples):
        paid = run(shell(command("python deposit.py").replace("python", sys.executable)), examples)
        assert (paid.returncode, paid.stdout.splitlines()) == (0, ["20"]), paid.stderr
    assert (examples / "raft-data" / "raft.state").exists()
    assert sorted(os.listdir(tmp_path)) == before, "the checkout's root stays as it was"


@pytest.mark.gate
@pytest.mark.process
def test_a_configuration_is_checked_and_state_machines_are_listed(shell: Shell, tmp_path: pathlib.Path) -> None:
    before = sorted(os.listdir(tmp_path))
    checked = run(shell(command("twistd raftcore --config raft.conf --check-config")), tmp_path)
    assert (checked.returncode, checked.stdout[:4]) == (0, "ok: "), checked.stderr
    listed = run(shell(command("twistd raftcore --list-state-machines")), tmp_path)
    names = [line.split()[0] for line in listed.stdout.splitlines()]
    assert (listed.returncode, names) == (0, ["coordinator", "kv"]), listed.stderr
    assert sorted(os.listdir(tmp_path)) == before
