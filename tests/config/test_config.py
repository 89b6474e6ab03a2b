"""Reading raft.conf: values, defaults and error messages."""

from __future__ import annotations

import os
import pathlib
import re
import tempfile

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.support.config import parse, problems_of
from txraft.config import report
from txraft.config.keys import KEYS, Config, cluster_id_of
from txraft.config.reading import load_config, parse_config
from txraft.config.reference import render_reference
from txraft.errors import ConfigError
from txraft.kv.options import OPTIONS

ROOT = pathlib.Path(__file__).parents[2]


class SyntaxTests(SynchronousTestCase):
    def test_comments_blank_lines_and_spaces_are_ignored(self) -> None:
        config = parse("\n# first\n   # second\n\n  rpc_port  =  4000  \n\nheartbeat_rate=20\n\n")
        self.assertEqual((config.rpc_port, config.heartbeat_rate), (4000, 20))

    def test_lines_may_end_in_crlf(self) -> None:
        self.assertEqual(parse("rpc_port=4000\r\nheartbeat_rate=20\r\n").heartbeat_rate, 20)

    def test_a_line_without_equals_sign_is_an_error(self) -> None:
        self.assertEqual(problems_of("\nrpc_port 4000"), ["raft.conf:2: 'rpc_port ...' is not key=value"])
        self.assertEqual(problems_of("x" * 99), [f"raft.conf:1: '{'x' * 80} ...' is not key=value"])

    def test_an_unknown_key_is_an_error_that_suggests_a_similar_one(self) -> None:
        self.assertEqual(
            problems_of("# x\n\nmin_election_timout=100"),
            ["raft.conf:3: unknown key min_election_timout; did you mean min_election_timeout?"],
        )

    def test_an_unknown_key_without_a_similar_one_gets_no_suggestion(self) -> None:
        self.assertEqual(problems_of("zzz=1"), ["raft.conf:1: unknown key zzz"])

    def test_an_error_for_a_repeated_key_names_both_lines(self) -> None:
        self.assertEqual(
            problems_of("rpc_port=1\nrpc_port=2"),
            ["raft.conf:2: rpc_port is already set at /etc/raft/raft.conf:1; remove one line"],
        )

    def test_every_problem_is_reported(self) -> None:
        self.assertEqual(len(problems_of("a=1\nb\nrpc_port=x\nfsync=maybe")), 4)


