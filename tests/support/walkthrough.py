"""
Follows a page like a reader: saves its files, types its commands, and compares what they print with what it shows.

| in the page | what happens |
|---|---|
| a `python` block that begins with `# NAME.py` | it is saved under that name |
| a `diff` block | it is applied to the one saved file that it fits |
| `$ COMMAND` in a `console` block | it runs, and must print the lines below it. `...` stands for any lines |
| a `text` block | the terminal of `raftctl dev` must show it, after what the last such block has shown |
| "Press Ctrl-C in the third terminal" | the newest program stops |

Servers and workers get a terminal of their own. Each `raftctl dev` first stops them all with Ctrl-C. Only the ports
differ from the page's, and what differs for each reader: who leads, ids, times, sizes and positions in the log.
"""

from __future__ import annotations

import contextlib
import itertools
import pathlib
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Sequence

from tests.support.processes import DEADLINE_S, environment, free_base_port, started
from tests.support.readme import make_shell

KEEP_RUNNING = ("raftctl dev", "twistd -n", "python worker.py")
SETTLING = ("raftctl health",)
"""A reader is slower than a test. So these commands, which change nothing, are repeated until they agree."""

VARYING = {
    r"(?m)^\S+: not the leader; the leader is \S+ Asking \S+\n": "",
    r"\b(887|897|907|808)[0-27-9]\b": r"\1_",
    r"(?m)^n\d +(leader|follower) (.*) \d+$": r"SERVER \2 PID",
    r"(?m)^n\d\| [\d:]+": "SERVER| TIME",
    r"\bpid \d+": "pid N",
    r"raft-dev/n\d/": "raft-dev/SERVER/",
    r"\bentry \d+": "entry N",
    r"of cluster \S+: [\d,]+ bytes": "of cluster ID: N bytes",
    r"/\S*/raft-dev/": "DIRECTORY/raft-dev/",
    r"\b[\d.]+ ?s\b": "N s",
}
"""What may differ from run to run, and what replaces it on both sides of a comparison."""


