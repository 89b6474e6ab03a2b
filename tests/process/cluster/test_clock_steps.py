"""Somebody sets the clocks of all servers while they run."""

from __future__ import annotations

import contextlib
import pathlib

import pytest

from tests.support.real_servers import Server, Writer, assert_all_is_there, leader_of, three_servers

pytestmark = pytest.mark.process

SITECUSTOMIZE = """
import pathlib
import time

offset = pathlib.Path({path!r})
real_time, real_time_ns = time.time, time.time_ns
time.time = lambda: real_time() + int(offset.read_text())
time.time_ns = lambda: real_time_ns() + 10**9 * int(offset.read_text())
"""
"""Python imports this first. The time of day is then as many seconds off as the file says."""


@pytest.mark.full
def test_a_new_leader_is_elected_after_each_step_of_all_clocks(
    tmp_path: pathlib.Path, stack: contextlib.ExitStack
) -> None:
    """T01: timers that expire at a time of day would wait for it."""
    offset, offset_s = tmp_path / "offset", 0
    offset.write_text("0")
    (tmp_path / "sitecustomize.py").write_text(SITECUSTOMIZE.format(path=str(offset)))
    servers: list[Server] = three_servers(tmp_path)
    for server in servers:
        server.paths = (tmp_path,)
        server.start(stack)
    writer = Writer(servers)
    for step_s in (-86400, 3600, -3600, -1, 1):
        writer.has_gone_on()
        offset_s += step_s
        # At once, so that no server reads half of the number.
        (tmp_path / "new").write_text(str(offset_s))
        (tmp_path / "new").rename(offset)
        leader = leader_of(servers)
        leader.kill()
        writer.has_gone_on()
        leader.start(stack)
    assert_all_is_there(servers, writer.stop())
