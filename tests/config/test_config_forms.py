"""Settings as people and platforms write them: a form with one meaning works, and an ambiguous one is refused."""

from __future__ import annotations

import os
import socket
import threading

import pytest

from txraft.config import report
from txraft.config.embedded import as_overrides
from txraft.config.keys import KEYS
from txraft.config.reading import NotInDns, load_config, parse_config
from txraft.config_values import PATH, TEXT, Key
from txraft.kv.options import OPTIONS, parse_options

THREE = ("127.0.0.1:29922", "127.0.0.2:29922", "127.0.0.3:29922")


@pytest.fixture(autouse=True)
def home(monkeypatch):
    monkeypatch.setenv("HOME", "/home/ann")
    monkeypatch.setenv("EMPTY", "")
    monkeypatch.delenv("UNSET", raising=False)


def parse(text="", *overrides, path="/etc/raft/raft.conf", **variables):
    return parse_config(text, path, overrides, environ=variables, machine_keys={"kv": OPTIONS}.get)


def problem(*args, **kwargs):
    with pytest.raises(ExceptionGroup) as caught:
        parse(*args, **kwargs)
    [error] = caught.value.exceptions
    return str(error).removeprefix("/etc/raft/")


@pytest.mark.parametrize(
    "text",
    [
        "data_dir=data ; fast disk",
        "data_dir=data; fast disk",
        "data_dir=data;",
        "data_dir=data # it's fast",
        "data_dir=data\t#fast",
        'data_dir="data"',
        'data_dir="data"# fast',
        "data_dir='data' ; fast",
        "data_dir=“data”",
        "DATA_DIR=data",
        "data-dir = data",
        "data_dir: data",
        "\tdata_dir\t=\tdata  \r\n\r\n",
        "#data_dir=old\r;data_dir=older\rdata_dir=./data/",
        "[raft]\n; a comment\ndata_dir=data",
        "data_dir=${UNSET:-data}",
    ],
)
def test_all_these_name_the_same_directory(text):
    assert parse(text).data_dir == "/etc/raft/data"


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("// the disk", "'// ...' is not key=value; remove it, or write # before a comment"),
        ("//data_dir=old", "'//data_dir ...' is not key=value; remove it, or write # before a comment"),
        ("---", "'---' is not key=value; remove it, or write # before a comment"),
        ("/* the disk */", "'/* ...' is not key=value"),
        ("--data_dir=data", "'--data_dir ...' is not key=value"),
        ("- 127.0.0.1", "'- ...' is not key=value"),
        ('"data_dir": "data",', "is not key=value"),
        ("\ufeffdata_dir=data", "'\\ufeffdata_dir ...' is not key=value"),
        ("\x1a", "'\\x1a' is not key=value"),
        ("export data_dir=data", "'export ...' is not key=value"),
        ("data_dir data", "'data_dir ...' is not key=value"),
        ("TXRAFT_DATA_DIR=data", "txraft_data_dir"),
    ],
)
def test_the_syntax_of_another_format_is_refused_at_its_line(line, message):
    refusal = problem(f"rpc_port=4000\n{line}")
    assert refusal.startswith("raft.conf:2: ") and message in refusal


