"""A reader who follows docs/plugin-tutorial.md."""

from __future__ import annotations

import contextlib
import os
import pathlib
import re
import signal
import subprocess
from collections.abc import Callable

from tests.support.growing import TIMINGS
from tests.support.processes import DEADLINE_S, ROOT, environment, free_ports, wait_until
from tests.support.readme import PAGES, Shell
from tests.support.telnet import TelnetClient

PAGE = "plugin-tutorial.md"
INSTALLATION = ("mkdir tickets ", "python3 -m venv ", "pip install ")
"""The test has its own directory and environment. test_packaging.py runs pip."""
PASSWORD = "correct horse battery"
PORT = re.compile(r"\b\d{4,5}\b")


class Operator:
    """Follows the page in `directory`. Only the ports and the election timeouts differ from the page's."""

    def __init__(self, directory: pathlib.Path, shell: Shell, installation: pathlib.Path = ROOT) -> None:
        """:param installation: the directory with the package `txraft`."""
        self._directory, self._shell = directory, shell
        self._environment = environment(root=installation)
        shown = sorted({*PORT.findall(PAGES[PAGE])})
        self.ports = dict(zip(shown, map(str, free_ports(len(shown))), strict=True))

    def follow(self, before_the_stop: Callable[[], object] = lambda: None) -> None:
        text = PORT.sub(lambda port: self.ports[port[0]], PAGES[PAGE])
        for language, block in re.findall(r"(?ms)^```(\w+)\n(.*?)^```$", text):
            if language == "console":
                for step in re.split(r"(?m)^\$ ", block)[1:]:
                    line, *shown = step.splitlines()
                    if line.startswith("kill $("):
                        before_the_stop()
                    self._type(line, shown)
            elif language == "diff":
                self._patch(block)
            else:
                # On a busy host, the default timeouts could cause an election.
                settings = "\n".join(TIMINGS) if language == "ini" else ""
                (self._directory / re.match(r"# (\S+)\n", block)[1]).write_text(block + settings)

    def pids(self) -> list[int]:
        return [int(path.read_text()) for path in self._directory.glob("*.pid")]

    def kill_the_rest(self) -> None:
        for pid in self.pids():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def _patch(self, diff: str) -> None:
        old, new = (line[1:] for line in diff.splitlines(keepends=True))
        [path] = [path for path in self._directory.glob("*.conf") if old in path.read_text()]
        path.write_text(path.read_text().replace(old, new))

    def _type(self, line: str, shown: list[str]) -> None:
        if line.startswith("telnet "):
            self._telnet(int(line.removeprefix("telnet 127.0.0.1 ")), shown)
        elif line.startswith("raftctl health"):
            # A reader is slower than a test.
            wait_until(lambda: agrees(self.run(line).stdout, shown), f"`{line}` prints {shown}")
        elif not line.startswith(INSTALLATION):
            done = self.run(line)
            assert done.returncode == 0 and agrees(done.stdout, shown), f"$ {line}\n{done.stdout}"

    def run(self, line: str) -> subprocess.CompletedProcess[str]:
        # `kill` may exist only in the shell.
        command = ["/bin/sh", "-c", line] if line.startswith("kill ") else self._shell(line)
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "timeout": DEADLINE_S}
        return subprocess.run(
            command, cwd=self._directory, env=self._environment, input=PASSWORD, check=False, **options
        )

    def _telnet(self, port: int, shown: list[str]) -> None:
        with contextlib.closing(TelnetClient(port)) as client:
            for line in shown:
                if prompt := re.fullmatch(r"(user:|password:|txraft>) ?(.*)", line):
                    client.expect(prompt[1])
                    client.send(prompt[2] or PASSWORD)
                elif line.isdigit():
                    assert client.expect("\n").strip() == line
                elif line != "...":
                    client.expect(line)


def agrees(printed: str, shown: list[str]) -> bool:
    """Return whether a command has printed these lines, of which `...` stands for any text."""
    pattern = r"\s*".join(".*" if line == "..." else re.escape(line) for line in shown)
    return re.fullmatch(pattern, printed.strip(), re.DOTALL) is not None
