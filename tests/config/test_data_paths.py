"""No wrong path makes a server start without its data, or store it among log messages."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.processes import RAFTCTL, TWISTD, ask, free_ports, run, started, terminate, wait_until
from txraft.core.messages import HardState
from txraft.errors import CannotStart
from txraft.seams import Identity
from txraft.server.plan import make_plan
from txraft.storage.files import FileSystem, Syncs
from txraft.storage.state_file import StateFile

DATA_KEYS = ("data_dir", "log_file", "core_map_file", "snapshot_dir")


@pytest.fixture
def plan(tmp_path, monkeypatch):
    def plan(text, *overrides, **variables):
        (tmp_path / "raft.conf").write_text(f"servers=127.0.0.1\n{text}")
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        return make_plan(str(tmp_path / "raft.conf"), overrides)

    monkeypatch.setenv("HOME", str(tmp_path / "ann"))
    monkeypatch.delenv("UNSET", raising=False)
    return plan


def refusal(plan, *args, **variables):
    with pytest.raises(CannotStart) as caught:
        plan(*args, **variables)
    return str(caught.value)


def give_state(path, server_id="127.0.0.1:29922"):
    path.parent.mkdir(parents=True, exist_ok=True)
    files = FileSystem()
    StateFile(files, Syncs(files, enabled=False), str(path)).write(Identity("c", server_id, 1, "kv"), HardState())


# -- variables that hide the data


@pytest.mark.parametrize(
    ("text", "state", "variables", "wrong_count"),
    [
        ("data_dir=data", "data/raft.state", {"TXRAFT_DATA_DIR": "new"}, 1),
        ("", "raft-data/raft.state", {"TXRAFT_DATA_DIR": "new"}, 1),
        ("core_map_file=state\ndata_dir='my data'", "my data/state", {"TXRAFT_DATA_DIR": "new"}, 1),
        ("", "raft-data/raft.state", {"TXRAFT_CORE_MAP_FILE": "s", "TXRAFT_LOG_FILE": "l"}, 1),
        ("", "used/raft.state", {"TXRAFT_DATA_DIR": "used", "TXRAFT_CORE_MAP_FILE": "s"}, 1),
        ("", "raft-data/raft.state", {"TXRAFT_DATA_DIR": "new", "TXRAFT_CORE_MAP_FILE": "s"}, 2),
    ],
)
def test_the_advice_finds_data_that_variables_hide(plan, tmp_path, text, state, variables, wrong_count):
    give_state(tmp_path / state)
    (tmp_path / "new/lost+found").mkdir(parents=True)
    for _ in range(wrong_count):
        name, value = re.match(r"(\w+): .* set it to '(.*)'", refusal(plan, text, **variables)).groups()
        variables = variables | {name: value}
    assert plan(text, **variables).config.core_map_file == str(tmp_path / state)


@pytest.mark.parametrize("server_id", ["127.0.0.2:29922", "127.0.0.1:2992", "127.0.0.1:29923"])
def test_a_second_server_on_the_host_starts(plan, tmp_path, server_id):
    give_state(tmp_path / "data/raft.state", server_id)
    assert plan("data_dir=data", TXRAFT_DATA_DIR="new").warnings() == []


@pytest.mark.parametrize("with_data", [(), ("new",), ("data", "new")])
def test_a_new_or_moved_or_copied_directory_is_accepted(plan, tmp_path, with_data):
    for name in with_data:
        give_state(tmp_path / name / "raft.state")
    assert plan("data_dir=data", TXRAFT_DATA_DIR="new").config.data_dir == str(tmp_path / "new")


def test_a_damaged_state_file_counts_as_this_servers_unless_a_variable_sets_the_id(plan, tmp_path):
    give_state(tmp_path / "data/raft.state")
    os.truncate(tmp_path / "data/raft.state", 30)
    assert "is damaged or unreadable" in refusal(plan, "data_dir=data", TXRAFT_DATA_DIR="new")
    assert plan("data_dir=data", TXRAFT_RPC_PORT="29923").config.data_dir == str(tmp_path / "new")


@pytest.mark.full
@pytest.mark.process
@pytest.mark.parametrize(
    ("with_data", "closed", "is_refused"),
    [(["a/data"], "a/data", True), (["a/data", "new"], "new", False), ([], "a", False)],
)
def test_a_directory_of_a_different_account(tmp_path, with_data, closed, is_refused):
    (tmp_path / "raft.conf").write_text("servers=127.0.0.1\ndata_dir=a/data")
    (tmp_path / "a").mkdir()
    for name in with_data:
        give_state(tmp_path / name / "raft.state")
    # Permissions apply to root only without its capabilities.
    limited = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"] if os.geteuid() == 0 else []
    (tmp_path / closed).chmod(0)
    done = run([*limited, "env", "TXRAFT_DATA_DIR=new", *TWISTD, "raftcore", "--check-config"], tmp_path)
    (tmp_path / closed).chmod(0o700)
    assert ("is damaged or unreadable" in done.stderr, done.returncode) == (is_refused, int(is_refused))


@pytest.mark.full
@pytest.mark.process
def test_a_hidden_path_that_the_locale_cannot_encode_is_ignored(tmp_path):
    (tmp_path / "raft.conf").write_bytes("servers=127.0.0.1\ndata_dir=données".encode())
    variables = ["LC_ALL=C", "PYTHONUTF8=0", "TXRAFT_DATA_DIR=new"]
    assert run(["env", *variables, *TWISTD, "raftcore", "--check-config"], tmp_path).returncode == 0


def test_set_is_a_deliberate_choice(plan, tmp_path):
    give_state(tmp_path / "data/raft.state")
    assert plan("data_dir=data", "data_dir=third", TXRAFT_DATA_DIR="new").config.data_dir == str(tmp_path / "third")


def test_a_variable_does_not_hide_a_directory_that_an_earlier_release_took_literally(plan, tmp_path):
    give_state(tmp_path / "$HOME/raft.state")
    assert "hides the data" in refusal(plan, "data_dir=${UNSET:-$HOME}", TXRAFT_DATA_DIR="new")


@pytest.mark.full
@pytest.mark.process
def test_an_embedded_server_refuses_too(tmp_path):
    give_state(tmp_path / "data/raft.state")
    (tmp_path / "raft.conf").write_text("servers=127.0.0.1\ndata_dir=data")
    program = (
        "from txraft import serve\nfrom txraft.config.plugins import find_state_machine\n"
        "with serve('raft.conf', find_state_machine('kv')): pass"
    )
    assert "hides the data" in run(["env", "TXRAFT_DATA_DIR=new", sys.executable, "-c", program], tmp_path).stderr


# -- places for messages


@pytest.mark.parametrize("name", DATA_KEYS)
@pytest.mark.parametrize("path", ["/var/log/txraft", "/run/log/txraft", "~/Library/Logs/txraft", "../var/log/x"])
def test_a_new_server_refuses_a_directory_of_messages(plan, name, path):
    assert re.search(f"raft.conf:2: {name}=.* is a place for log messages", refusal(plan, f"{name}={path}"))


@pytest.mark.parametrize("path", ["/dev/stdout", "/dev/null", "/dev/fd/2", "/proc/self/fd/1"])
def test_a_new_server_refuses_a_device(plan, path):
    assert "twistd --logfile" in refusal(plan, f"log_file={path}")


def test_a_link_or_a_file_of_messages_is_no_excuse(plan, tmp_path):
    (tmp_path / "var/log").mkdir(parents=True)
    (tmp_path / "var/log/txraft.log").write_text("messages")
    (tmp_path / "logs").symlink_to("var/log")
    assert f"leads to '{tmp_path}/var/log/txraft.log'" in refusal(plan, "data_dir=.\nlog_file=logs/txraft.log")


@pytest.mark.parametrize("path", ["/var/logistics/raft", "/mnt/log/raft", "/dev/shm/raft", "/srv/dev/raft", "logs/x"])
def test_similar_paths_are_accepted(plan, path):
    assert plan(f"log_file={path}").warnings() == []


@pytest.mark.parametrize("file", ["raft.state", "var/log/raft.0000000000000001"])
def test_a_server_with_data_keeps_its_path_until_its_disk_is_replaced(plan, tmp_path, file):
    give_state(tmp_path / file)
    [warning] = plan("data_dir=.\nlog_file=var/log/raft").warnings()
    assert "logrotate" in warning and "this path is refused" in warning
    os.remove(tmp_path / file)
    assert "is a place for log messages" in refusal(plan, "data_dir=.\nlog_file=var/log/raft")


# -- paths of earlier releases


@pytest.mark.parametrize(
    ("text", "old"),
    [
        ("${UNSET:-$HOME/.local/share}/raft", "$HOME/.local/share/raft"),
        ('"${UNSET:-${HOME}}/raft" ; fast', "${HOME}/raft"),
        ("${HOME:-${UNSET}}/raft", "ann}/raft"),
        ("${UNSET:-'my data'}", "'my data'"),
        ("${UNSET:-$(pwd)}/raft", "$(pwd)/raft"),
        ("${UNSET:-$UNSET}/raft", "$UNSET/raft"),
        ('"%AppData%/raft"', "%AppData%/raft"),
    ],
)
def test_data_in_a_directory_of_the_earlier_expansion_is_not_abandoned(plan, tmp_path, text, old):
    give_state(tmp_path / old / "raft.state")
    assert f"there is data in {str(tmp_path / old)!r}" in refusal(plan, f"data_dir={text}")


@pytest.mark.gate
@pytest.mark.parametrize("exists", [False, True])
def test_the_command_in_the_refusal_moves_the_data_and_keeps_the_old_path_valid(plan, tmp_path, exists):
    text, old = "data_dir=${UNSET:-$HOME/my share}/raft", tmp_path / "$HOME/my share/raft/raft.state"
    give_state(old)
    if exists:
        (tmp_path / "ann/my share/raft").mkdir(parents=True)
    command = refusal(plan, text).split("`")[1]
    assert [subprocess.run(command, shell=True, capture_output=True).returncode for _ in range(2)] == [0, 1]
    assert plan(text).config.core_map_file == str(old.resolve())
    # The operator's $HOME may not be the server's.
    assert f"Set data_dir to '{old.resolve().parent}'" in refusal(plan, text, HOME=str(tmp_path / "service"))


def test_the_refusal_does_not_suggest_a_path_that_has_other_data(plan, tmp_path):
    give_state(tmp_path / "$HOME/raft/raft.state")
    give_state(tmp_path / "ann/raft/raft.state")
    assert str(tmp_path / "ann") not in refusal(plan, "data_dir=${UNSET:-$HOME}/raft")


@pytest.mark.full
@pytest.mark.process
def test_a_real_server_and_the_offline_commands_agree(tmp_path, stack):
    rpc_port, admin_port, port = free_ports(3)
    settings = ["servers=127.0.0.1", f"rpc_port={rpc_port}", f"http_server_port={admin_port}", f"kv_port={port}"]
    (tmp_path / "raft.conf").write_text("\n".join([*settings, "data_dir=data"]))
    serve, hidden = [*TWISTD, "-n", "--pidfile=", "raftcore"], ["env", "TXRAFT_DATA_DIR=new"]
    first = stack.enter_context(started(serve, tmp_path))
    wait_until(lambda: ask(port, "set a 1").startswith("OK"), "the server takes writes")
    assert run([*RAFTCTL, "backup", "file"], tmp_path).returncode == 0
    terminate(first)

    for command in (serve, [*serve, "--check-config"], [*RAFTCTL, "verify"], [*RAFTCTL, "recover"]):
        done = run([*hidden, *command], tmp_path)
        assert done.returncode != 0 and "hides the data" in done.stderr
    assert "log messages" in run([*RAFTCTL, "restore", "file", "--data-dir", "var/log/x"], tmp_path).stderr
    assert not (tmp_path / "new").exists() and not (tmp_path / "var").exists()

    assert run([*hidden, *RAFTCTL, "restore", "file"], tmp_path).returncode == 0
    stack.enter_context(started([*hidden, *serve], tmp_path))
    wait_until(lambda: ask(port, "DBSIZE") == ":1", "the restored server has the data")
