"""The state machine of `crowd.py`, and what its servers record."""

import json
import os
import time
from typing import Any

from txraft import Machine, command, query
from txraft.parts import Jobs


class Site(Machine):
    visits: int = 0
    release: int = 0
    mails: Jobs[str]

    @command
    def visit(self) -> None:
        self.visits += 1

    @command
    def publish(self) -> int:
        self.release += 1
        return self.release

    @query
    def current(self) -> int:
        return self.release


def record_gaps() -> None:
    """Write each long gap between a leader's messages to one follower to the file `gaps`: its end, wall and CPU ms."""
    from txraft.core.messages import AppendEntries
    from txraft.net.peers import PeerTransport

    send, file = PeerTransport.send, os.open("gaps", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    last: dict[tuple[str, int], tuple[float, float]] = {}

    def recording(transport: PeerTransport, receiver_id: str, message: Any) -> None:
        if type(message) is AppendEntries:
            key, now = (receiver_id, message.term), (time.time(), time.thread_time())
            before, last[key] = last.get(key, now), now
            if now[0] - before[0] > 0.02 and transport.link_status(receiver_id) == "connected":
                gap = [now[0], 1000 * (now[0] - before[0]), 1000 * (now[1] - before[1])]
                os.write(file, json.dumps(gap).encode() + b"\n")
        send(transport, receiver_id, message)

    PeerTransport.send = recording  # type: ignore[method-assign, assignment]
