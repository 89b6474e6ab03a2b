"""Release 0.2 ignored the environment. So scripts and clients may have their own variables such as TXRAFT_SERVER."""

from __future__ import annotations

import pytest

from tests.support.processes import TWISTD, ask, free_ports, started, terminate, wait_until
from txraft.config.reading import parse_config

IGNORED = "TXRAFT_SERVER: this variable is ignored, because there is no key server"


def parse(home, text, *overrides, **variables):
    return parse_config(text, str(home / "raft.conf"), overrides, environ=variables)


def give_data(directory):
    directory.mkdir()
    (directory / "raft.state").write_bytes(b"a server has started here")


def test_the_variable_still_replaces_a_value_that_would_be_refused(tmp_path):
    assert parse(tmp_path, "data_dir={{ data_dir }}", TXRAFT_DATA_DIR="other").warnings == ()


@pytest.mark.parametrize(
    ("text", "overrides", "variables"),
    [("servers=127.0.0.1", (), {}), ("", ("servers=127.0.0.1",), {}), ("", (), {"TXRAFT_SERVERS": "127.0.0.1"})],
    ids=["file", "--set", "variable"],
)
def test_the_variable_of_a_client_is_ignored_if_servers_is_set(tmp_path, text, overrides, variables):
    config = parse(tmp_path, text, *overrides, TXRAFT_SERVER="10.0.0.1:8877", **variables)
    assert (config.servers, config.warnings, "server" in config.places) == (("127.0.0.1:29922",), (IGNORED,), False)


def test_it_is_ignored_if_the_server_has_data_and_else_refused(tmp_path):
    with pytest.raises(ExceptionGroup) as caught:
        parse(tmp_path, "data_dir=data", TXRAFT_SERVER="10.0.0.1,10.0.0.2")
    [error] = caught.value.exceptions
    assert str(error).startswith("TXRAFT_SERVER: unknown variable; did you mean TXRAFT_SERVERS?")
    give_data(tmp_path / "data")
    assert parse(tmp_path, "data_dir=data", TXRAFT_SERVER="10.0.0.1,10.0.0.2").warnings == (IGNORED,)


def test_the_refusal_does_not_tell_a_server_that_should_join_to_set_servers(tmp_path):
    """If it listed only itself, it would begin a cluster of its own."""
    with pytest.raises(ExceptionGroup) as caught:
        parse(tmp_path, "", TXRAFT_SERVER="10.0.0.1:8877")
    [error] = caught.value.exceptions
    assert str(error).endswith("If it is for another program, unset it for this server's first start")


@pytest.mark.parametrize(("text", "variables"), [("server=a", {}), ("", {"TXRAFT_DATADIR": "a"})])
def test_other_typos_are_still_refused(tmp_path, text, variables):
    give_data(tmp_path / "raft-data")
    with pytest.raises(ExceptionGroup):
        parse(tmp_path, f"servers=127.0.0.1\n{text}", **variables)


@pytest.mark.full
@pytest.mark.process
def test_a_real_server_starts_with_the_variable_and_warns(tmp_path, stack):
    rpc_port, admin_port, port = free_ports(3)
    settings = ["servers=127.0.0.1", f"rpc_port={rpc_port}", f"http_server_port={admin_port}", f"kv_port={port}"]
    (tmp_path / "raft.conf").write_text("\n".join([*settings, "data_dir=data"]))
    serve = [*TWISTD, "-n", "--pidfile=", "raftcore", "--config", "raft.conf"]
    first = stack.enter_context(started(["env", f"TXRAFT_SERVER=127.0.0.1:{port}", *serve], tmp_path))
    wait_until(lambda: ask(port, "set a 1").startswith("OK"), "the server takes writes")
    terminate(first)
    assert IGNORED in (tmp_path / "output").read_text()
