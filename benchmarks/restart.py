"""
Measures what the size of the user's package adds to a restart.

    python benchmarks/restart.py [--checkout DIR] [--turns N]

The package of a typed class has 30 further modules, which are copies from Python's standard library. A function that
nobody calls imports them. That function is in the class's module, in the package's `__init__.py`, or in a dependency,
which is a module that `__init__.py` imports.

Each row compares pairs of restarts, with and without these modules. It shows the CPU time of a single server and its
children, from its start over one call to a clean stop. The class imports `logging`, so each start has a trial import.
Only the class of the rows "plain" needs none, as long as it lacks the modules.
"""

from __future__ import annotations

import argparse
import os
import pathlib
import shutil
import signal
import statistics
import subprocess
import sys

from compare import checkout_in, summary
from servers import BANK, DEADLINE_S, ROOT, TWISTD, environment, free_ports, scratch_directory
from start import reap

from txraft.client import connect
from txraft.errors import Unavailable

sys.path.append(str(BANK))
from bank import Bank

MODULES = """
    ast base64 bdb calendar cmd codecs configparser contextlib csv dis filecmp fractions ftplib functools gettext glob
    gzip modulefinder pathlib pkgutil plistlib pprint queue random selectors shutil smtplib socketserver tempfile trace
"""
EMBEDDED = """
import asyncio, signal, txraft
from shop.bank import Bank

async def main():
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with txraft.serve("raft.conf", Bank):
        await stop.wait()

asyncio.run(main())
"""
LAUNCHERS = {"twistd": (*TWISTD, "-n", "--pidfile=", "raftcore"), "embedded": (sys.executable, "-c", EMBEDDED)}
CASES = {
    "in the class's module": ("bank.py", "import logging\n"),
    "in __init__.py": ("__init__.py", "import logging\n"),
    "in a dependency": ("cli.py", "import logging\n"),
    "plain": ("bank.py", ""),
}
"""By its title: the file that has the function, and a further line for the class's module."""


class Project:
    """A new directory with a raft.conf and the package `shop`. Its file `importer` imports the modules, if given."""

    def __init__(self, parent: str, line: str, importer: str = "") -> None:
        self._port, rpc_port, admin_port = free_ports(3)
        self._directory = pathlib.Path(parent, str(self._port))
        (package := self._directory / "shop").mkdir(parents=True)
        (package / "__init__.py").write_text("from shop import cli\n" if line else "")
        (package / "cli.py").touch()
        (package / "bank.py").write_text((BANK / "bank.py").read_text() + line)
        if importer:
            for name in MODULES.split():
                shutil.copy(pathlib.Path(os.__file__).with_name(f"{name}.py"), package)
            with open(package / importer, "a") as file:
                file.write(f"def unused():\n    from shop import {', '.join(MODULES.split())}\n")
        (self._directory / "raft.conf").write_text(
            "servers=127.0.0.1\nstate_machine=shop.bank:Bank\n"
            f"client_port={self._port}\nrpc_port={rpc_port}\nhttp_server_port={admin_port}\n"
        )

    def run(self, launcher: str, checkout: pathlib.Path) -> float:
        """Start the server, make a call, and stop it. Return its CPU time."""
        variables = environment(checkout) | {"PYTHONDONTWRITEBYTECODE": ""}
        with open(self._directory / "output", "wb") as output:
            process = subprocess.Popen(
                LAUNCHERS[launcher], cwd=self._directory, env=variables, stdout=output, stderr=output
            )
        try:
            with connect(Bank, f"127.0.0.1:{self._port}", timeout=DEADLINE_S) as bank:
                bank.deposit("ann", 1)
        except Unavailable:
            raise RuntimeError(
                f"the server doesn't answer: {(self._directory / 'output').read_text()[-1000:]}"
            ) from None
        finally:
            # `terminate` would reap a server that has failed.
            os.kill(process.pid, signal.SIGTERM)
            seconds = reap(process)
        return seconds


def measure(parent: str, launcher: str, title: str, checkout: pathlib.Path, turns: int) -> None:
    importer, line = CASES[title]
    sides = Project(parent, line, importer), Project(parent, line)
    # The first pair aren't restarts.
    _, *pairs = [[side.run(launcher, checkout) for side in sides] for _ in range(1 + turns)]
    seconds = "".join(f"{statistics.median(each):6.2f} s" for each in zip(*pairs, strict=True))
    ratios = summary([large / small for large, small in pairs], "that without")
    print(f"{launcher:10}{title:22}{seconds}   {ratios}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--checkout", type=checkout_in, default=ROOT, metavar="DIR", help="measure the txraft in this checkout")
    add("--turns", type=int, default=5, help="how many pairs to measure for each row (default: 5)")
    arguments = parser.parse_args()
    if arguments.turns < 1:
        parser.error(f"--turns is {arguments.turns}; use 1 or more")
    with scratch_directory() as parent:
        for launcher in LAUNCHERS:
            for title in CASES:
                measure(parent, launcher, title, arguments.checkout, arguments.turns)


if __name__ == "__main__":
    main()
