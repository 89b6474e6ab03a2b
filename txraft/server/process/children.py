"""
Releases a server's ports and data directory lock in each child that the user's code forks, such as a pool's worker.

A child can outlive the server. It would then block the restart, and clients would connect to ports that nobody serves.

A child releases the TCP ports and the lock immediately. A pool's worker keeps the service's other ports, such as UDP
ports and UNIX sockets, until the server has died, because the worker may use them, as to send a reply.
"""

from __future__ import annotations

import _socket
import _thread
import contextlib
import os
import socket
import stat
import sys
import time
import traceback
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from txraft.config.keys import Config
from txraft.util.green import original

_POOLS = "multiprocessing.pool", "concurrent.futures.process"
"""The modules that fork the workers of a process pool."""

_POLL_S = 0.1
"""How often a pool's worker checks whether its server is alive. A restart takes longer to reach its ports."""

_owned: dict[object, tuple[Config, Callable[[], Iterable[Any]], bool, int]] = {}
"""The arguments of `own` for each running server, and the server's pid."""


def own(server: object, config: Config, client_ports: Callable[[], Iterable[Any]], may_share: bool = False) -> None:
    """
    Register a server, so that children of this process release its ports and lock file after a fork.

    :param client_ports: returns the state machine's `IListeningPort`s. It is called in each child.
    :param may_share: whether the service may hand its sockets to a child, as with `spawnProcess(childFDs=...)`. Then
        only the workers of a process pool release `client_ports`.
    """
    _owned[server] = config, client_ports, may_share, os.getpid()


def disown(server: object) -> None:
    """Record that the server has closed its ports and files."""
    _owned.pop(server, None)


def _release_in_child() -> None:
    """
    In a newly forked child, replace the registered sockets and lock files with /dev/null.

    They aren't closed, since Python objects still hold their descriptors, and the numbers must not be reused.
    """
    if not _owned:
        return
    callers = traceback.walk_stack(sys._getframe())
    is_in_pool = any(frame.f_globals.get("__name__") in _POOLS for frame, _ in callers)
    ports: set[int | None] = set()
    locks = []
    for config, client_ports, may_share, pid in _owned.values():
        ports |= {config.rpc_port, config.http_server_port, config.metrics_port}
        ports |= {config.manhole_port, config.manhole_ssh_port}
        kept = {}
        for port in client_ports() if is_in_pool or not may_share else ():
            if getattr(port.getHost(), "type", "UNIX") == "TCP":
                ports.add(port.getHost().port)
            elif is_in_pool:
                kept[port.fileno()] = os.fstat(port.fileno())
        if kept:
            original(_thread, "start_new_thread")(_release_after_death, (pid, kept))
        with contextlib.suppress(OSError):
            locks.append(os.stat(lock_file(config)))
    ports -= {None, 0}
    _owned.clear()
    null, timeout = os.open(os.devnull, os.O_RDWR), socket.getdefaulttimeout()
    # With a default timeout, wrapping a socket would make it non-blocking, also for the parent.
    socket.setdefaulttimeout(None)
    for descriptor in map(int, os.listdir("/dev/fd")):
        with contextlib.suppress(OSError):
            found = os.fstat(descriptor)
            is_ours = stat.S_ISSOCK(found.st_mode) and _port_of(descriptor) in ports
            if is_ours or any(os.path.samestat(found, lock) for lock in locks):
                os.dup2(null, descriptor, inheritable=False)
    socket.setdefaulttimeout(timeout)
    os.close(null)


def _release_after_death(parent: int, sockets: Mapping[int, os.stat_result]) -> None:
    """Wait until `parent` has died. Then replace each of these descriptors with /dev/null, unless it was reused."""
    while os.getppid() == parent:
        original(time, "sleep")(_POLL_S)
    with open(os.devnull, "r+b", buffering=0) as null:
        for descriptor, inherited in sockets.items():
            with contextlib.suppress(OSError):
                if os.path.samestat(os.fstat(descriptor), inherited):
                    os.dup2(null.fileno(), descriptor, inheritable=False)


def _port_of(descriptor: int) -> int | None:
    # Not `socket.socket`, which gevent replaces.
    borrowed = _socket.socket(fileno=descriptor)
    try:
        is_tcp = borrowed.family in (socket.AF_INET, socket.AF_INET6) and borrowed.type == socket.SOCK_STREAM
        return borrowed.getsockname()[1] if is_tcp else None
    finally:
        borrowed.detach()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_release_in_child)


def lock_file(config: Config) -> str:
    """Return the path of the file that locks the data directory. It contains the server's pid."""
    return os.path.join(config.data_dir, "lock")