class ValueTests(SynchronousTestCase):
    def test_an_error_shows_the_line_the_value_and_what_to_use(self) -> None:
        cases = {
            "rpc_port=99999": "is not a port; use 1 to 65535",
            "rpc_port=": "is not a port; use 1 to 65535",
            "manhole_port=yes": "is not a port; use 1 to 65535, or off",
            "heartbeat_rate=0": "is too small; use 1ms to 1h",
            "heartbeat_rate=-1": "is too small; use 1ms to 1h",
            "heartbeat_rate=3600001": "is too large; use 1ms to 1h",
            "heartbeat_rate=0.5ms": "is not a time in whole milliseconds; use 1ms to 1h, such as 150ms, 1.5s or 2min",
            "heartbeat_rate=8٠": "is not a time in whole milliseconds; use 1ms to 1h, such as 150ms, 1.5s or 2min",
            "snapshot_keep=0": "is too small; use 1 to 1000",
            "fsync=maybe": "is not valid; use yes or no",
            "manhole_mode=perl": "is not valid; use admin or python",
            "data_dir=": "has no value; add one, or remove the line",
            "servers=a,,b": "has an empty address; write one comma between two addresses",
            "rpc_bind_ip=eth0": "is not an IP address; use one such as 10.0.0.1",
            "manhole_bind_ip=10.0.0.1": (
                "is not a loopback address; use 127.0.0.1 or ::1, because telnet isn't encrypted"
            ),
            "servers=": "has no value; add one, or remove the line",
            "cluster_name=a b": "is not a name; use 1 to 64 of the characters A-Z a-z 0-9 _ . -",
            "log_segment_bytes=1,5 MB": "is not a size; use 4 KiB to 1024 GiB, such as 4096, 64 KiB or 1.5 MB",
            "log_segment_bytes=1 KiB": "is too small; use 4 KiB to 1024 GiB",
        }
        for line, problem in cases.items():
            self.assertEqual(problems_of(line), [f"raft.conf:1: {line} {problem}"])

    def test_sizes_take_binary_suffixes(self) -> None:
        config = parse("max_message_bytes=8 MiB\nmax_append_bytes=512KiB\nmax_uncommitted_bytes=1 GiB")
        self.assertEqual(config.max_message_bytes, 8 << 20)
        self.assertEqual(config.max_append_bytes, 512 << 10)
        self.assertEqual(config.max_uncommitted_bytes, 1 << 30)

    def test_the_command_line_replaces_values_of_the_file(self) -> None:
        self.assertEqual(parse("rpc_port=1000", "rpc_port=2000").rpc_port, 2000)

    def test_an_error_of_the_command_line_names_its_option(self) -> None:
        self.assertEqual(problems_of("", "rpc_prt=1"), ["--set rpc_prt: unknown key rpc_prt; did you mean rpc_port?"])
        self.assertEqual(
            problems_of("", "rpc_port=x"),
            ["--set rpc_port: rpc_port=x is not a port; use 1 to 65535"],
        )
        self.assertEqual(problems_of("", "rpc_port"), ["--set rpc_port: 'rpc_port' is not key=value"])

    def test_raftcores_keys_keep_their_defaults(self) -> None:
        config = parse("")
        self.assertEqual(
            (config.min_election_timeout, config.max_election_timeout, config.heartbeat_rate, config.rpc_port),
            (150, 300, 80, 29922),
        )
        self.assertEqual((config.election_rpc_timeout, config.heartbeat_rpc_timeout), (70, 70))
        self.assertEqual((config.server_catch_up_rounds, config.http_server_port), (10, 29998))

    def test_a_server_needs_an_address_that_others_can_reach(self) -> None:
        problem = "'0.0.0.0' means all addresses of a host: name the one that other servers can reach"
        self.assertEqual(problems_of("servers=127.0.0.1,0.0.0.0"), [f"raft.conf:1: servers: {problem}"])
        self.assertEqual(problems_of("server_id=0.0.0.0"), [f"raft.conf:1: server_id: {problem}"])


class RuleTests(SynchronousTestCase):
    def test_two_services_may_have_the_same_port_on_different_addresses(self) -> None:
        config = parse("interface=127.0.0.2\nhttp_server_port=29922\nservers=127.0.0.2")
        self.assertEqual((config.http_server_port, config.rpc_port), (29922, 29922))

    def test_an_error_between_two_keys_shows_the_line_and_both_values(self) -> None:
        cases = {
            "min_election_timeout=400": "min_election_timeout=400 must be less than max_election_timeout=300",
            "min_election_timeout=300": "min_election_timeout=300 must be less than max_election_timeout=300",
            "max_election_timeout=100": "min_election_timeout=150 must be less than max_election_timeout=100",
            "heartbeat_rate=150": "heartbeat_rate=150 must be less than min_election_timeout=150",
            "fsync=no": "fsync=no can lose acknowledged writes; add accept_data_loss=yes",
            "http_bind_ip=0.0.0.0": "http_bind_ip=0.0.0.0 lets other hosts connect, so it needs admin_token_file",
            "monitor_token_file=/x": "monitor_token_file=/x has no effect, because operators need no token",
            "max_append_bytes=4 MiB\nmax_message_bytes=4 MiB": (
                "max_append_bytes=4194304 must be at least 4 KiB less than max_message_bytes=4194304"
            ),
            "max_command_bytes=16 MiB": (
                "max_command_bytes=16777216 must be at least 4 KiB less than max_message_bytes=16777216"
            ),
            "max_uncommitted_bytes=1 MiB": (
                "max_command_bytes=1048576 must be at least 4 KiB less than max_uncommitted_bytes=1048576"
            ),
            "max_inflight_bytes=1 KiB": "max_append_bytes=1048576 must not be more than max_inflight_bytes=1024",
            "http_server_port=29922": "rpc_port=29922 and http_server_port=29922 are the same port on the same address",
            "manhole_port=29998\nmanhole_password_file=passwords\nhttp_bind_ip=0.0.0.0\nadmin_token_file=token": (
                "http_server_port=29998 and manhole_port=29998 are the same port on the same address"
            ),
            "max_peer_queue_bytes=15 MiB": (
                "max_message_bytes=16777216 must not be more than max_peer_queue_bytes=15728640"
            ),
        }
        for text, problem in cases.items():
            found = problems_of(text)
            self.assertEqual(len(found), 1, found)
            self.assertTrue(found[0].startswith(f"raft.conf:1: {problem}"), found)

    def test_the_state_file_cannot_have_the_name_of_a_log_file(self) -> None:
        """Otherwise it would overwrite entries that were acknowledged."""
        for name in ("raft.log.0000000000000001", "raft.log.next.tmp"):
            (problem,) = problems_of(f"core_map_file={name}")
            self.assertRegex(
                problem,
                f"raft.conf:1: core_map_file=.*/{name} conflicts with the log files of log_file=.*/raft.log;",
            )
        self.assertTrue(parse("core_map_file=raft.log.state").core_map_file.endswith("/raft.log.state"))

    def test_no_two_keys_can_name_the_same_file(self) -> None:
        for line, other in (
            ("core_map_file=lock", "data_dir"),
            ("core_map_file=lock/state", "data_dir"),
            ("core_map_file=snapshots", "snapshot_dir"),
            ("snapshot_dir=lock", "data_dir"),
            ("snapshot_dir=raft.state.tmp", "core_map_file"),
            ("manhole_host_key=raft.state", "core_map_file"),
            ("manhole_host_key=lock", "data_dir"),
        ):
            (problem,) = problems_of(line)
            self.assertIn(" conflicts with the files of ", problem)
            self.assertIn(f"{other}=", problem)
        self.assertIn("conflicts with the log files", problems_of("core_map_file=raft.log.next")[0])
        self.assertTrue(parse("snapshot_dir=.\ncore_map_file=state/raft").snapshot_dir)

    def test_fsync_can_be_off_if_data_loss_is_accepted(self) -> None:
        self.assertFalse(parse("fsync=no\naccept_data_loss=yes").fsync)
        self.assertTrue(parse("").fsync)