@pytest.mark.parametrize(
    ("line", "value"),
    [
        *((f"accept_no_tls={word}", True) for word in ("true", "on", "Yes", "1", '"TRUE"')),
        *((f"accept_no_tls={word}", False) for word in ("False", "off", "NO", "0")),
        ("http_server_port=OFF", None),
        ("manhole_mode=Python", "python"),
        ("log_segment_bytes=10MB", 10_000_000),
        ("log_segment_bytes=1.5GiB", 3 << 29),
        ("log_segment_bytes=64Mi", 64 << 20),
        ("log_segment_bytes=64 kib", 64 << 10),
        ("snapshot_bandwidth=10MB/s", 10_000_000),
        ("max_sessions=20,000", 20_000),
        ("max_sessions=20_000", 20_000),
        ("stop_timeout=5s", 5000),
        ("stop_timeout=1.5 s", 1500),
        ("stop_timeout=150ms", 150),
        ("stop_timeout=2min", 120_000),
        ("stop_timeout=300", 300),
        ('data_dir="/srv/a #1; b"', "/srv/a #1; b"),
        ("data_dir=/srv/c#/data", "/srv/c#/data"),
        ("data_dir=/srv/shop (copy 2)/data", "/srv/shop (copy 2)/data"),
        ('data_dir="/srv/data (old)"', "/srv/data (old)"),
        ("servers=127.0.0.1 127.0.0.2 127.0.0.3", THREE),
        ("servers=127.0.0.1, 127.0.0.2, 127.0.0.3, # all", THREE),
        ('servers=["127.0.0.1", "127.0.0.2", "127.0.0.3"]', THREE),
        ("servers=[::1]:1,127.0.0.1,[::2]", ("[::1]:1", THREE[0], "[::2]:29922")),
    ],
)
def test_a_value_with_one_meaning_is_understood(line, value):
    assert getattr(parse(line), line.partition("=")[0]) == value


@pytest.mark.parametrize("name", [name for name, key in KEYS.items() if key.kind is PATH])
@pytest.mark.parametrize("path", ["~/x", "$HOME/x", '"${HOME}/x"'])
def test_the_home_directory_is_expanded_in_every_path(name, path):
    assert getattr(parse(f"{name}={path}", "admin_token_file=~/x"), name) == "/home/ann/x"


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        *(
            (f"data_dir={text}", "placeholder")
            for text in ("{{ data_dir }}", '"{{ x }}"', "$(pwd)/x", "<dir>", "%TMP%")
        ),
        *((f"data_dir={text}", "ambiguous") for text in ("data#fast", "a;b", '"data', "data // x", "data,", "=data")),
        *((f"data_dir=data {text}", "ambiguous") for text in ("/* fast */", "(fast disk)", "<- fast", "-- fast")),
        *((f"data_dir=data{text}", "ambiguous") for text in (" fsync=no", ",fsync=no", " fsync: no")),
        *((f"data_dir={text}", "ambiguous") for text in ("#/srv/old", "«/srv»", "['/srv']", "|", "file:///srv")),
        ("data_dir=\ud800/data", "isn't UTF-8"),
        ("data_dir=$UNSET/data", "needs the environment variable UNSET"),
        ("data_dir=$EMPTY/data", "needs the environment variable EMPTY"),
        ("data_dir=~nobody-here/x", "home directory that doesn't exist"),
        ("data_dir=None", "missing value"),
        ("data_dir= # later", "has no value"),
        ("data_dir=da\u200bta", "invisible character"),
        ("data_dir=gr\ufffd\ufffde", "type it again"),
        ("data_dir=my\xa0data", "invisible character"),
        ("servers=127.0.0.1; 127.0.0.2", "semicolon"),
        ("servers=127.0.0.1,127.0.0.2 and so on", "commas and also spaces"),
        ("log_segment_bytes=10M", "write 10MB for powers of 1000, or 10MiB for 1024"),
        ("max_sessions=20.000", "not a whole number"),
        ("stop_timeout=1,5s", "not a time"),
        ("http_host_names=*.example", "not a list of host names"),
        *((f"snapshot_bandwidth=100{unit}", "looks like bits") for unit in ("Mb/s", " Mbit/s", "Mbps")),
        ("[production]\n[test]", "second section"),
        ("data_dir=a\nDATA_DIR=b", "already set"),
    ],
)
def test_an_ambiguous_value_is_refused_with_its_cause(line, cause):
    assert cause in problem(line)


def test_a_file_of_a_windows_editor_is_read(tmp_path):
    (tmp_path / "raft.conf").write_text("rpc_port=4000\r\n# Größe\r\n", "utf-8-sig")
    assert load_config(str(tmp_path / "raft.conf")).rpc_port == 4000


