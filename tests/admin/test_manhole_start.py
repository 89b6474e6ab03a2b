"""The manhole in raft.conf: off by default, and refused at the start if no user could log in."""

from __future__ import annotations

import os
import pathlib
import re
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest
from twisted.internet.task import Clock

from tests.support.config import parse, problems_of
from tests.support.manhole import leading, password_file
from tests.support.processes import ROOT, environment
from txraft.admin.manhole.commands import Commands, User
from txraft.admin.manhole.python_mode import PythonTerminal
from txraft.admin.manhole.terminal import AdminTerminal
from txraft.admin.operations.operations import Operations
from txraft.config.keys import KEYS
from txraft.server.assembly import make_manholes
from txraft.server.tap import Options

KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f alice\n"


def refusal(directory: pathlib.Path, text: str, *overrides: str) -> str:
    """Return the exit message of `--check-config`."""
    path = directory / "raft.conf"
    path.write_text(f"servers=127.0.0.1\n{text}")
    settings = [word for override in overrides for word in ("--set", override)]
    with pytest.raises(SystemExit) as caught:
        Options().parseOptions(["--config", str(path), "--check-config", *settings])
    return str(caught.value.code).replace(f"{directory}/", "")


def test_the_manhole_is_off_by_default():
    assert make_manholes(parse(""), None, None) == []
    config = parse("")
    assert (config.manhole_port, config.manhole_ssh_port, config.manhole_mode) == (None, None, "admin")


def test_telnet_needs_a_password_file():
    assert problems_of("\nmanhole_port=2323") == [
        "raft.conf:2: manhole_port=2323 needs manhole_password_file; `raftctl manhole-password` creates the file"
    ]


@pytest.mark.parametrize("address", ["0.0.0.0", "::", "10.0.0.1", "localhost", "eth0", "127.0.0.1.evil"])
def test_telnet_needs_a_loopback_address(address):
    [problem] = problems_of(f"manhole_port=2323\nmanhole_password_file=x\nmanhole_bind_ip={address}")
    assert problem.startswith(f"raft.conf:3: manhole_bind_ip={address} is not ")


def test_ssh_needs_authorized_keys():
    assert problems_of("manhole_ssh_port=2222") == [
        "raft.conf:1: manhole_ssh_port=2222 needs manhole_authorized_keys, or nobody can log in"
    ]


def test_ssh_listens_on_loopback_by_default():
    assert parse("manhole_ssh_bind_ip=0.0.0.0").manhole_ssh_bind_ip == "0.0.0.0"
    assert parse("").manhole_ssh_bind_ip == "127.0.0.1"


def makers(directory: pathlib.Path, text: str) -> list[tuple[str, int, Callable[[], Any]]]:
    """Return host, port and the function that makes the factory, for telnet and for ssh."""
    password_file(directory)
    (directory / "keys").write_text(KEY)
    config = parse(
        f"data_dir={directory}\nmanhole_port=2323\nmanhole_password_file={directory}/passwords\n"
        f"manhole_ssh_port=2222\nmanhole_authorized_keys={directory}/keys\n{text}"
    )
    found = make_manholes(config, Operations(leading(size=1).leader()), Clock())
    return [(port._host, port._port, service._make_connections) for port, service, _ in found]


def test_each_port_is_bound_to_its_configured_address(tmp_path):
    assert [way[:2] for way in makers(tmp_path, "")] == [("127.0.0.1", 2323), ("127.0.0.1", 2222)]
    elsewhere = "manhole_bind_ip=127.0.0.9\nmanhole_ssh_bind_ip=10.0.0.1"
    assert [way[:2] for way in makers(tmp_path, elsewhere)] == [("127.0.0.9", 2323), ("10.0.0.1", 2222)]


