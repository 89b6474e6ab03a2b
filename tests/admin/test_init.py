"""The first minute: `raftctl init`, which cluster a plain `raftctl` finds, and shell completion."""

from __future__ import annotations

import pathlib
import socket

import pytest
from cryptography import x509
from twisted.internet import reactor

from tests.support.processes import free_base_port
from txraft.admin.cli.connection import target_of
from txraft.admin.cli.raftctl import main, parse
from txraft.config.plugins import find_state_machine
from txraft.dev import command as dev
from txraft.net.certificates import operator_in
from txraft.server.assembly import make_server
from txraft.server.plan import make_plan


@pytest.fixture(autouse=True)
def empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def checked(path):
    """Return the configuration, if a server can be made of it."""
    plan = make_plan(path)
    make_server(plan, reactor)
    return plan.config


def test_without_servers_it_writes_a_cluster_of_one_and_never_overwrites_it(capsys):
    assert main(["init", "--data-dir", "my data"]) == 0
    config = checked("raft.conf")
    assert (config.founders, pathlib.Path(config.data_dir).name) == (("127.0.0.1:29922",), "my data")
    assert main(["init"]) == 1
    assert "raft.conf exists" in capsys.readouterr().err
    assert checked("raft.conf") == config


def test_each_server_gets_the_same_list_and_a_certificate_of_its_own():
    assert main(["init", "10.0.0.1,10.0.0.2", "10.0.0.3"]) == 0
    for host in ("10.0.0.1", "10.0.0.2", "10.0.0.3"):
        config = checked(f"{host}/raft.conf")
        assert (config.server_id, config.admin_address) == (f"{host}:29922", f"{host}:29998")
        assert config.founders == ("10.0.0.1:29922", "10.0.0.2:29922", "10.0.0.3:29922")
    assert [str(path) for path in pathlib.Path().rglob("ca.key")] == ["certs/ca.key"]


def test_a_later_server_waits_to_be_added_and_has_the_same_authority():
    main(["init", "10.0.0.1"])
    assert main(["init", "10.0.0.4"]) == 0
    assert checked("10.0.0.4/raft.conf").founders == ()
    assert pathlib.Path("10.0.0.4/tls/ca.pem").read_text() == pathlib.Path("10.0.0.1/tls/ca.pem").read_text()


def test_a_later_server_gets_the_settings_of_the_others_unless_options_differ():
    options = ["--machine=bank:Bank", "--cluster-name=shop", "--data-dir=~/my data", "--metrics-port=4000"]
    main(["init", "10.0.0.1", "--operator=olga", *options])
    assert main(["init", "10.0.0.4"]) == main(["init", "10.0.0.5", "--data-dir=/big"]) == 0
    common = {"state_machine=bank:Bank", "client_port=29921", "cluster_name=shop", "metrics_port=4000"}
    for host, own in (("10.0.0.4", "data_dir='~/my data'"), ("10.0.0.5", "data_dir=/big")):
        assert {*common, own} <= set(pathlib.Path(host, "raft.conf").read_text().splitlines())
    assert {path.parent.name for path in pathlib.Path("certs").rglob("client.key")} == {"olga", "client"}


def edit(directory, *lines, without=()):
    """Replace or add keys in a server's file."""
    path, keys = pathlib.Path(directory, "raft.conf"), {*without, *(line.partition("=")[0] for line in lines)}
    kept = [line for line in path.read_text().splitlines() if line.partition("=")[0] not in keys]
    path.write_text("\n".join([*kept, *lines, ""]))


def settings(directory):
    lines = pathlib.Path(directory, "raft.conf").read_text().splitlines()
    pairs = [line.split("=", 1) for line in lines if line and not line.startswith("#")]
    assert len(dict(pairs)) == len(pairs)
    return dict(pairs)


