"""
Clients and unit tests work on Windows, and a server asks for WSL. `windows/sitecustomize.py` imitates that system.

On Windows itself, run `pytest --noconftest -n 0 tests/portability/test_windows.py`.
"""

from __future__ import annotations

import os
import pathlib
import subprocess
import sys

import pytest

PROGRAMS = pathlib.Path(__file__).parent / "windows" / "programs"
ROOT = PROGRAMS.parents[3]
IS_REAL = sys.platform == "win32"
RAFTCTL = ("-m", "txraft.admin.cli.raftctl")

READ_BACKUP = """
import cafe, sqlite3, txraft
from txraft.admin.cli.raftctl import main
main(["export", "backup", "rows"])
items = txraft.load_backup(cafe.Cafe, "backup").items()
assert len(items) == 11 and items == [item for (item,) in sqlite3.connect("rows").execute("SELECT item FROM orders")]
"""


def attempt(
    directory: pathlib.Path, *arguments: str | pathlib.Path, stdout: int = subprocess.PIPE
) -> subprocess.CompletedProcess[str]:
    env = os.environ | {"PYTHONPATH": str(ROOT) if IS_REAL else f"{PROGRAMS.parent}:{ROOT}"}
    streams = {"stdout": stdout, "stderr": subprocess.PIPE, "encoding": "cp1252"}
    return subprocess.run([sys.executable, *map(str, arguments)], cwd=directory, env=env, timeout=120, **streams)


def on_windows(directory: pathlib.Path, *arguments: str | pathlib.Path) -> str:
    """Run Python, which must succeed and report nothing on stderr. Return its output."""
    done = attempt(directory, *arguments)
    assert not done.returncode and not done.stderr, done.stderr
    return done.stdout


@pytest.mark.full
def test_unit_tests_and_the_simulation_work_and_servers_ask_for_wsl(tmp_path):
    on_windows(tmp_path, PROGRAMS / "without_server.py")


def test_raftctl_is_silent_about_a_closed_pipe(tmp_path):
    reading, writing = os.pipe()
    os.close(reading)
    with open(writing, "wb"):
        assert attempt(tmp_path, *RAFTCTL, "--version", stdout=writing).stderr == ""


@pytest.mark.gate
def test_pytest_asks_for_wsl():
    done = attempt(ROOT, "-m", "pytest", "--collect-only", "-p", "no:cacheprovider", "tests/portability")
    assert done.returncode and done.stderr.endswith("run it in WSL, the Windows Subsystem for Linux\n"), done.stderr


@pytest.mark.full
@pytest.mark.process
@pytest.mark.skipif(IS_REAL, reason="needs a server")
def test_clients_and_raftctl_work_with_a_real_server(tmp_path):
    from tests.support.processes import TWISTD, free_ports, started
    from txraft.admin.cli.certs import write_certificates
    from txraft.admin.private_files import write_private

    port, rpc_port, admin_port = free_ports(3)
    own, client, operator = write_certificates(str(tmp_path), [f"127.0.0.1:{rpc_port}"], ["ann"], operators=["olga"])
    write_private(str(tmp_path / "token"), "0123456789abcdef")
    (tmp_path / "cafe.py").write_text((PROGRAMS / "cafe.py").read_text())
    (tmp_path / "backup").touch()
    (tmp_path / "raft.conf").write_text(
        f"state_machine=cafe:Cafe\nclient_port={port}\nrpc_port={rpc_port}\nhttp_server_port={admin_port}\n"
        f"servers=127.0.0.1:{rpc_port}\ntls_dir={own}\nadmin_token_file=token\n"
    )
    with started([*TWISTD, "-n", "--pidfile=", "raftcore", "--config", "raft.conf"], tmp_path):
        on_windows(tmp_path, PROGRAMS / "with_server.py", f"127.0.0.1:{port}", client)
        assert r"\u8336" in on_windows(tmp_path, *RAFTCTL, "sql", "SELECT * FROM orders", "--tls-dir", operator)
        on_windows(tmp_path, *RAFTCTL, "backup", "backup", "--force", "--tls-dir", operator)
    on_windows(tmp_path, "-c", READ_BACKUP)
