"""The commands of README.md and of the pages in docs/, for the tests that run them."""

from __future__ import annotations

import configparser
import pathlib
import re
import shlex
import sys
from collections.abc import Callable

from tests.support.processes import ROOT, TWISTD

PAGES = {
    path.relative_to(ROOT / "docs").as_posix(): path.read_text()
    for folder in ("docs", "docs/internals")
    for path in sorted((ROOT / folder).glob("*.md"))
} | {"README.md": (ROOT / "README.md").read_text()}
"""Text by the path within docs/. README.md is the front page, not the index in docs/."""

_SEARCHED = [page for page in PAGES if page != "tutorial.md"]
"""Where commands are found by their beginning. The tutorial's test runs that page as a whole."""

CURL = """
import ssl, sys, urllib.request
options, url = dict(zip(sys.argv[1:-1:2], sys.argv[2:-1:2])), sys.argv[-1]
headers = dict([options["-H"].split(": ", 1)]) if "-H" in options else {}
if "--json" in options:
    headers["Content-Type"], options["-d"] = "application/json", options["--json"]
data = options["-d"].encode() if "-d" in options else None
context = ssl.create_default_context(cafile=options.get("--cacert"))
context.set_alpn_protocols(["h2", "http/1.1"])
if "--cert" in options:
    context.load_cert_chain(options["--cert"], options["--key"])
request = urllib.request.Request(url, data, headers)
print(urllib.request.urlopen(request, timeout=30, context=context).read().decode())
"""
"""As much of curl as the pages use: it need not be installed."""


def blocks(language: str, page: str = "README.md") -> list[str]:
    """Return the fenced blocks of a page in `language`, in order."""
    return re.findall(rf"^```{language}\n(.*?)^```$", PAGES[page], re.MULTILINE | re.DOTALL)


def commands() -> list[str]:
    """Return every command that the pages tell their reader to run."""
    lines = [line for page in _SEARCHED for block in blocks("console", page) for line in block.splitlines()]
    return [line.removeprefix("$ ") for line in lines if line.startswith("$ ")]


def command(start: str) -> str:
    """Return the command that is exactly so, or else the only one that starts so. It may be on several pages."""
    if start in commands():
        return start
    [found] = {each for each in commands() if each.startswith(start)}
    return found


def transcript(start: str) -> list[str]:
    """Return the lines that are shown below the command that starts so, up to the next command."""
    found = {
        block.split(f"$ {start}")[1].split("\n", 1)[1].split("$ ")[0]
        for page in _SEARCHED
        for block in blocks("console", page)
        if f"$ {start}" in block
    }
    [shown] = found
    return shown.splitlines()


Shell = Callable[[str], list[str]]


def make_shell(directory: pathlib.Path) -> Shell:
    """Turns a line into a command in which twistd and our scripts are this checkout's, installed or not."""
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    scripts = {"twistd": TWISTD, "curl": (sys.executable, "-c", CURL)}
    for line in setup["options.entry_points"]["console_scripts"].split("\n")[1:]:
        name, module, function = re.split(r" = |:", line)
        scripts[name] = (sys.executable, "-c", f"import sys; from {module} import {function}; sys.exit({function}())")
    (directory / "bin").mkdir()
    for name, words in scripts.items():
        script = directory / "bin" / name
        script.write_text(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n')
        script.chmod(0o755)
    return lambda line: ["/bin/sh", "-c", f"PATH={shlex.quote(str(directory / 'bin'))}:$PATH; exec {line}"]