def test_a_later_server_gets_what_was_added_to_all_others_or_changed_there(capsys):
    main(["init", "10.0.0.1", "10.0.0.2", "--machine=coordinator"])
    same = {"api_port": "8080", "client_port": "4000", "http_bind_ip": "127.0.0.1", "api_parts": "jobs, locks"}
    for number in (1, 2):
        own = f"metrics_bind_ip=10.0.0.{number}", f"leader_priority={number}", f"server_id=s{number}"
        edit(f"10.0.0.{number}", *map("=".join, same.items()), *own, "admin_token_file=token")
    edit("10.0.0.1", "log_format=json")
    edit("10.0.0.2", 'api_port="8080"  # for the shop')
    pathlib.Path("10.0.0.1/token").touch()
    assert main(["init", "10.0.0.4"]) == 0
    found, output = settings("10.0.0.4"), capsys.readouterr().out
    assert (same | {"metrics_bind_ip": "10.0.0.4", "admin_token_file": "token"}).items() <= found.items()
    assert not {"leader_priority", "log_format", "server_id", "servers"} & {*found}
    assert "differ in leader_priority, log_format." in output and "a file like 10.0.0.1/token" in output


def test_a_later_server_on_the_same_host_gets_ports_and_files_of_its_own(capsys):
    main(["init", "localhost:7001", "--machine=coordinator", "--metrics-port=8081"])
    edit("localhost_7001", "api_port=8080", "snapshot_dir=/big/snapshots", "accept_changed_code=9fa1b47655bc")
    assert main(["init", "localhost:7002", "localhost:7003"]) == main(["init", "localhost:7004"]) == 0
    files = [settings(f"localhost_{port}") for port in range(7001, 7005)]
    ports = [value for file in files for key, value in file.items() if key.endswith("_port")]
    assert len({*ports}) == len(ports) == 4 * 5
    assert len({checked(f"localhost_{port}/raft.conf").snapshot_dir for port in range(7002, 7005)}) == 3
    assert "accept_changed_code" not in files[1] and "differ" not in capsys.readouterr().out


def test_a_later_server_founds_no_second_cluster_if_the_others_files_were_rewritten():
    main(["init", "10.0.0.1"])
    pathlib.Path("10.0.0.1/raft.conf").write_text("servers=10.0.0.1\ninterface=10.0.0.1\naccept_no_tls=yes\n")
    assert main(["init", "10.0.0.4"]) == 0
    config = checked("10.0.0.4/raft.conf")
    assert (config.founders, config.tls_dir, config.http_bind_ip) == ((), None, "127.0.0.1")


@pytest.mark.parametrize(
    ("options", "operator", "client"),
    [
        ([], "operator", "client"),
        (["--client=shop"], "operator", "shop"),
        (["--operator=client"], "client", "program"),
        (["--client=operator"], "admin", "operator"),
    ],
)
def test_programs_get_a_certificate_without_an_operators_rights(capsys, options, operator, client):
    assert main(["init", "10.0.0.1", *options]) == 0
    assert f"Copy certs/{client}/ to the programs" in capsys.readouterr().out
    files = pathlib.Path("certs").rglob("client.pem")
    rights = {file.parent.name: bool(operator_in(x509.load_pem_x509_certificate(file.read_bytes()))) for file in files}
    assert rights == {operator: True, client: False}


def test_one_name_for_the_client_and_the_operator_writes_nothing():
    assert main(["init", "10.0.0.1", "--client=ann", "--operator=ann"]) == 2
    assert [*pathlib.Path().iterdir()] == []


def test_servers_on_one_machine_share_no_port_and_no_data():
    main(["init", "localhost:7001", "localhost:7002", "--data-dir", "/srv/raft"])
    one, two = (checked(f"localhost_{port}/raft.conf") for port in (7001, 7002))
    assert one.rpc_bind_ip == "0.0.0.0"
    assert one.http_server_port != two.http_server_port
    assert one.machine_options["kv_address"] != two.machine_options["kv_address"]
    assert one.data_dir != two.data_dir