@pytest.mark.parametrize(("encoding", "line"), [("cp1252", 2), ("utf-16", 1), ("utf-16-le", 1)])
def test_a_file_in_another_encoding_is_refused(tmp_path, encoding, line):
    (path := tmp_path / "raft.conf").write_text("rpc_port=4000\ndata_dir=größe", encoding)
    with pytest.raises(ExceptionGroup) as caught:
        load_config(str(path))
    assert [*map(str, caught.value.exceptions)] == [f"{path}: line {line} isn't UTF-8; save the file as UTF-8"]


@pytest.mark.parametrize("name", ["~/x", '"d"', "data ; fast disk", "data;", "$HOME"])
def test_data_in_a_directory_that_an_earlier_release_took_literally_is_not_abandoned(tmp_path, name):
    (tmp_path / name).mkdir(parents=True)
    (tmp_path / name / "raft.state").touch()
    refusal = problem(f"data_dir={name}", path=str(tmp_path / "raft.conf"))
    assert f"raft.conf:1: there is data in '{tmp_path / name}'" in refusal


@pytest.mark.parametrize("name", ["Dropbox (Personal)", "C#", "pool,size=1"])
def test_an_existing_absolute_path_needs_no_quotes(tmp_path, name):
    assert "ambiguous" in problem(TXRAFT_DATA_DIR=str(tmp_path / name))
    (tmp_path / name).mkdir()
    (tmp_path / name / "raft.state").touch()
    assert parse(TXRAFT_DATA_DIR=str(tmp_path / name)).data_dir == str(tmp_path / name)


def test_a_log_that_an_earlier_release_took_literally_is_not_abandoned(tmp_path):
    (tmp_path / "log;.0000000000000001").touch()
    assert f"data in '{tmp_path}/log;'" in problem("data_dir=.\nlog_file=log;", path=str(tmp_path / "raft.conf"))


def parse_while_the_import_enters_app(directory, monkeypatch, text, path="raft.conf"):
    (directory / "app").mkdir(exist_ok=True)
    monkeypatch.chdir(directory)
    return parse_config(text, path, machine_name=lambda name: os.chdir(directory / "app") or name)


@pytest.mark.parametrize("path", ["raft.conf", ""])
def test_a_chdir_in_the_state_machines_import_moves_no_path(tmp_path, monkeypatch, path):
    (tmp_path / "app" / "data").mkdir(parents=True)
    (tmp_path / "app" / "data" / "prices.csv").touch()
    config = parse_while_the_import_enters_app(tmp_path, monkeypatch, "data_dir=data\nadmin_token_file=token", path)
    assert (config.data_dir, config.admin_token_file) == (str(tmp_path / "data"), str(tmp_path / "token"))
    assert config.warnings == ()


@pytest.mark.parametrize(("text", "name"), [("data_dir=data", "data"), ("", "raft-data")])
def test_data_that_an_earlier_release_stored_after_a_chdir_is_not_abandoned(tmp_path, monkeypatch, text, name):
    (used := tmp_path / "app" / name).mkdir(parents=True)
    (used / "raft.state").touch()
    with pytest.raises(ExceptionGroup) as caught:
        parse_while_the_import_enters_app(tmp_path, monkeypatch, text)
    [error] = caught.value.exceptions
    assert f"data_dir means '{tmp_path / name}', but there is data in '{used}'" in error.problem


def test_an_absolute_data_dir_is_accepted_after_a_chdir(tmp_path, monkeypatch):
    (tmp_path / "raft.state").touch()
    assert parse_while_the_import_enters_app(tmp_path, monkeypatch, f"data_dir={tmp_path}").data_dir == str(tmp_path)


