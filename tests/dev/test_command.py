"""`raftctl dev`: a cluster on this machine."""

from __future__ import annotations

import contextlib
import io
import os
import pathlib
import re
import signal
import socket
import sys
import tempfile
import textwrap
from types import SimpleNamespace

import pytest
import redis
from twisted.trial.unittest import SynchronousTestCase

from tests.support.plugin_rollouts import ask as ask_shop
from tests.support.plugin_rollouts import plugin_shop
from tests.support.processes import RAFTCTL, ROOT, ask, free_base_port, leads, run, started, terminate, wait_until
from txraft.admin.cli.raftctl import main
from txraft.config.reading import parse_config
from txraft.dev.command import config_text, find_checked, write_configurations
from txraft.dev.ports import plan_servers, with_api_ports, with_plugin_ports
from txraft.frontend import Plugin
from txraft.frontend.options import TEXT, Key
from txraft.net.client_tls import make_context

KV = find_checked("kv")


def test_each_server_gets_the_next_api_port_that_is_free(monkeypatch):
    monkeypatch.setattr("txraft.dev.ports.why_taken", lambda port: "in use" if port in (8081, 9300) else "")

    def ports(base_port, *settings):
        return [each.ports.get("api_port", 0) for each in with_api_ports(plan_servers("d", 3, base_port), settings)]

    assert (ports(8877), ports(9000)) == ([8080, 8082, 8083], [9301, 9302, 9303])
    assert (ports(8877, "api_port=8876"), ports(8877, "api_port=off")) == ([8876, 8880, 8881], [0, 0, 0])
    with pytest.raises(ValueError, match="api_port=8081 is in use"):
        ports(8877, "api_port=8081")


def zone_ports(*settings, shared=(), count=3, **defaults):
    plugin = Plugin()
    plugin.name = "zone"
    plugin.keys = {name: Key(TEXT, default, "") for name, default in defaults.items()} or None
    servers = with_plugin_ports(plan_servers("d", count, 8877), plugin, settings, shared)
    return {title: [each.columns[title] for each in servers] for title in [*servers[0].columns][:-2]}


def test_each_port_key_of_a_plugin_counts_up_unless_it_is_shared(monkeypatch):
    monkeypatch.setattr("txraft.dev.ports.why_taken", lambda port: "in use" if port in (83, 5432) else "")
    clients = {"clients": [8877, 8878, 8879]}
    others = "zone_limit=80", "zone_old_port=off", "metrics_port=90", "zone_db_port=5432"
    assert zone_ports("zone_a_port=80", "zone_b_port = 81", *others, shared=["ZONE_DB_PORT"]) == clients | {
        "zone_a_port": [80, 82, 84],
        "zone_b_port": [81, 85, 86],
    }
    declared = {"zone_port": "53", "zone_a_port": "70", "zone_b_port": None}
    assert zone_ports(**declared) == clients | {"zone_a_port": [70, 71, 72]}
    assert zone_ports("zone_port=8878", "ZONE_A_PORT=off", **declared) == {"zone_port": [8878, 8879, 8880]}
    assert zone_ports(zone_a_port="70") == {"zone_a_port": [70, 71, 72]}
    assert zone_ports("zone_db_port=5432", count=1) == {"clients": [8877], "zone_db_port": [5432]}
    with pytest.raises(ValueError, match=r"zone_db_port=5432: in use; .* add --shared-port zone_db_port"):
        zone_ports("zone_db_port=5432")
    with pytest.raises(ValueError, match=r"--shared-port db_port .*; use zone_db_port"):
        zone_ports("zone_db_port=5432", shared=["db_port"])