class IdentityTests(SynchronousTestCase):
    def test_an_address_without_a_port_means_rpc_port(self) -> None:
        config = parse("rpc_port=4000\nservers=127.0.0.1, 127.0.0.2:5000, [::1]")
        self.assertEqual(config.server_id, "127.0.0.1:4000")
        self.assertEqual(config.servers, ("127.0.0.1:4000", "127.0.0.2:5000", "[::1]:4000"))

    def test_the_rpc_port_listens_only_on_the_servers_own_address(self) -> None:
        self.assertEqual(parse("interface=127.0.0.3").rpc_bind_ip, "127.0.0.3")
        self.assertEqual(parse("rpc_bind_ip=0.0.0.0").rpc_bind_ip, "0.0.0.0")

    def test_a_list_without_this_server_is_an_error(self) -> None:
        self.assertEqual(
            problems_of("\nservers=10.0.0.1,10.0.0.2"),
            [
                "raft.conf:2: servers=10.0.0.1:29922,10.0.0.2:29922 doesn't contain this server; "
                "add 127.0.0.1:29922, or correct `interface`",
            ],
        )

    def test_a_server_that_has_started_before_ignores_a_list_without_it(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            pathlib.Path(directory, "raft.state").touch()
            config = parse(f"servers=10.0.0.1,10.0.0.2\ndata_dir={directory}")
        self.assertEqual((config.founders, config.cluster_id), ((), ""))

    def test_a_server_that_is_in_the_list_twice_is_an_error(self) -> None:
        self.assertEqual(
            problems_of("servers=127.0.0.1,127.0.0.1:29922"),
            ["raft.conf:1: servers: 127.0.0.1:29922 is in the list more than once"],
        )
        self.assertIn("127.0.0.1:29922 is in the list more than once", problems_of("servers=127.0.0.1,localhost")[0])

    def test_an_invalid_address_is_an_error(self) -> None:
        for line in ("servers=127.0.0.1,10.0.0.1:99999", "interface=no.such.host.invalid"):
            found = problems_of(line)
            self.assertEqual(len(found), 1, found)
            self.assertTrue(found[0].startswith(f"raft.conf:1: {line.partition('=')[0]}: "), found)

    def test_a_server_that_has_moved_keeps_its_id(self) -> None:
        config = parse("interface=127.0.0.2\nrpc_port=1234\nserver_id=Old.Example\nservers=old.example,127.0.0.3")
        self.assertEqual((config.server_id, config.interface, config.rpc_port), ("old.example:1234", "127.0.0.2", 1234))
        self.assertEqual(problems_of("server_id=a b")[0][:22], "raft.conf:1: server_id")

    def test_a_server_without_a_list_has_no_cluster_yet(self) -> None:
        config = parse("")
        self.assertEqual((config.servers, config.cluster_id), ((), ""))

    def test_the_cluster_id_does_not_depend_on_the_order_of_the_list(self) -> None:
        self.assertEqual(cluster_id_of("x", ["a:1", "b:2"]), cluster_id_of("x", ["b:2", "a:1"]))
        self.assertRegex(cluster_id_of("x", ["a:1"]), r"^[0-9a-f]{32}$")

    def test_clusters_with_different_names_or_members_have_different_ids(self) -> None:
        ids = {cluster_id_of("x", ["a:1"]), cluster_id_of("y", ["a:1"]), cluster_id_of("x", ["a:1", "b:1"])}
        self.assertEqual(len(ids), 3)


class PathTests(SynchronousTestCase):
    def test_relative_paths_start_at_the_directory_of_the_file(self) -> None:
        config = parse("data_dir=here/data\nlog_file=log/raft.log")
        self.assertEqual(config.data_dir, "/etc/raft/here/data")
        self.assertEqual(config.log_file, "/etc/raft/here/data/log/raft.log")
        self.assertEqual(config.core_map_file, "/etc/raft/here/data/raft.state")

    def test_absolute_paths_stay_unchanged(self) -> None:
        config = parse("data_dir=/var/x\nlog_file=/fast/raft.log")
        self.assertEqual((config.data_dir, config.log_file), ("/var/x", "/fast/raft.log"))

    def test_other_special_characters_are_part_of_a_path(self) -> None:
        self.assertEqual(parse("data_dir=/srv/a b's/~old/$").data_dir, "/srv/a b's/~old/$")

    def test_a_missing_file_is_one_line(self) -> None:
        with pytest.raises(ExceptionGroup) as caught:
            load_config("/no/such/raft.conf")
        self.assertEqual(
            [str(error) for error in caught.value.exceptions],
            ["/no/such/raft.conf: can't read this file: No such file or directory; `raftctl init` writes one"],
        )

    def test_a_file_that_is_not_text_is_one_line(self) -> None:
        with tempfile.NamedTemporaryFile() as file, pytest.raises(ExceptionGroup) as caught:
            pathlib.Path(file.name).write_bytes(b"rpc_port=1\n\xff\0\n")
            load_config(file.name)
        self.assertEqual(
            [error.problem for error in caught.value.exceptions],
            ["line 2 isn't UTF-8; save the file as UTF-8"],
        )


class MachineOptionTests(SynchronousTestCase):
    def test_keys_with_the_machines_prefix_belong_to_the_machine(self) -> None:
        config = parse("state_machine=counter\ncounter_port=1\ncounter_x=y")
        self.assertEqual(config.machine_options, {"counter_port": "1", "counter_x": "y"})

    def test_keys_of_another_machine_are_unknown(self) -> None:
        self.assertEqual(
            problems_of("state_machine=counter\nkv_zone=1"),
            [
                "raft.conf:2: kv_zone is a key of the state machine kv, but state_machine is counter; correct "
                "state_machine, or remove this line"
            ],
        )

    def test_the_prefix_is_the_plugins_name(self) -> None:
        config = parse_config("state_machine=a.b:c\nacme_x=1", "raft.conf", (), lambda wanted: "acme")
        self.assertEqual(config.machine_options, {"acme_x": "1"})

    def test_an_unknown_machine_is_an_error_at_its_line(self) -> None:
        def refuse(wanted: str) -> str:
            raise ConfigError(f"no {wanted}")

        with pytest.raises(ExceptionGroup) as caught:
            parse_config("\nstate_machine=abc\nabc_x=1", "raft.conf", (), refuse)
        self.assertEqual([str(error) for error in caught.value.exceptions], ["raft.conf:2: no abc"])

    def test_an_unknown_machine_is_the_only_error(self) -> None:
        def refuse(wanted: str) -> str:
            raise ConfigError(f"no {wanted}")

        with pytest.raises(ExceptionGroup) as caught:
            parse_config("kv_port=1\nstate_machine=a.b:c", "raft.conf", (), refuse)
        self.assertEqual([str(error) for error in caught.value.exceptions], ["raft.conf:2: no a.b:c"])

    def test_an_error_of_a_plugin_gets_the_line_of_the_key_that_it_names(self) -> None:
        config = parse("state_machine=kv\nkv_prt=1\nkv_port=2")
        located = config.located(ConfigError("unknown key kv_prt; did you mean kv_port?"))
        self.assertEqual(str(located), "/etc/raft/raft.conf:2: unknown key kv_prt; did you mean kv_port?")
        self.assertEqual(config.located(ConfigError("no")).where, "/etc/raft/raft.conf:1")


class ReferenceTests(SynchronousTestCase):
    def test_the_shipped_file_configures_a_server_as_the_reference_does(self) -> None:
        self.assertEqual(attributes(parse((ROOT / "raft.conf").read_text())), attributes(parse(render_reference())))

    def test_the_shipped_file_shows_real_keys_with_their_defaults(self) -> None:
        text = (ROOT / "raft.conf").read_text()
        shown = dict(re.findall(r"(?m)^#(\S+)=(.*)$", text))
        defaults = {name: (KEYS | OPTIONS)[name].default or "" for name in shown}
        self.assertEqual({name for name in shown if shown[name] != defaults[name]}, {"tls_dir"})
        self.assertEqual(defaults["tls_dir"], "", "so the file shows an example")
        uncommented = parse(re.sub(r"(?m)^#(?=\S+=.)", "", text))
        self.assertEqual(attributes(uncommented), attributes(parse(text)) | {"tls_dir": uncommented.tls_dir})
        self.assertEqual(uncommented.machine_options, {name: shown[name] for name in shown if name in OPTIONS})

    def test_the_shipped_file_has_each_key_of_the_manhole_once_for_a_script_to_enable(self) -> None:
        text = (ROOT / "raft.conf").read_text()
        shown = re.findall(r"(?m)^#(manhole_\w+)=", text)
        self.assertCountEqual(shown, [name for name in KEYS if name.startswith("manhole_")])
        edited = text.replace("#manhole_port=off", "manhole_port=2323")
        config = parse(edited.replace("#manhole_password_file=", "manhole_password_file=passwords"))
        self.assertEqual((config.manhole_port, config.manhole_password_file), (2323, "/etc/raft/passwords"))

    def test_the_shipped_file_makes_a_cluster_of_one_server(self) -> None:
        shipped = load_config(os.fspath(ROOT / "raft.conf"))
        self.assertEqual(shipped.servers, (shipped.server_id,))
        self.assertEqual(set(shipped.places), {"servers"})

    def test_the_reference_has_every_key_with_its_default_and_a_comment(self) -> None:
        lines = render_reference({}).splitlines()
        for name, key in (KEYS | OPTIONS).items():
            at = lines.index(f"#{name}={key.default or ''}")
            self.assertTrue(lines[at - 1].startswith("# "), name)

    def test_every_default_is_a_valid_value(self) -> None:
        text = "\n".join(f"{name}={key.default}" for name, key in KEYS.items() if key.default is not None)
        self.assertEqual(attributes(parse(text)), attributes(parse("")))


def attributes(config: Config) -> dict[str, object]:
    return {name: getattr(config, name) for name in KEYS}


@pytest.mark.parametrize(
    ("text", "length_ms"),
    [
        ("100ms", 100),
        ("100", 100),
        ("0.5 s", 500),
        ('"20 MS"', 20),
        *((off, None) for off in ("Off", "no", "0", "0ms")),
    ],
)
def test_read_lease_is_a_time_or_off(text, length_ms):
    assert (parse("").read_lease, parse(f"read_lease={text}").read_lease) == (None, length_ms)


@pytest.mark.parametrize("text", ["yes", "19ms", "1s", "100s", "-100"])
def test_a_wrong_read_lease_is_refused_with_the_range(text):
    (problem,) = problems_of(f"read_lease={text}")
    assert (
        f"read_lease={text} " in problem and "20ms to 500ms" in problem and "or off" in problem and "min" not in problem
    )


@pytest.mark.parametrize(("text", "shown"), [("100", "100ms"), ("0.1s", "100ms"), ("off", "off"), ("0", "off")])
def test_the_report_shows_read_lease_as_it_was_understood(text, shown):
    config = parse(f"read_lease={text}")
    assert (report.origins(config)[0].split()[0], report.warnings(config)) == (f"read_lease={shown}", [])
