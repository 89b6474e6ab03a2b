"""
Coordinates an embedded server with its program's other processes: `multiprocessing` children, and web workers.

One process owns the ports and the data directory, and another worker may be waiting to take them over.
"""

from __future__ import annotations

import contextlib
import errno
import multiprocessing
import os
import socket
import sys

from twisted.internet.error import CannotListenError

from txraft.config.keys import Config
from txraft.net.addresses import addresses_to_bind
from txraft.net.lookups import lookups_within
from txraft.server.process.children import lock_file


def is_worker() -> bool:
    """
    Return whether this is a gunicorn or `multiprocessing` worker, whose parent may start others with the same code.
    """
    is_child = multiprocessing.parent_process() is not None or is_being_spawned()
    return is_child or os.environ.get("SERVER_SOFTWARE", "").startswith("gunicorn")


def is_being_spawned() -> bool:
    """
    Return whether this is a `multiprocessing` child that is still importing the program, and has no parent set yet.
    """
    return getattr(multiprocessing.current_process(), "_inheriting", False)


def is_fork_server() -> bool:
    """
    Return whether this is the `multiprocessing` fork server, which lives as long as any worker that it has forked.
    """
    # The fork server's workers have the same command line, so also check the process name.
    is_started_so = any("from multiprocessing.forkserver import main" in each for each in sys.orig_argv)
    return is_started_so and multiprocessing.current_process().name == "MainProcess" and not is_being_spawned()


def is_in_pool() -> bool:
    """Return whether this is a worker of a `multiprocessing.Pool` or a `ProcessPoolExecutor`."""
    target = getattr(multiprocessing.current_process(), "_target", None)
    return getattr(target, "__module__", None) in ("multiprocessing.pool", "concurrent.futures.process")


def is_orphan() -> bool:
    """Return whether this is a process pool worker whose parent has exited. Nothing would ever terminate it."""
    parent = multiprocessing.parent_process()
    if parent is None or parent.pid is None or not is_in_pool():
        return False
    try:
        # Check the pid first: `is_alive` watches a pipe, which the parent's other forked children keep open.
        with contextlib.suppress(PermissionError):
            os.kill(parent.pid, 0)
    except ProcessLookupError:
        return True
    return not parent.is_alive()


def is_port_in_use(error: BaseException | None) -> bool:
    """Return whether a startup error was caused by a port that is already in use."""
    while error is not None and not isinstance(error, CannotListenError):
        error = error.__cause__
    return error is not None and getattr(error.socketError, "errno", 0) == errno.EADDRINUSE


def other_owner(config: Config) -> int | None:
    """Return the pid that last locked the data directory, if that is a different process and still runs; else None."""
    try:
        with open(lock_file(config), "rb") as file:
            pid = int(file.read(20))
        os.kill(pid, 0)
    except (OSError, ValueError):
        return None
    return pid if pid != os.getpid() else None


def is_rpc_port_free(config: Config) -> bool:
    """Return whether nothing listens on `rpc_port`. This probe doesn't prevent another worker from binding the port."""
    try:
        # This is polled from the event loop, so don't wait for DNS: the result of an earlier lookup will do.
        with lookups_within(0):
            family, address = addresses_to_bind(config.rpc_bind_ip, config.rpc_port)[0]
        with socket.socket(family) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(address)
    except OSError:
        return False
    return True
