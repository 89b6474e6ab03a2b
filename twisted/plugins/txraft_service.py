"""Registers `twistd raftcore`. Twisted imports this file often, so it must import little."""

import signal
from typing import Any

from twisted.application.service import ServiceMaker


class Raftcore(ServiceMaker):
    """Ignores SIGHUP and SIGUSR1, which would end the process, until `txraft.server.process.signals` handles them."""

    @property
    def options(self) -> Any:
        """Import the server, which takes most of the start."""
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        return super().options


raftcore = Raftcore("txraft", "txraft.server.tap", "A server of a Raft cluster.", "raftcore")
