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
import urllib.parse
from collections.abc import Iterator
from typing import Any

import attrs

from benchmarks.support import servers
from txraft.admin.cli.certs import write_certificates

INSTALLED = pathlib.Path("/usr/lib/postgresql")
USER = "postgres"
SETTINGS = """
unix_socket_directories = ''
synchronous_standby_names = 'ANY 1 (*)'
"""
"""All others keep their defaults, such as `fsync=on` and `synchronous_commit=on`."""
CONNECTIONS = """
    SELECT backend_type, count(*), version, cipher, ssl AND client_dn IS NOT NULL
    FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE pid <> pg_backend_pid() GROUP BY 1, 3, 4, 5 ORDER BY 1
"""


@attrs.frozen
class Cluster:
    """:ivar processes: the primary first. `url` leads to it."""

    url: str
    processes: list[subprocess.Popen[bytes]]
    directory: pathlib.Path
    ports: list[int]

    def prove_encryption(self) -> None:
        """Check that the primary's clients and standbys all use TLS with a certificate, and print what was agreed."""
        rows = [line.split("|") for line in _run(self.directory, "psql", "-XAtc", CONNECTIONS, self.url).splitlines()]
        if {(kind, is_mutual) for kind, *_, is_mutual in rows} != {("client backend", "t"), ("walsender", "t")}:
            raise RuntimeError(f"Postgres lacks mutual TLS to a client or a standby; pg_stat_ssl has {rows}")
        for kind, count, version, cipher, _ in rows:
            others = "standbys" if kind == "walsender" else "clients"
            print(f"    Postgres speaks {version} with {cipher} to its {others}: {count}", flush=True)


def programs() -> pathlib.Path:
    """Return the directory with the programs of the newest Postgres."""
    found = sorted(INSTALLED.glob("*/bin/initdb"), key=lambda path: float(path.parts[-3]))
    if not found:
        raise SystemExit("Postgres is missing. On Debian: apt-get install postgresql")
    return found[-1].parent


def account() -> dict[str, Any]:
    """Return the arguments of `Popen` that choose the user. Postgres refuses to run as root."""
    return {"user": USER, "group": USER, "extra_groups": []} if os.geteuid() == 0 else {}


def _run(directory: pathlib.Path, program: str, *arguments: str) -> str:
    command = [programs() / program, *arguments]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, **account())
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


def _certify(certs: pathlib.Path, members: list[str]) -> dict[str, object]:
    """Write certificates like txraft's. Return the parameters with which clients and standbys use and verify them."""
    write_certificates(str(certs), members, ["client"])
    own = {"sslcert": certs / "client" / "client.pem", "sslkey": certs / "client" / "client.key"}
    return {"sslmode": "verify-full", "sslrootcert": certs / "ca.pem", **own}


@contextlib.contextmanager
def _running(directory: pathlib.Path, host: str, port: int, encrypts: bool) -> Iterator[subprocess.Popen[bytes]]:
    command = [str(programs() / "postgres"), "-D", str(port), "-h", host, "-p", str(port)]
    if encrypts:
        own = directory / "certs" / f"{host}:{port}"
        command += ["--ssl=on", "--ssl_min_protocol_version=TLSv1.3", f"--ssl_ca_file={own / 'ca.pem'}"]
        command += [f"--ssl_cert_file={own / 'server.pem'}", f"--ssl_key_file={own / 'server.key'}"]
    with (
        open(directory / "output", "ab") as output,
        subprocess.Popen(command, cwd=directory, stdout=output, stderr=output, **account()) as process,
    ):
        try:
            yield process
        finally:
            # Unlike SIGKILL, this also ends its children and frees its shared memory.
            process.send_signal(signal.SIGQUIT)


@contextlib.contextmanager
def cluster(network: servers.Network, encrypts: bool = False) -> Iterator[Cluster]:
    """Start a new cluster, and wait until both standbys count."""
    primary, *standbys = servers.free_ports(3)
    password = secrets.token_hex()
    members = [f"{network.address(number)}:{port}" for number, port in enumerate([primary, *standbys], 1)]
    with servers.scratch_directory() as name, contextlib.ExitStack() as stack:
        directory = pathlib.Path(name).absolute()
        (directory / "password").write_text(password)
        parameters = _certify(directory / "certs", members) if encrypts else {"sslmode": "disable"}
        query = urllib.parse.urlencode(parameters, quote_via=urllib.parse.quote)
        url = f"postgresql://{USER}:{password}@{members[0]}/postgres?{query}"
        if account():
            for path in (directory, *directory.rglob("*")):
                shutil.chown(path, USER, USER)
            if subprocess.run(["test", "-w", directory], **account()).returncode:
                raise SystemExit(f"the user {USER} can't enter {directory.parent}; run this in another directory")
        # The locale C compares texts as bytes, like SQLite, and is the fastest.
        options = f"--username={USER}", "--auth=scram-sha-256", "--pwfile=password", "--locale=C", "--encoding=UTF8"
        _run(directory, "initdb", *options, str(primary))
        with open(directory / str(primary) / "postgresql.conf", "a") as file:
            file.write(SETTINGS)
        rule = "all,replication all samenet scram-sha-256"
        rule = f"hostssl {rule} clientcert=verify-ca" if encrypts else f"host {rule}"
        (directory / str(primary) / "pg_hba.conf").write_text(f"{rule}\n")
        with network.inside(1):
            processes = [stack.enter_context(_running(directory, network.address(1), primary, encrypts))]
        _wait_for(directory, url, "true")
        for number, port in enumerate(standbys, 2):
            _run(directory, "pg_basebackup", "-d", url, "-D", str(port), "--write-recovery-conf", "--checkpoint=fast")
            with network.inside(number):
                processes.append(stack.enter_context(_running(directory, network.address(number), port, encrypts)))
        _wait_for(directory, url, "count(*) = 2 FROM pg_stat_replication WHERE sync_state = 'quorum'")
        yield Cluster(url, processes, directory, [primary, *standbys])
