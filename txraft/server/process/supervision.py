"""Cooperation with the supervisor that starts the server: systemd notifications, and stale pid files in containers."""

from __future__ import annotations

import os
import pathlib
import socket
from contextlib import suppress

from twisted.logger import Logger

log = Logger()


def notify(state: str) -> None:
    """Send systemd a state such as `READY=1`, if the unit has `Type=notify`. See sd_notify(3)."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
            connection.sendto(state.encode(), socket.MSG_DONTWAIT, f"\0{address[1:]}" if address[0] == "@" else address)
    except OSError as error:
        log.warn("can't tell systemd {state}: {problem}", state=state, problem=str(error))


def remove_stale_pid_file(path: str) -> None:
    """
    Remove the pid file of a server that was killed, if its pid is unused, our own, or another program's.

    In a container, each start has the same pids, and `twistd` would mistake itself for the old server. The data
    directory's lock still keeps a second server out. `twistd` would also remove a file with an unused pid, but it logs
    that as critical.
    """
    # twistd itself handles a file that is missing or damaged.
    with suppress(OSError, ValueError, OverflowError):
        if not _may_be_server(int(pathlib.Path(path).read_text())):
            os.remove(path)


def _may_be_server(pid: int) -> bool:
    """Return whether `pid` may be another running `twistd` process. :raises OSError: this can't be determined."""
    import psutil

    try:
        with suppress(PermissionError):
            os.kill(pid, 0)
        return pid not in (os.getpid(), os.getppid()) and "twistd" in " ".join(psutil.Process(pid).cmdline())
    except (ProcessLookupError, psutil.ZombieProcess):
        return False
    except psutil.Error:
        # The system hides the processes of other users.
        return True
