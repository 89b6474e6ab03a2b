"""`raftctl dev` as a developer uses it: saves files, calls methods, types, and reads the terminal."""

from __future__ import annotations

import concurrent.futures
import http.client
import json
import os
import re
import signal
import subprocess
import sys

from tests.support.processes import DEADLINE_S, environment, free_base_port, wait_until

_IN_A_SESSION = """
import fcntl, os, signal, sys, termios
signal.signal(signal.SIGINT, signal.default_int_handler)
os.setsid()
if os.isatty(0):
    fcntl.ioctl(0, termios.TIOCSCTTY, 0)
from txraft.admin.cli.raftctl import main
sys.exit(main())
"""


class Developer:
    """Works in `directory`. `stack` ends what still runs."""

    def __init__(self, directory, stack, machine="tally:Tally", nodes=1):
        self.directory, self._stack, self.port = directory, stack, free_base_port(calls_over_http=True)
        self._options = ["--machine", machine, "--nodes", str(nodes), "--base-port", str(self.port)]
        self._threads = stack.enter_context(concurrent.futures.ThreadPoolExecutor())

    def save(self, name, text):
        """Save by a rename. Each save has the same time, like two saves in one second."""
        path, temporary = self.directory / name, self.directory / ".saving"
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary.write_text(text)
        os.utime(temporary, (1e9, 1e9))
        temporary.replace(path)

    def start(self, *more, stdin=None):
        """Return when the cluster is ready. `stdin` is "pty", "pipe" or None."""
        reading = subprocess.DEVNULL
        if stdin:
            writing, reading = os.openpty() if stdin == "pty" else os.pipe()[::-1]
            self.keyboard = self._stack.enter_context(os.fdopen(writing, "wb", buffering=0))
            self._stack.callback(os.close, reading)
        command, self._seen = [sys.executable, "-c", _IN_A_SESSION, "dev", *self._options, *more], 0
        env = environment() | {"PYTHONDONTWRITEBYTECODE": "", "PYTHONBREAKPOINT": ""}
        with open(self.directory / "output", "wb") as out:
            self.process = subprocess.Popen(command, cwd=self.directory, env=env, stdin=reading, stdout=out, stderr=out)
        self._stack.callback(self.process.wait)
        self._stack.callback(self.process.kill)
        self.sees("The cluster is ready")

    @property
    def output(self):
        return (self.directory / "output").read_text()

    @property
    def pid(self):
        """That of n1."""
        return int(re.findall(r"(?m)(?:^n1  .* |n1 has pid )(\d+)", self.output)[-1])

    def sees(self, text):
        """Wait for this text. Return all that is new in the terminal, up to its end."""
        try:
            wait_until(lambda: text in self.output[self._seen :] or self.process.poll() is not None, text)
        finally:
            assert text in self.output[self._seen :], f"{text!r} is missing at the end of:\n{self.output}"
        first, self._seen = self._seen, self.output.index(text, self._seen) + len(text)
        return self.output[first : self._seen]

    def types(self, text):
        self.keyboard.write(text.encode())

    def asks(self, line):
        """Type a line at the prompt, and return the debugger's answer."""
        self.types(f"{line}\n")
        return self.sees("(Pdb) ")

    def call(self, method, **arguments):
        connection = http.client.HTTPConnection("127.0.0.1", self.port + 300, timeout=DEADLINE_S)
        try:
            connection.request("POST", f"/call/{method}", json.dumps(arguments), {"Content-Type": "application/json"})
            return json.load(connection.getresponse())
        finally:
            connection.close()

    def pauses_in(self, method, **arguments):
        """Call a method, and wait for its prompt. Return the future of its result."""
        future = self._threads.submit(self.call, method, **arguments)
        self.sees("(Pdb) ")
        return future

    def stop(self):
        self.process.send_signal(signal.SIGINT)
        return self.process.wait(DEADLINE_S)
