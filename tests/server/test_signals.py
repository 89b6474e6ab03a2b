"""What SIGHUP reopens and reloads. tests/process/server/test_signals_process.py sends real signals."""

from __future__ import annotations

import pathlib
import tempfile
from types import SimpleNamespace
from typing import Any, cast

from twisted.internet.defer import Deferred, fail, succeed
from twisted.logger import Logger, LogPublisher, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from txraft.admin.http.gate import Gate
from txraft.config.keys import Config
from txraft.config.reading import parse_config
from txraft.errors import ConfigError
from txraft.server.assembly import reload_effects
from txraft.server.process import signals
from txraft.server.process.signals import LogFile, Reload, open_log


def config(*lines: str) -> Config:
    return parse_config("\n".join(["servers=127.0.0.1", *lines]), "raft.conf", (), lambda _: "kv")


class LogFileTests(SynchronousTestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.path = pathlib.Path(directory.name) / "server.log"
        self.log_file = LogFile(str(self.path))
        self.log = Logger(observer=LogPublisher(self.log_file.observer()))

    def test_reopen_follows_the_path_after_a_rename(self) -> None:
        old = self.path.rename(self.path.with_suffix(".1"))
        self.log.info("one")
        self.log_file.reopen()
        self.log.info("two")
        self.assertIn("one", old.read_text())
        self.assertEqual(self.path.read_text().count("\n"), 1)
        self.assertIn("two", self.path.read_text())

    def test_a_new_file_is_private_and_an_existing_one_keeps_its_mode(self) -> None:
        self.assertEqual(self.path.stat().st_mode & 0o777, 0o600)
        self.path.chmod(0o640)
        self.log_file.reopen()
        self.assertEqual(self.path.stat().st_mode & 0o777, 0o640)

    def test_a_truncated_file_continues_at_its_beginning(self) -> None:
        self.log.info("one")
        self.path.write_text("")
        self.log.info("two")
        self.assertNotIn("\0", self.path.read_text())

    def test_the_old_file_stays_open_if_the_new_one_cannot_be_opened(self) -> None:
        old = self.path.rename(self.path.with_suffix(".1"))
        self.path.mkdir()
        self.assertRaises(OSError, self.log_file.reopen)
        self.log.info("one")
        self.assertIn("one", old.read_text())

    def test_only_a_log_in_a_file_can_be_reopened(self) -> None:
        options = {"logfile": None, "logger": None, "syslog": 0, "nodaemon": 1, "uid": None, "gid": None}
        self.assertIsNone(open_log(options))
        self.assertIsNone(open_log(options | {"logfile": "-"}))
        path = str(self.path)
        self.assertIsNone(open_log(options | {"logfile": path, "syslog": 1}))
        self.assertIsNone(open_log(options | {"logfile": path, "logger": "package.observer"}))
        opened = open_log(options | {"logfile": path})
        assert opened is not None
        self.assertEqual(opened.path, path)


class ReloadTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.said: list[str] = []
        self.patch(signals, "log", Logger(observer=lambda event: self.said.append(formatEvent(event))))
        self.bandwidth = 0

    def reload(self, *outcomes: Deferred[Config]) -> None:
        """Start with the defaults, and reload once for each of `outcomes`."""
        pending = iter(outcomes)
        reload = Reload(config(), lambda: next(pending), {"snapshot_bandwidth": self.set_bandwidth})
        for _ in outcomes:
            self.successResultOf(reload())

    def set_bandwidth(self, new: Config) -> None:
        if new.snapshot_bandwidth == 1:
            raise ConfigError("snapshot_bandwidth: no")
        self.bandwidth = new.snapshot_bandwidth

    def test_a_change_takes_effect_or_needs_a_restart(self) -> None:
        self.reload(succeed(config("snapshot_bandwidth=1 MiB", "max_sessions=7", "kv_port=1")))
        self.assertEqual(self.bandwidth, 1 << 20)
        self.assertEqual(
            self.said,
            [
                "reloaded from raft.conf: snapshot_bandwidth",
                "restart this server to make these changes take effect: max_sessions, kv_port",
            ],
        )

    def test_a_change_that_was_taken_back_needs_no_restart(self) -> None:
        self.reload(succeed(config("max_sessions=7")), succeed(config()))
        self.assertEqual(len(self.said), 3)

    def test_a_wrong_configuration_changes_nothing(self) -> None:
        self.reload(fail(ExceptionGroup("raft.conf", [ConfigError("unknown key x", "raft.conf:3")])))
        self.assertEqual(self.said, ["raft.conf was not reloaded: raft.conf:3: unknown key x"])

    def test_a_key_that_cannot_take_effect_is_named_with_its_line(self) -> None:
        self.reload(succeed(config("snapshot_bandwidth=1")))
        self.assertEqual(self.said[0], "not reloaded: raft.conf:2: snapshot_bandwidth: no")
        self.assertIn("restart", self.said[-1])


class EffectTests(SynchronousTestCase):
    def test_the_token_and_the_bandwidth_take_effect(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        token = pathlib.Path(directory.name) / "token"
        token.touch(0o600)
        token.write_text("0123456789abcdef")
        transport = SimpleNamespace(snapshot_bandwidth=0)
        resource = SimpleNamespace(gate=Gate(frozenset(), lambda server_id: False, None), bandwidth=0)
        effects = reload_effects(cast(Any, transport), cast(Any, SimpleNamespace(resource=resource)))
        new = config(f"admin_token_file={token}", "snapshot_bandwidth=1 MiB")
        for take_effect in effects.values():
            take_effect(new)
        self.assertEqual((transport.snapshot_bandwidth, resource.bandwidth), (1 << 20, 1 << 20))
        self.assertEqual(resource.gate.token, b"0123456789abcdef")

    def test_a_removed_token_needs_a_restart(self) -> None:
        """Otherwise, everybody who reaches the admin port could change the cluster."""
        changed: list[Config] = []
        reload = Reload(config("admin_token_file=x"), lambda: succeed(config()), {"admin_token_file": changed.append})
        self.successResultOf(reload())
        self.assertEqual(changed, [])
