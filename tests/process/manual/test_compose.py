"""
The Dockerfile and compose.yaml work on a real container engine. The commands are those of that file and of the manual.

Only the project's name, the image tags and the published ports are the test's own, so that it can't touch a
developer's containers, volumes or images. The engine must run on this host.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import pathlib
import re
import runpy
import secrets
import shutil
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.containers import DEPLOY
from tests.support.processes import DEADLINE_S, ENCRYPTION, ROOT, ask, free_ports, wait_until
from tests.support.readme import PAGES, blocks
from txraft import load_backup
from txraft.client import connect
from txraft.errors import OutcomeUnknown, Unavailable
from txraft.net.client_tls import make_context

COMPOSE = (DEPLOY / "compose.yaml").read_text()
COMMAND_DEADLINE_S = 900
"""A build may have to download the base image and the dependencies."""

LEDGER = """
from txraft import Machine, command, query


class Ledger(Machine):
    entries: list[tuple[int, int]]

    @command
    def write(self, number: int) -> int:
        self.entries.append((number, {release}))
        return {release}

    @query
    def read(self) -> list[tuple[int, int]]:
        return self.entries
"""
"""Each entry records the release that wrote it, so a replay of the log with the wrong code would show."""


class Project:
    """A copy of compose.yaml in `directory`. `remove` deletes all that its commands have created."""

    def __init__(self, directory: pathlib.Path) -> None:
        self.directory = directory
        self.name = f"txraft-test-{secrets.token_hex(6)}"
        published = re.findall(r'"127\.0\.0\.1:(\d+):', COMPOSE)
        self.ports = dict(zip(published, free_ports(len(published)), strict=True))
        self._tags: list[str] = []
        # A developer's COMPOSE_FILE or COMPOSE_PROJECT_NAME would select a different project.
        self._env = {name: value for name, value in os.environ.items() if not name.startswith("COMPOSE_")}
        self._env["COMPOSE_PROJECT_NAME"] = self.name
        self.configure("txraft", "kv")

    def configure(self, image: str, machine: str) -> None:
        text = self.with_real_ports(COMPOSE)
        for key, value in {"name": self.name, "image": f"{self.name}-{image}", "TXRAFT_STATE_MACHINE": machine}.items():
            text, count = re.subn(rf"(?m)^( *{key}): \w+$", rf"\1: {value}", text)
            assert count == 1, key
        (self.directory / "compose.yaml").write_text(text)

    def with_real_ports(self, text: str) -> str:
        return re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda port: str(self.ports[port[0]]), text)

    def attempt(self, line: str, cwd: pathlib.Path | None = None) -> subprocess.CompletedProcess[str]:
        """Run a line of the manual on this project."""
        line = line.replace("examples/deploy/compose.yaml", "compose.yaml").replace(" txraft_", f" {self.name}_")
        line = re.sub(r"(?<= -t )\w+", self._new_tags, line)
        options = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True, "timeout": COMMAND_DEADLINE_S}
        return subprocess.run(["sh", "-c", line], cwd=cwd or self.directory, env=self._env, check=False, **options)

    def _new_tags(self, image: re.Match[str]) -> str:
        """A rebuild moves `latest`, so each image also gets a numbered tag, by which it is removed."""
        tags = [f"{self.name}-{image[0]}:{version}" for version in ("latest", len(self._tags))]
        self._tags += tags
        return " -t ".join(tags)

    def run(self, *lines: str, cwd: pathlib.Path | None = None) -> None:
        for line in lines:
            done = self.attempt(line, cwd)
            assert done.returncode == 0, f"$ {line}\n{done.stdout}{done.stderr}"

    def wait_until_healthy(self, line: str = "docker compose exec n1 raftctl health") -> None:
        wait_until(lambda: self.attempt(line).stdout.startswith("Healthy: all 3 voters are up"), line)

    def write_release(self, release: int) -> type:
        """Write the files of an image with a class, and return that class."""
        (self.directory / "ledger.py").write_text(LEDGER.format(release=release))
        (self.directory / "Dockerfile").write_text(f"FROM {self.name}-txraft\nCOPY ledger.py /app/\n")
        return runpy.run_path(str(self.directory / "ledger.py"), run_name="ledger")["Ledger"]

    def remove(self) -> None:
        # pytest shows this output if the test has failed.
        print(self.attempt("docker compose logs --tail 60").stdout)
        self.attempt("docker compose down --volumes --timeout 0")
        for tag in reversed(self._tags):
            self.attempt(f"docker image rm {tag}")


def why_no_engine() -> str:
    if not shutil.which("docker"):
        return "docker isn't on the PATH"
    for command in (["docker", "info"], ["docker", "compose", "version"]):
        try:
            subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=True)
        except subprocess.SubprocessError as error:
            return f"`{' '.join(command)}` failed: {error.stderr or error}".strip()
    return ""


@pytest.fixture
def compose(tmp_path, stack):
    if why := why_no_engine():
        # The nightly job exists only for this test, so a skip would hide that nothing is tested.
        assert not os.environ.get("TXRAFT_TEST_NEEDS_DOCKER"), why
        pytest.skip(f"no container engine: {why}")
    project = Project(tmp_path)
    stack.callback(project.remove)
    return project


@contextlib.contextmanager
def writing(ledger):
    """Write in a thread. Yield a function that returns the acknowledged entries, or raises the thread's error."""
    acknowledged, is_done = [], threading.Event()

    def write():
        for number in itertools.takewhile(lambda _: not is_done.is_set(), itertools.count()):
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                acknowledged.append((number, ledger.write(number)))

    def entries():
        if writer.done():
            writer.result()
        return acknowledged

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield entries
        finally:
            is_done.set()