class PlanTests(SynchronousTestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.directory = directory.name

    def test_no_two_servers_share_a_port(self) -> None:
        servers = plan_servers("raft-dev", 99, 8877)
        ports = [port for each in servers for port in (each.client_port, each.rpc_port, each.http_port)]
        self.assertEqual(len(set(ports)), 3 * 99)

    def test_a_node_count_or_port_out_of_range_is_refused(self) -> None:
        for count, base_port in ((0, 8877), (100, 8877), (3, 0), (3, 65535)):
            self.assertRaises(ValueError, plan_servers, "raft-dev", count, base_port)

    def test_the_configurations_are_valid_and_form_one_cluster(self) -> None:
        servers = plan_servers(self.directory, 3, 8877)
        configs = [parse_config(config_text(server, servers, "kv", KV), server.config_path) for server in servers]
        self.assertEqual(len({config.cluster_id for config in configs}), 1)
        self.assertEqual(configs[0].servers, tuple(config.server_id for config in configs))
        self.assertEqual([config.machine_options["kv_port"] for config in configs], ["8877", "8878", "8879"])
        self.assertEqual(len({config.data_dir for config in configs}), 3)

    def test_a_second_run_reuses_the_configurations(self) -> None:
        servers = plan_servers(self.directory, 3, 8877)
        write_configurations(self.directory, servers, "kv", KV)
        write_configurations(self.directory, servers, "kv", KV)
        self.assertEqual(sorted(os.listdir(self.directory)), ["certs", "n1", "n2", "n3"])

    def test_a_cluster_of_an_earlier_version_stays_without_encryption(self) -> None:
        [server] = plan_servers(self.directory, 1, 8877)
        text = config_text(server, [server], "kv", KV, encrypts=False)
        path = pathlib.Path(server.config_path)
        path.parent.mkdir()
        path.write_text(text)
        write_configurations(self.directory, [server], "kv", KV)
        self.assertEqual((path.read_text(), os.listdir(self.directory)), (text, ["n1"]))

    def test_a_cluster_with_the_comment_of_an_earlier_release_is_reused(self) -> None:
        [server] = plan_servers(self.directory, 1, 8877)
        write_configurations(self.directory, [server], "kv", KV)
        path = pathlib.Path(server.config_path)
        comment = "# Written by raftctl dev. Every key is explained in the raft.conf that comes with txraft.\n"
        path.write_text(text := comment + path.read_text().partition("\n")[2])
        write_configurations(self.directory, [server], "kv", KV)
        self.assertEqual(path.read_text(), text)

    def test_a_cluster_is_reused_without_the_hint_on_replays_or_with_its_key(self) -> None:
        [server] = plan_servers(self.directory, 1, 8877)
        write_configurations(self.directory, [server], "kv", KV)
        path = pathlib.Path(server.config_path)
        written = path.read_text()
        for text in written.partition("# Only a plugin")[0], written.replace("#max_replay", "max_replay"):
            self.assertNotEqual(text, written)
            path.write_text(text)
            write_configurations(self.directory, [server], "kv", KV)
            self.assertEqual(path.read_text(), text)

    def test_the_directory_of_another_cluster_is_not_changed(self) -> None:
        write_configurations(self.directory, plan_servers(self.directory, 3, 8877), "kv", KV)
        for count, base_port, tls in ((2, 8877, False), (5, 8877, False), (3, 9000, False), (3, 8877, True)):
            servers = plan_servers(self.directory, count, base_port)
            self.assertRaises(ValueError, write_configurations, self.directory, servers, "kv", KV, tls)
        self.assertEqual(sorted(os.listdir(self.directory)), ["certs", "n1", "n2", "n3"])

    def test_a_refused_option_is_one_line_and_exit_status_1(self) -> None:
        said = io.StringIO()
        with contextlib.redirect_stderr(said):
            self.assertEqual(main(["dev", "--nodes", "0"]), 1)
        self.assertEqual(said.getvalue(), "raftctl: --nodes 0 is out of range; use 1 to 99\n")


def command(base_port: int, nodes: int, *more: str) -> list[str]:
    arguments = ["dev", "--nodes", str(nodes), "--base-port", str(base_port), "--dir", "cluster", *more]
    return [sys.executable, "-m", "txraft.admin.cli.raftctl", *arguments]


def output(directory: pathlib.Path) -> str:
    return (directory / "output").read_text()


def leader_port(base_port: int) -> int:
    return next((port for port in range(base_port, base_port + 3) if leads(port)), 0)


@pytest.mark.full
@pytest.mark.process
def test_a_cluster_starts_survives_a_killed_leader_and_resumes(tmp_path: pathlib.Path) -> None:
    base_port = free_base_port()
    with started(command(base_port, 3), tmp_path) as raftctl:
        wait_until(lambda: "The cluster is ready" in output(tmp_path), "the table")
        address = r"127\.0\.0\.1:\d+ +"
        rows = re.findall(rf"(?m)^(n\d)  +(leader|follower) +(?:{address}){{3}}(\d+)$", output(tmp_path))
        assert [row[0] for row in rows] == ["n1", "n2", "n3"]
        assert output(tmp_path).splitlines()[2].startswith("n1 "), "the table comes first"
        context = make_context(str(tmp_path / "cluster" / "certs" / f"127.0.0.1:{base_port + 100}"))
        assert context is not None
        with socket.create_connection(("127.0.0.1", base_port + 101)) as link, context.wrap_socket(link) as encrypted:
            assert encrypted.version() == "TLSv1.3"
        [leader] = [row for row in rows if row[1] == "leader"]
        # On a busy machine, there can be another election at any time, here and below.
        wait_until(lambda: ask(leader_port(base_port), "set fruit apple").startswith("OK"), "a leader")
        os.kill(int(leader[2]), signal.SIGKILL)
        wait_until(lambda: f"raftctl: {leader[0]} was killed by signal 9" in output(tmp_path), "the news")
        assert f"--config cluster/{leader[0]}/raft.conf" in output(tmp_path)
        wait_until(lambda: ask(leader_port(base_port), "get fruit") == "OK apple", "another leader")
        raftctl.send_signal(signal.SIGINT)
        assert raftctl.wait(30) == 1, "one server ended by itself"
    with started(command(base_port, 3), tmp_path) as raftctl:
        wait_until(lambda: output(tmp_path).count("The cluster is ready") == 2, "the second table")
        wait_until(lambda: ask(leader_port(base_port), "get fruit") == "OK apple", "what was there before")
        assert terminate(raftctl) in (0, -signal.SIGTERM)
    assert "link to" not in output(tmp_path)
    assert (tmp_path / "cluster" / "n2" / "server.log").read_text().count("listening on") == 2
    assert [ask(port, "get x") for port in range(base_port, base_port + 3)] == ["", "", ""]


@pytest.mark.full
@pytest.mark.process
def test_a_port_in_use_is_one_line_and_nothing_is_written(tmp_path: pathlib.Path) -> None:
    """Another cluster on this port could answer instead of the one that can't start."""
    base_port = free_base_port()
    with socket.create_server(("127.0.0.1", base_port)), started(command(base_port, 1), tmp_path) as raftctl:
        assert raftctl.wait(30) == 1
    said = f"raftctl: port {base_port}, for n1: Address already in use; free it, or choose another --base-port\n"
    assert output(tmp_path) == said
    assert os.listdir(tmp_path) == ["output"]


@pytest.mark.full
@pytest.mark.process
def test_a_cluster_with_an_admin_token_is_seen_to_be_ready(tmp_path: pathlib.Path) -> None:
    token = tmp_path / "token"
    token.write_text("a-secret-of-enough-characters")
    token.chmod(0o600)
    with started(command(free_base_port(), 1, "--set", f"admin_token_file={token}"), tmp_path):
        wait_until(lambda: "n1  leader" in output(tmp_path), "the table is shown")


@pytest.mark.full
@pytest.mark.process
def test_a_failed_start_is_reported_with_exit_status_1(tmp_path: pathlib.Path) -> None:
    base_port = free_base_port()
    (tmp_path / "cluster" / "n1").mkdir(parents=True)
    (tmp_path / "cluster" / "n1" / "raft-data").write_text("a file stands in the way")
    with started(command(base_port, 1), tmp_path) as raftctl:
        assert raftctl.wait(30) == 1
    assert "raftctl: n1 exited with status 1" in output(tmp_path)
    assert "n1| " in output(tmp_path)


@pytest.mark.full
@pytest.mark.process
@pytest.mark.parametrize("options", [(), ("--tls",)])
def test_a_typed_machine_is_served_and_called_as_the_output_shows(
    tmp_path: pathlib.Path, options: tuple[str, ...]
) -> None:
    (tmp_path / "bank.py").write_text((ROOT / "examples" / "bank" / "bank.py").read_text())
    with started(command(free_base_port(), 1, "--machine", "bank:Bank", *options), tmp_path):
        wait_until(lambda: "The cluster is ready" in output(tmp_path), "the table")
        [shown] = re.findall(r"(?m)^Call it from Python, in this directory:\n\n((?:    .*\n|\n)+)", output(tmp_path))
        program = textwrap.dedent(shown).replace("(...)", '("ann", 20)')
        called = run([sys.executable, "-c", program], tmp_path)
        assert called.stdout == "20\n", (program, called.stderr)


@pytest.mark.full
@pytest.mark.process
def test_with_tls_the_output_shows_how_clients_and_operators_connect(tmp_path: pathlib.Path) -> None:
    base_port = free_base_port()
    with started(command(base_port, 1, "--tls"), tmp_path):
        wait_until(lambda: "The cluster is ready" in output(tmp_path), "the table")
        [words] = [line.split() for line in output(tmp_path).splitlines() if "redis-cli" in line]
        # redis-cli may not be installed, or not with TLS.
        port, *files = (words[words.index(option) + 1] for option in ("-p", "--cacert", "--cert", "--key"))
        authority, certificate, key = (str(tmp_path / file) for file in files)
        encryption = {"ssl_ca_certs": authority, "ssl_certfile": certificate, "ssl_keyfile": key}
        with redis.Redis(port=int(port), ssl=True, **encryption) as client:
            assert client.set("fruit", "apple")
        assert ask(base_port, "get fruit") == "", "clients need a certificate"
        [shown] = re.findall(r"Look at it with `raftctl (.*?)`", output(tmp_path))
        members = run([*RAFTCTL, *shown.split()], tmp_path)
        assert (members.returncode, "leader" in members.stdout) == (0, True), members.stderr
        assert run([*RAFTCTL, *shown.split()[:3]], tmp_path).returncode == 1


def test_a_command_that_reads_the_clock_is_refused_with_its_line(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    source = (ROOT / "examples" / "bank" / "bank.py").read_text().replace("class Bank", "import time\n\nclass Bank")
    (tmp_path / "hasty.py").write_text(source.replace("        if amount < 0:", "        if time.time() < 0:"))
    monkeypatch.syspath_prepend(tmp_path)
    assert main(["dev", "--machine", "hasty:Bank", "--dir", str(tmp_path / "cluster")]) == 1
    assert re.fullmatch(
        r"raftctl: hasty.py:\d+: Bank.deposit uses time.time, .*; use self.now\nCorrect the code, or .*\n",
        capsys.readouterr().err,
    )
    assert not (tmp_path / "cluster").exists()


@pytest.mark.full
@pytest.mark.process
def test_a_plugin_with_two_ports_serves_on_those_in_the_table(tmp_path):
    second = """
    def front_end(self, host, machine, options):
        for key in "shop_port", "shop_web_port":
            port(host, machine, {"shop_port": options[key]}).setServiceParent(host)
    """
    (tmp_path / "shop.py").write_text(plugin_shop(members='service_keys = {"shop_web_port"}', ports=second.rstrip()))
    more = "--machine", "shop:Shop", "--set", f"shop_web_port={free_base_port()}"
    with started(command(free_base_port(), 2, *more), tmp_path) as raftctl:
        wait_until(lambda: "The cluster is ready" in output(tmp_path), "the table")
        assert re.search("role +clients +shop_web_port +servers", output(tmp_path))
        ports = re.findall(r"(?m)^n\d +\w+ +\S+ +127.0.0.1:(\d+)", output(tmp_path))
        answers = [ask_shop(SimpleNamespace(client_port=int(port)), f"order {port}") for port in ports]
        assert answers == [[1, "3"], [2, "3"]]
        terminate(raftctl)