class Reader:
    """Works in `directory`. `stack` ends what is still running. Each `raftctl dev` gets `settings` with `--set`."""

    def __init__(self, directory: pathlib.Path, stack: contextlib.ExitStack, settings: Sequence[str] = ()) -> None:
        self.directory = directory
        self._stack = stack
        self._settings = "".join(f" --set {each}" for each in settings)
        self._terminals = directory.parent / "terminals"
        self._terminals.mkdir()
        self._shell = make_shell(self._terminals)
        self._running: list[subprocess.Popen[bytes]] = []
        self._numbers = itertools.count()
        self._cluster_output = self._terminals
        self._watched = 0
        self._base_port = base = free_base_port(calls_over_http=True)
        firsts = {8877: base, 8977: base + 100, 9077: base + 200, 8080: base + 300}
        self._ports = {str(shown + n): str(real + n) for shown, real in firsts.items() for n in range(3)}

    def follow(self, text: str) -> None:
        """Do all that the blocks of `text` say, in order."""
        for language, block in re.findall(r"(?ms)^```(\w+)\n(.*?)^```$|^Press Ctrl-C in the third terminal", text):
            if not language:
                self.press_ctrl_c(spared=len(self._running) - 1)
            elif language == "text":
                self._watch(block)
            elif name := re.match(r"# (\w+\.py)\n", block):
                (self.directory / name[1]).write_text(self.with_real_ports(block))
            elif language == "diff":
                self._patch(block)
            elif language == "console":
                for step in re.split(r"(?m)^\$ ", block)[1:]:
                    line, _, shown = step.partition("\n")
                    self._type(line, shown)

    def with_real_ports(self, text: str) -> str:
        return re.sub(r"\d+", lambda number: self._ports.get(number[0], number[0]), text)

    def press_ctrl_c(self, spared: int = 0) -> None:
        """Stop all that runs, the newest first, except for the oldest `spared`."""
        while len(self._running) > spared:
            process = self._running.pop()
            process.send_signal(signal.SIGINT)
            process.wait(DEADLINE_S)

    def _watch(self, shown: str) -> None:
        deadline = time.monotonic() + DEADLINE_S
        while not self._agrees(printed := self._cluster_output.read_text()[self._watched :], f"...\n{shown}...\n"):
            assert time.monotonic() < deadline, f"raftctl dev prints:\n{printed}\nbut the page shows:\n{shown}"
            time.sleep(0.05)
        self._watched += len(printed)

    def _patch(self, diff: str) -> None:
        old, new = ("".join(line[1:] for line in diff.splitlines(True) if line[0] != other) for other in "+-")
        # A copy has the same lines, but its first line still names the original.
        files = [path for path in self.directory.glob("*.py") if path.read_text().startswith(f"# {path.name}\n")]
        [path] = [path for path in files if old in path.read_text()]
        path.write_text(path.read_text().replace(old, new))

    def _type(self, line: str, shown: str) -> None:
        line = self._as_typed(line)
        look = self._start(line).read_text if line.startswith(KEEP_RUNNING) else lambda: self._run(line)
        deadline = time.monotonic() + (DEADLINE_S if line.startswith(KEEP_RUNNING + SETTLING) else 0)
        while not self._agrees(printed := look(), shown + "...\n" * line.startswith(KEEP_RUNNING)):
            assert time.monotonic() < deadline, f"$ {line}\n{printed}\nbut the page shows:\n{shown}"
            time.sleep(0.05)

    def _as_typed(self, line: str) -> str:
        """Return the line with what the page tells its reader to copy from the terminal of `raftctl dev`."""
        if line.startswith("kill -9"):
            [pid] = re.findall(r"(?m)^n\d +leader .* (\d+)$", self._cluster_output.read_text())
            return f"kill -9 {pid}"
        if line.startswith("twistd -n --pidfile="):
            [again] = re.findall(r"to start it again: (.*)", self._cluster_output.read_text())
            assert self._agrees(re.sub(r"/n\d/", "/n1/", again) + "\n", line + "\n")
            return again
        if line.startswith("raftctl dev"):
            return f"{line} --base-port {self._base_port}{self._settings}"
        return self.with_real_ports(line)

    def _command(self, line: str) -> list[str]:
        python = shlex.quote(sys.executable)
        # A reader's environment has none of our plugins for pytest.
        programs = {"python": python, "pytest": f"env PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 {python} -m pytest"}
        program, _, arguments = line.partition(" ")
        # `kill` may exist only in the shell.
        return (
            ["/bin/sh", "-c", line]
            if program == "kill"
            else self._shell(f"{programs.get(program, program)} {arguments}")
        )

    def _start(self, line: str) -> pathlib.Path:
        """Start a command that keeps running. Return the file with its output."""
        output = self._terminals / str(next(self._numbers))
        if line.startswith("raftctl dev"):
            self.press_ctrl_c()
            self._cluster_output = output
        command = self._command(f"{line} > {shlex.quote(str(output))} 2>&1")
        output.touch()
        self._running.append(self._stack.enter_context(started(command, self.directory)))
        return output

    def _run(self, line: str) -> str:
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "timeout": DEADLINE_S}
        return subprocess.run(self._command(line), cwd=self.directory, env=environment(), check=False, **options).stdout

    def _agrees(self, printed: str, shown: str) -> bool:
        shown_ports = {real: port for port, real in self._ports.items()}
        printed = re.sub(r"\d+", lambda number: shown_ports.get(number[0], number[0]), printed)
        for pattern, replacement in VARYING.items():
            printed, shown = (re.sub(pattern.replace(" ", r"\s"), replacement, text) for text in (printed, shown))
        # The page may wrap a long line.
        pieces = [r"\s+".join(map(re.escape, piece.split())) for piece in re.split(r"(?m)^\.\.\.$", shown)]
        return re.fullmatch(".*".join(pieces), printed.strip(), re.DOTALL) is not None