@pytest.mark.parametrize(
    ("text", "terminal"),
    [("", AdminTerminal), ("manhole_mode=admin", AdminTerminal), ("manhole_mode=python", PythonTerminal)],
)
def test_telnet_and_ssh_lead_to_the_prompt_of_manhole_mode(tmp_path, text, terminal):
    [(_, _, make_telnet), (_, _, make_ssh)] = makers(tmp_path, text)
    user = User("alice", "telnet", "127.0.0.1:1")
    by_telnet = make_telnet().wrappedFactory.buildProtocol(None)._make_terminal(user)
    by_ssh = make_ssh().wrappedFactory.portal.realm._context.make_terminal(user)
    assert [type(by_telnet), type(by_ssh)] == [terminal, terminal]


def test_an_unknown_mode_is_refused():
    assert problems_of("manhole_mode=full") == ["raft.conf:1: manhole_mode=full is not valid; use admin or python"]


def test_paths_start_at_the_configuration_and_the_host_key_is_in_the_data_directory():
    config = parse("data_dir=data\nmanhole_password_file=people\nmanhole_authorized_keys=/etc/keys")
    assert config.manhole_password_file == "/etc/raft/people"
    assert config.manhole_authorized_keys == "/etc/keys"
    assert config.manhole_host_key == "/etc/raft/data/manhole.key"


def test_an_unusable_file_is_reported_with_the_line_of_its_key(tmp_path):
    telnet = "manhole_port=2323\nmanhole_password_file=passwords\n"
    assert refusal(tmp_path, telnet) == (
        "raft.conf:3: manhole_password_file: passwords cannot be read: No such file or directory"
    )
    os.chmod(password_file(tmp_path), 0o644)
    assert refusal(tmp_path, telnet).startswith(
        "raft.conf:3: manhole_password_file: passwords must not be read or written by others: chmod 600"
    )
    password_file(tmp_path)
    assert refusal(tmp_path, telnet) == "0"
    ssh = "manhole_ssh_port=2222\nmanhole_authorized_keys=keys\nmanhole_host_key=../key\n"
    assert refusal(tmp_path, ssh).startswith("raft.conf:3: manhole_authorized_keys: keys cannot be read")
    (tmp_path / "keys").write_text(KEY)
    (tmp_path / "key").write_text("nonsense")
    (tmp_path / "key").chmod(0o600)
    assert refusal(tmp_path, ssh).startswith("raft.conf:4: manhole_host_key: key must contain a private key")


def test_check_config_makes_no_host_key(tmp_path):
    (tmp_path / "keys").write_text(KEY)
    assert refusal(tmp_path, "manhole_ssh_port=2222\nmanhole_authorized_keys=keys\n") == "0"
    assert sorted(os.listdir(tmp_path)) == ["keys", "raft.conf"]


@pytest.mark.gate
def test_ssh_needs_its_extra_and_telnet_does_not(tmp_path):
    password_file(tmp_path)
    (tmp_path / "keys").write_text(KEY)
    (tmp_path / "raft.conf").write_text(
        "servers=127.0.0.1\nmanhole_password_file=passwords\nmanhole_authorized_keys=keys"
    )
    without = (
        "import sys; sys.modules |= dict.fromkeys(['bcrypt', 'cryptography']);"
        "from txraft.server.tap import Options;"
        "Options().parseOptions(['--config', 'raft.conf', '--check-config', *sys.argv[1:]])"
    )

    def check(setting: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-c", without, "--set", setting]
        return subprocess.run(command, cwd=tmp_path, env=environment(), capture_output=True, text=True, check=False)

    assert check("manhole_port=2323").returncode == 0
    refused = check("manhole_ssh_port=2222")
    assert refused.returncode == 1
    assert refused.stderr == (
        "--set manhole_ssh_port: manhole_ssh_port: cryptography is not installed: pip install 'txraft[ssh]'\n"
    )


def test_the_guide_names_exactly_the_existing_keys_and_commands():
    guide = (ROOT / "docs" / "manhole.md").read_text()
    keys = {key for key in KEYS if key.startswith("manhole_")}
    assert set(re.findall(r"\bmanhole_\w+", guide)) == keys
    commands = Commands(Operations(leading(size=1).leader()))
    table = [line.split("|")[1].strip() for line in guide.splitlines() if line.startswith("| `")]
    usages = dict.fromkeys(commands._find(name).usage for name in commands.names())
    assert table == [f"`{usage}`" for usage in [*usages, "quit"]]
