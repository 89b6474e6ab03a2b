"""A job on every machine deletes what looks like old log files, while the servers run."""

from __future__ import annotations

import contextlib
import pathlib
import shutil

import pytest

from tests.support.processes import wait_until
from tests.support.real_servers import Writer, assert_all_is_there, start_all, three_servers

pytestmark = pytest.mark.process


@pytest.mark.full
def test_servers_write_deleted_files_again(tmp_path: pathlib.Path, stack: contextlib.ExitStack) -> None:
    servers = three_servers(tmp_path, "log_segment_bytes=4 KiB", "snapshot_log_bytes=16 KiB")
    start_all(servers, stack)
    writer = Writer(servers)
    writer.has_gone_on(300)
    for server in servers:
        for path in (server.directory / "raft-data").glob("*.log*"):
            # The running server may just have renamed it.
            path.unlink(missing_ok=True)
        shutil.rmtree(server.directory / "raft-data" / "snapshots")
    for server in servers:
        output = server.directory / "output"
        wait_until(lambda: "somebody has deleted" in output.read_text(), "it notices")  # noqa: B023
        snapshots = server.directory / "raft-data" / "snapshots"
        wait_until(lambda: [*snapshots.glob("*.snapshot")], "it has a new snapshot")  # noqa: B023
    writer.has_gone_on()
    for server in servers:
        server.kill()
    for server in servers:
        server.start(stack)
    writer.has_gone_on()
    assert_all_is_there(servers, writer.stop())