@pytest.mark.full
def test_compose_starts_a_cluster_and_its_recipes_lose_no_write(compose, monkeypatch):
    build, up, health, copy_certificate = re.findall(r"(?m)^#   (docker .*)$", COMPOSE)
    recipes = [re.findall(r"(?m)^\$ (.*)$", block) for block in blocks("console", "containers.md") if "docker" in block]
    deploy, back_up, replace_volume = recipes
    certificate = compose.directory / "operator"

    # The commands at the top of compose.yaml start a key-value store.
    compose.run(build, cwd=ROOT)
    compose.run(up)
    compose.wait_until_healthy(health)
    compose.run(copy_certificate)
    first, *others = (compose.ports[port] for port in ("8877", "8878", "8879"))
    for port in (first, *others):
        monkeypatch.setitem(ENCRYPTION, port, make_context(str(certificate)))
    assert ask(first, "set fruit apple") == "OK null"
    assert [ask(port, "get fruit") for port in others] == ["OK apple"] * 2

    # A different state machine needs a new cluster, which has new certificates.
    compose.run("docker compose down --volumes")
    shutil.rmtree(certificate)
    machine = compose.write_release(1)
    compose.configure("shop", "ledger:Ledger")
    compose.run(*deploy)
    compose.wait_until_healthy()
    compose.run(copy_certificate)
    [servers] = re.findall(r"`(127\.0\.0\.1:\S+)` with Compose", PAGES["containers.md"])

    with connect(machine, compose.with_real_ports(servers), tls_dir=str(certificate)) as ledger:
        with writing(ledger) as acknowledged:
            wait_until(lambda: len(acknowledged()) >= 100, "writes of the first release")
            compose.write_release(2)
            compose.run(*deploy)
            wait_until(lambda: acknowledged()[-100][1] == 2, "writes of the second release")
        compose.wait_until_healthy()
        stored = ledger.read()
        assert {*acknowledged()} - {*stored} == set()
        assert len(dict(stored)) == len(stored), "no write has run twice"

        compose.run(*back_up)
        assert load_backup(machine, compose.directory / "today.backup").read() == stored

        *replace, add = replace_volume
        compose.run(*replace)
        # A reader is slower than a test. `raftctl add` gives up after a few seconds if the server hasn't started.
        wait_until(lambda: "listening on" in compose.attempt("docker compose logs n3").stdout, "n3 has started")
        assert "snapshot at 0, log to 0," in compose.attempt("docker compose logs n3").stdout, "its volume is new"
        compose.run(add)
        compose.wait_until_healthy()
        # Without n1, the majority needs the new n3.
        compose.run("docker compose exec n1 raftctl transfer n3", "docker compose kill n1")
        assert ledger.write(-1) == 2
        assert ledger.read() == [*stored, (-1, 2)]
