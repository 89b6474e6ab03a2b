"""Starts Postgres with two standbys. A commit waits until the primary and one standby have synced it."""

from __future__ import annotations

import contextlib
import os
import pathlib
import secrets
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from typing import Any

import attrs
import servers

INSTALLED = pathlib.Path("/usr/lib/postgresql")
USER = "postgres"
SETTINGS = """
unix_socket_directories = ''
synchronous_standby_names = 'ANY 1 (*)'
"""
"""All others keep their defaults, such as `fsync=on` and `synchronous_commit=on`."""


@attrs.frozen
class Cluster:
    """:ivar processes: the primary first. `url` leads to it."""

    url: str
    processes: list[subprocess.Popen[bytes]]


def programs() -> pathlib.Path:
    """Return the directory with the programs of the newest Postgres."""
    found = sorted(INSTALLED.glob("*/bin/initdb"), key=lambda path: float(path.parts[-3]))
    if not found:
        raise SystemExit("Postgres is missing. On Debian: apt-get install postgresql")
    return found[-1].parent


def _account() -> dict[str, Any]:
    """Return the arguments of `Popen` that choose the user. Postgres refuses to run as root."""
    return {"user": USER, "group": USER, "extra_groups": []} if os.geteuid() == 0 else {}


def _run(directory: pathlib.Path, program: str, *arguments: str) -> str:
    command = [programs() / program, *arguments]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, **_account())
    if done.returncode:
        raise RuntimeError(f"{program} has failed: {done.stderr}")
    return done.stdout.strip()


def _wait_for(directory: pathlib.Path, url: str, condition: str) -> None:
    deadline = time.monotonic() + servers.DEADLINE_S
    while time.monotonic() < deadline:
        with contextlib.suppress(RuntimeError):
            if _run(directory, "psql", "-XAtc", f"SELECT {condition}", url) == "t":
                return
        time.sleep(0.05)
    raise TimeoutError(f"Postgres hasn't started. Its output ends with:\n{(directory / 'output').read_text()[-2000:]}")


@contextlib.contextmanager
def _running(directory: pathlib.Path, host: str, port: int) -> Iterator[subprocess.Popen[bytes]]:
    command = [str(programs() / "postgres"), "-D", str(port), "-h", host, "-p", str(port)]
    with (
        open(directory / "output", "ab") as output,
        subprocess.Popen(command, cwd=directory, stdout=output, stderr=output, **_account()) as process,
    ):
        try:
            yield process
        finally:
            # Unlike SIGKILL, this also ends its children and frees its shared memory.
            process.send_signal(signal.SIGQUIT)


@contextlib.contextmanager
def cluster(network: servers.Network) -> Iterator[Cluster]:
    """Start a new cluster, and wait until both standbys count."""
    primary, *standbys = servers.free_ports(3)
    password = secrets.token_hex()
    url = f"postgresql://{USER}:{password}@{network.address(1)}:{primary}/postgres?sslmode=disable"
    with servers.scratch_directory() as name, contextlib.ExitStack() as stack:
        directory = pathlib.Path(name).absolute()
        (directory / "password").write_text(password)
        if _account():
            for path in (directory, directory / "password"):
                shutil.chown(path, USER, USER)
            if subprocess.run(["test", "-w", directory], **_account()).returncode:
                raise SystemExit(f"the user {USER} can't enter {directory.parent}; run this in another directory")
        # The locale C compares texts as bytes, like SQLite, and is the fastest.
        options = f"--username={USER}", "--auth=scram-sha-256", "--pwfile=password", "--locale=C", "--encoding=UTF8"
        _run(directory, "initdb", *options, str(primary))
        with open(directory / str(primary) / "postgresql.conf", "a") as file:
            file.write(SETTINGS)
        (directory / str(primary) / "pg_hba.conf").write_text("host all,replication all samenet scram-sha-256\n")
        with network.inside(1):
            processes = [stack.enter_context(_running(directory, network.address(1), primary))]
        _wait_for(directory, url, "true")
        for number, port in enumerate(standbys, 2):
            _run(directory, "pg_basebackup", "-d", url, "-D", str(port), "--write-recovery-conf", "--checkpoint=fast")
            with network.inside(number):
                processes.append(stack.enter_context(_running(directory, network.address(number), port)))
        _wait_for(directory, url, "count(*) = 2 FROM pg_stat_replication WHERE sync_state = 'quorum'")
        yield Cluster(url, processes)