@pytest.mark.parametrize("path", ["/srv/a ; b", "/srv/a #1", '/srv/"a"', "/srv/ann's;"])
def test_a_path_from_a_program_has_no_comment(path):
    assert parse("", *as_overrides({"data_dir": path})).data_dir == path


def test_keys_of_the_key_value_store_take_the_same_forms():
    options = parse_options(parse('KV_PORT: "7000" # x\nkv_idle_timeout=5min;').machine_options)
    assert (options.port, options.idle_timeout) == (7000, 300_000)


def test_another_plugin_gets_its_keys_as_they_were_written():
    assert parse('state_machine=acme\nacme_DSN="a=$b"; c=d # why').machine_options == {"acme_DSN": '"a=$b"; c=d'}


@pytest.mark.parametrize(
    ("line", "has_warning"),
    [
        ("kv_idle_timeout=300", True),
        ("forward_timeout=30", True),
        ("kv_idle_timeout=300ms", False),
        ("kv_idle_timeout=0", False),
        ("kv_idle_timeout=60000", False),
        ("heartbeat_rate=20", False),
    ],
)
def test_a_time_that_was_probably_meant_as_seconds_gets_a_warning(line, has_warning):
    assert [f"{line} means " in warning for warning in report.warnings(parse(line))] == [True] * has_warning


@pytest.mark.parametrize("override", ["data_dir:mine", "data_dir: mine", "data_dir:mine=", "data_dir:"])
def test_set_with_a_colon_is_refused_without_showing_the_value(override):
    assert problem("", override) == "--set data_dir: 'data_dir ...' is not key=value"


@pytest.mark.parametrize("declared", [None, {"acme_greeting": Key(TEXT, None, "")}])
def test_the_error_for_a_key_of_a_plugin_names_its_missing_prefix(declared):
    with pytest.raises(ExceptionGroup) as caught:
        parse_config("state_machine=acme\ngreeting=hi\nrpc_prt=1", "raft.conf", machine_keys=lambda _: declared)
    own, typo = map(str, caught.value.exceptions)
    assert "acme_greeting" in own and "prefix" in own and "prefix" not in typo


# -- the environment


def test_the_environment_replaces_the_file_and_set_replaces_both():
    config = parse(
        "rpc_port=1\nmax_sessions=1\nsnapshot_keep=1", "rpc_port=3", TXRAFT_RPC_PORT="2", TXRAFT_MAX_SESSIONS="2"
    )
    assert [" ".join(line.split()) for line in report.origins(config)] == [
        "rpc_port=3 # --set rpc_port",
        "max_sessions=2 # TXRAFT_MAX_SESSIONS",
        "snapshot_keep=1 # /etc/raft/raft.conf:3",
    ]


def test_the_secret_of_a_plugin_is_not_shown():
    assert report.origins(parse("state_machine=acme", TXRAFT_ACME_PASSWORD="x"))[1].startswith("acme_password=... ")


def test_a_key_of_the_state_machine_comes_from_the_environment():
    assert parse("kv_port=1", TXRAFT_KV_PORT="2").machine_options == {"kv_port": "2"}


def test_set_without_a_value_removes_a_key():
    config = parse("servers=127.0.0.1\nkv_port=1", "servers=", "rpc_port=", "kv_port=", TXRAFT_RPC_PORT="2")
    assert (config.servers, config.rpc_port, config.machine_options, config.places) == ((), 29922, {}, {})


def test_a_misspelt_variable_is_named():
    assert problem(TXRAFT_DATADIR="/data") == "TXRAFT_DATADIR: unknown variable; did you mean TXRAFT_DATA_DIR?"
    for name in ("TXRAFT_VERSION", "TXRAFT_SECRET"):
        [warning] = parse(**{name: "1"}).warnings
        assert warning.startswith(f"{name}: this variable is ignored")


