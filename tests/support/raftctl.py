"""Runs `raftctl` against stubs and simulated clusters."""

from __future__ import annotations

import contextlib
import io
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from tests.support.admin_stub import SimulatedServers, StubServers
from txraft.admin.cli import connection
from txraft.admin.cli.connection import Target, carry_out
from txraft.admin.cli.screen import Screen
from txraft.admin.client.admin_client import AdminClient
from txraft.admin.client.asking import Asker
from txraft.testing.world.cluster import Cluster

A, B = "a:29998", "b:29998"


def member(server_id: str, role: str = "voter", link: str = "connected", **facts: Any) -> dict[str, Any]:
    """Return one member, as the leader's `/v1/members` shows it."""
    plain = {
        "address": server_id,
        "client_address": "",
        "admin_address": "",
        "match_index": 7,
        "lag": 0,
        "silent_s": 0.0,
        "is_leader": False,
        "is_silent": False,
        "has_active_code": None,
    }
    return {"server_id": server_id, "role": role, "link": link, **plain, **facts}


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


class OperatingTestCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.servers = StubServers()
        self.out, self.err = io.StringIO(), io.StringIO()

    def end(self, work: connection.Work, is_json: bool = False) -> int:
        """Run a command. Return the exit status."""
        ended = carry_out(
            work, Target((A,)), Screen(self.out, self.err, is_json), self.servers, self.servers.clock, 10.0
        )
        self.servers.pass_time(60)
        return self.successResultOf(ended)

    def usage(self, main: Any, *arguments: str) -> str:
        """Return the last error line for a wrong command line."""
        said = io.StringIO()
        with contextlib.redirect_stderr(said):
            error = self.assertRaises(SystemExit, main, arguments)
        self.assertEqual(error.code, 2)
        return said.getvalue().splitlines()[-1]


class SimulatedTestCase(SynchronousTestCase):
    """Three servers with some state. The client knows only one follower."""

    def setUp(self) -> None:
        self.cluster = Cluster(seed=4, size=3)
        self.cluster.start()
        self.servers = SimulatedServers(self.cluster)
        self.leader = self.cluster.elect()
        self.leader.propose_many([b"one", b"two"])
        self.cluster.run(1)
        leader_id = self.leader.settings.server_id
        self.others = [server_id for server_id in ("s1", "s2", "s3") if server_id != leader_id]
        self.client = AdminClient(Asker(self.servers, self.cluster.clock), [f"{self.others[0]}:29998"], 10.0)

    def end(self, work: Any) -> tuple[int, str, str]:
        """Run a command. Return the exit status, stdout and stderr."""
        out, err = io.StringIO(), io.StringIO()
        target = Target((f"{self.others[0]}:29998",))
        ended = carry_out(work, target, Screen(out, err), self.servers, self.cluster.clock, 10.0)
        return self.servers.result(ended), out.getvalue(), err.getvalue()