def test_a_later_server_that_joins_by_itself_lists_all_members(capsys):
    main(["init", "10.0.0.1", "10.0.0.2", "--auto-join"])
    edit("10.0.0.1", "servers=10.0.0.1, 10.0.0.2")
    assert main(["init", "10.0.0.3"]) == main(["init", "10.0.0.4"]) == 0
    assert checked("10.0.0.1/raft.conf").auto_join and settings("10.0.0.4")["auto_join"] == "yes"
    assert checked("10.0.0.4/raft.conf").servers == tuple(f"10.0.0.{number}:29922" for number in (1, 2, 3, 4))
    assert "raftctl add" not in capsys.readouterr().out


def test_a_later_server_never_lists_only_itself():
    main(["init", "10.0.0.1", "--auto-join"])
    edit("10.0.0.1", without=["servers"])
    assert main(["init", "10.0.0.4"]) == 0
    assert checked("10.0.0.4/raft.conf").founders == ()


@pytest.mark.parametrize("line", ["servers=a:b", "rpc_port=x", "auto_join=perhaps", "export fsync=no"])
def test_a_wrong_line_of_another_server_is_named_before_anything_is_written(line, capsys):
    main(["init", "10.0.0.1", "--auto-join"])
    edit("10.0.0.1", line)
    assert main(["init", "10.0.0.4"]) == 1
    assert "10.0.0.1/raft.conf" in capsys.readouterr().err and not pathlib.Path("10.0.0.4").exists()


def test_each_server_listens_in_the_address_family_of_its_name(monkeypatch, capsys):
    names = {"six": ["fd00::1"], "own": ["127.0.1.1", "fd00::2"], "both": ["fd00::3", "10.0.0.3"], "unknown": []}
    monkeypatch.setattr("txraft.net.addresses.look_up", names.get)
    assert main(["init", "six", "both"]) == main(["init", "own", "unknown"]) == 0
    found = {name: {settings(name)[key] for key in ("rpc_bind_ip", "http_bind_ip", "kv_interface")} for name in names}
    assert found == {"six": {"::"}, "own": {"::"}, "both": {"0.0.0.0"}, "unknown": {"0.0.0.0"}}
    assert "Can't resolve unknown here" in capsys.readouterr().out


def target(*arguments):
    return target_of(parse(["status", *arguments]))


def test_a_file_in_the_current_directory_counts_unless_a_server_is_named():
    assert target().servers == ("localhost:29998",)
    pathlib.Path("raft.conf").write_text("http_server_port=4000\ntls_dir=/tls\nstate_machine=not_imported:Bank")
    assert (target().servers, target().tls_dir) == (("127.0.0.1:4000",), "/tls")
    assert target("--server", "other").tls_dir is None


def test_the_variables_of_a_container_count(monkeypatch):
    monkeypatch.setenv("TXRAFT_HTTP_SERVER_PORT", "4000")
    monkeypatch.setenv("TXRAFT_TLS_DIR", "/tls")
    assert target().servers == ("127.0.0.1:4000",)
    assert target("--server", "other").tls_dir == "/tls"


def test_a_running_dev_cluster_counts_unless_the_server_of_the_file_runs():
    *servers, other = dev.plan_servers("raft-dev", 4, free_base_port(4))
    dev.write_configurations("raft-dev", servers, "kv", find_state_machine("kv"))
    pathlib.Path("raft.conf").write_text(f"http_server_port={other.http_port}")
    assert target().servers == (f"127.0.0.1:{other.http_port}",)
    with socket.create_server(("127.0.0.1", servers[1].http_port)):
        assert target().servers == (f"127.0.0.1:{servers[1].http_port}",)
        with socket.create_server(("127.0.0.1", other.http_port)):
            assert target().servers == (f"127.0.0.1:{other.http_port}",)


@pytest.mark.parametrize("shell", ["bash", "zsh"])
def test_completion_knows_commands_and_options(shell, capsys):
    assert main(["completion", shell]) == 0
    script = capsys.readouterr().out
    assert "transfer" in script
    assert "--tls-dir" in script