def test_variables_of_the_key_value_store_do_not_count_for_another_machine():
    config = parse(TXRAFT_STATE_MACHINE="bank", TXRAFT_KV_INTERFACE="0.0.0.0", TXRAFT_KV_ADDRESS="n1:8877")
    assert ([*config.places], config.machine_options, config.warnings) == (["state_machine"], {}, ())
    assert "is a key of the state machine kv" in problem("state_machine=bank\nkv_interface=0.0.0.0")
    assert "kv_interfac" in problem(TXRAFT_KV_INTERFAC="0.0.0.0")


def test_an_empty_variable_is_not_set_but_an_empty_data_dir_is_refused():
    assert parse("rpc_port=1", TXRAFT_RPC_PORT="").rpc_port == 1
    assert "has no value" in problem(TXRAFT_DATA_DIR="")


def test_variables_of_kubernetes_and_of_tests_are_no_keys():
    names = ("SERVICE_HOST", "SERVICE_PORT_KV", "PORT_8877_TCP_ADDR", "KV_SERVICE_PORT", "TEST_KEYS")
    config = parse(**{f"TXRAFT_{name}": "1" for name in names}, TXRAFT_KV_PORT="tcp://10.0.0.1:8877")
    assert (config.places, config.warnings) == ({}, ())


def test_without_a_file_only_a_server_on_loopback_is_a_cluster_of_one():
    assert parse(path="").servers == ("127.0.0.1:29922",)
    assert parse("", "servers=", path="").servers == ()
    assert parse(path="", TXRAFT_INTERFACE="10.0.0.1").servers == ()


# -- names


@pytest.fixture
def hosts(monkeypatch):
    """The only host names that can be resolved."""
    known, real = {}, socket.getaddrinfo
    monkeypatch.setattr(
        socket,
        "getaddrinfo",
        lambda host, port, **more: real(known.get(host, host), port, flags=socket.AI_NUMERICHOST, **more),
    )
    return known


def test_a_server_that_is_not_in_the_list_waits_to_be_added():
    config = parse("servers=10.0.0.1,10.0.0.2,10.0.0.3\ninterface=10.0.0.4")
    assert config.founders == ()
    assert "waits for `raftctl add 10.0.0.4:29922`" in config.warnings[0]
    assert "raftctl add" not in str(parse("servers=10.0.0.1\ninterface=10.0.0.4\nauto_join=yes").warnings)


def test_debians_address_for_the_own_name_is_explained(hosts):
    hosts |= {"n1": "127.0.1.1", "n2": "10.0.0.2"}
    assert problem("interface=n1\nservers=n1,n2").startswith("raft.conf:1: interface=n1 means 127.0.1.1 on this host")
    assert "127.0.1.1" in parse("interface=n1").warnings[0]
    assert "kv_interface=n1 means 127.0.1.1" in report.warnings(parse("kv_interface=n1"))[0]
    assert parse("interface=n1\nservers=n1,n2\nrpc_bind_ip=0.0.0.0").warnings == ()


def test_listening_only_on_ipv4_gets_a_warning_if_the_own_name_has_only_ipv6(hosts):
    hosts |= {"n1": "fd00::1"}
    assert "change 0.0.0.0 to ::" in parse("interface=n1\nrpc_bind_ip=0.0.0.0").warnings[0]
    assert parse("interface=n1\nrpc_bind_ip=::").warnings == ()


def test_an_own_name_that_is_not_in_dns_is_an_error_of_its_own(hosts):
    with pytest.raises(ExceptionGroup) as caught:
        parse("interface=n1")
    assert [type(error) for error in caught.value.exceptions] == [NotInDns]


def test_a_configuration_from_a_pipe_can_be_loaded_again(tmp_path):
    """`twistd` loads it more than once."""
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    writing = threading.Thread(target=pipe.write_text, args=["servers=127.0.0.1:7001\nrpc_port=7001\n"], daemon=True)
    writing.start()
    first = load_config(str(pipe))
    writing.join()
    pipe.unlink()
    assert load_config(str(pipe)).rpc_port == first.rpc_port == 7001
