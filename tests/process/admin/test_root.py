"""Commands that root runs for a server with a user of its own."""

from __future__ import annotations

import os
import pathlib
import shutil
import subprocess
import sys
import tempfile

import pytest

from tests.support.processes import DEADLINE_S, RAFTCTL, ROOT, ask, free_ports, started, terminate, wait_until

pytestmark = [
    pytest.mark.process,
    pytest.mark.full,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user"),
]

UID, GID = 54321, 54322
LOG_READER = (sys.executable, "-m", "txraft.admin.cli.log_reader")
SERVER = (sys.executable, "-c", "from twisted.scripts.twistd import run; run()", "-n", "--pidfile=")


@pytest.fixture
def top():
    """A directory that other users can reach, unlike `tmp_path`. `home` in it belongs to the server's user."""
    with tempfile.TemporaryDirectory() as name:
        top = pathlib.Path(name)
        top.chmod(0o755)
        (top / "home").mkdir()
        os.chown(top / "home", UID, GID)
        yield top


@pytest.fixture(scope="module")
def private(tmp_path_factory):
    """Only root can read this copy of txraft, and the backup."""
    private = tmp_path_factory.mktemp("private")
    private.chmod(0o700)
    for name in ("txraft", "twisted"):
        shutil.copytree(ROOT / name, private / name)
    port = configure(private, private / "data")
    with started([*SERVER, "raftcore"], private):
        wait_until(lambda: ask(port, "set fruit apple").startswith("OK"), "the server leads")
        succeed(private, *RAFTCTL, "backup", "backup")
    return private


def configure(directory, data_dir):
    rpc_port, port, http_port = free_ports(3)
    (directory / "raft.conf").write_text(
        f"servers=127.0.0.1\nrpc_port={rpc_port}\nkv_port={port}\nhttp_server_port={http_port}\ndata_dir={data_dir}"
    )
    return port


def as_root(private, *command, typed=""):
    env = os.environ | {"PYTHONPATH": str(private)}
    return subprocess.run(
        command, cwd=private, env=env, input=typed, capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )


def succeed(private, *command, typed=""):
    done = as_root(private, *command, typed=typed)
    assert (done.returncode, done.stderr) == (0, ""), done.stdout


def owners(directory):
    return {(path.stat().st_uid, path.stat().st_gid) for path in [directory, *directory.rglob("*")]}


def test_the_server_can_use_what_root_has_restored_recovered_and_edited(top, private):
    data = top / "home" / "new" / "data"
    port, config = configure(top, data), ("--config", top / "raft.conf")
    succeed(private, *RAFTCTL, "restore", "backup", *config)
    assert owners(top / "home") == {(UID, GID)}
    (data / "lock").unlink()
    succeed(private, *LOG_READER, data, typed="append set tree oak\nyes\n")
    assert owners(top / "home") == {(UID, GID)}

    # This user may not be able to import Python's modules, but it meets the permissions of all files that it writes.
    become = ["setpriv", f"--reuid={UID}", f"--regid={GID}", "--clear-groups"]
    become += ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]
    if not shutil.which("setpriv") or as_root(private, *become, "true").returncode:
        pytest.skip("setpriv can't start a server as another user")
    with started([*become, *SERVER, "raftcore"], top) as server:
        wait_until(lambda: ask(port, "get tree") == "OK oak" or server.poll(), "the server leads")
        assert ask(port, "set fruit pear") == "OK apple"
        terminate(server)


@pytest.mark.parametrize("directory_uid", [UID, 0], ids=["its own directory", "a volume of Kubernetes"])
def test_recovery_leaves_the_files_to_the_server(top, private, directory_uid):
    data = top / "home"
    configure(top, data)
    succeed(private, *RAFTCTL, "restore", "backup", "--config", top / "raft.conf")
    os.chown(data, directory_uid, GID)
    data.chmod(0o770)
    before = (data / "raft.state").read_bytes()
    members = "127.0.0.1,127.0.0.2"
    succeed(private, *RAFTCTL, "recover", "--config", top / "raft.conf", "--members", members, typed="txraft\n")
    assert (data / "raft.state").read_bytes() != before
    assert {owner for path in data.iterdir() for owner in owners(path)} == {(UID, GID)}


def test_a_server_that_runs_as_root_in_the_directory_of_another_user_can_be_recovered(top, private):
    """As in a container, whose volume is a directory of a user of the host."""
    data, config = top / "data", ("--config", top / "raft.conf")
    configure(top, data)
    succeed(private, *RAFTCTL, "restore", "backup", *config)
    os.chown(data, UID, GID)
    succeed(private, *LOG_READER, data, typed="quit\n")
    succeed(private, *RAFTCTL, "recover", *config, "--members", "127.0.0.1,127.0.0.2", typed="txraft\n")
    assert {uid for path in data.iterdir() for uid, _ in owners(path)} == {0}


def test_a_link_in_the_data_directory_leads_to_no_directory_of_root(top, private):
    (top / "precious").mkdir()
    (top / "home" / "snapshots").symlink_to(top / "precious")
    done = as_root(private, *RAFTCTL, "restore", "backup", "--data-dir", top / "home")
    assert done.returncode == 1 and "Permission denied" in done.stderr
    assert [*(top / "precious").iterdir()] == []


def test_a_directory_that_its_owner_cannot_reach_is_written_with_a_warning(top, private):
    top.chmod(0o700)
    done = as_root(private, *RAFTCTL, "restore", "backup", "--data-dir", top / "home")
    assert done.returncode == 0 and done.stderr.count(f"warning: new files belong to root, because user {UID}") == 1


def test_configurations_certificates_and_passwords_belong_to_the_owner_of_their_directory(top, private):
    home = top / "home"
    succeed(private, *RAFTCTL, "init", "--dir", home / "one")
    succeed(private, *RAFTCTL, "init", "--dir", home / "many", "10.0.0.1")
    succeed(private, *RAFTCTL, "certs", "--dir", home / "many" / "certs", "--client", "shop", "10.0.0.1:29922")
    succeed(private, *RAFTCTL, "manhole-password", home / "passwords", "olga", typed="a long password\n")
    assert owners(home) == {(UID, GID)}
    assert {path.stat().st_mode & 0o777 for path in [home / "passwords", *home.rglob("*.key")]} == {0o600}
