"""
Resolves host names such that a slow or dead name server delays neither a connection nor the program's exit.

`getaddrinfo` can't be interrupted, and takes 5 s if the first name server is dead. So it runs in a daemon thread, at
most one per name and port, and may finish after its caller has given up. Each connection attempt resolves the name
again, because addresses can change. If the lookup is late or fails, the attempt uses the last known addresses.

This module takes no lock, since signal handlers may call it. It uses native threads even under gevent.
"""

from __future__ import annotations

import _thread
import contextlib
import ipaddress
import math
import os
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any

from txraft.util.green import is_partly_eventlet, original

SLOW_S = 0.5
"""A lookup that takes longer than this counts as slow. If cached addresses exist, a caller waits only this long."""
FRESH_S = 10.0
"""For this long after a slow lookup, callers use its addresses without waiting, while the next lookup runs."""


class NameServerSilent(socket.gaierror):
    """No name server answered in time, so it is unknown whether the host exists. The argument is the host name."""

    def __str__(self) -> str:
        return f"the name server didn't answer for {self.args[0]}"


class Lookup:
    """One background `getaddrinfo` call, shared by all concurrent callers for that name. Get it from `begin_lookup`."""

    def __init__(self, host: str, port: int) -> None:
        self.host, self.port = host, port
        self._key = os.getpid(), host, port
        self.is_done = False
        self._began_at = time.monotonic()
        self._fresh_until = 0.0
        self._found: list[tuple[str, int]] = []
        self._error: Exception | None = None
        self._listeners: list[Callable[[], object]] = []

    def wait_s(self, limit_s: float) -> float:
        """Return how much longer a caller should wait before it calls `addresses`; at most `limit_s`."""
        now, good = time.monotonic(), _last_found(self.host, self.port)
        if self.is_done or (good is not None and now < good._fresh_until):
            return 0.0
        return max(0.0, limit_s if good is None else min(limit_s, self._began_at + SLOW_S - now))

    def when_done(self, listener: Callable[[], object]) -> None:
        """
        Call `listener` from the lookup's thread when it finishes, or now if it has. That may be later than `wait_s`.
        """
        self._listeners.append(listener)
        if self.is_done:
            self._tell_listeners()

    def addresses(self) -> list[tuple[str, int]]:
        """
        Return the best addresses that are known now, in the system's order. This never blocks.

        :raises NameServerSilent: the name server hasn't answered, and no earlier look-up has found an address.
        :raises OSError: the name is unknown, and no earlier look-up has found an address.
        """
        best = self if self._found else _last_found(self.host, self.port)
        if best is not None:
            return [(host, port or self.port) for host, port in best._found]
        error = self._error
        if error is None or getattr(error, "errno", None) == socket.EAI_AGAIN:
            raise NameServerSilent(self.host)
        raise error.with_traceback(None)

    def _run(self) -> None:
        try:
            found = _getaddrinfo()(self.host, self.port, type=socket.SOCK_STREAM)
            # A link-local IPv6 address is of no use without its interface.
            hosts = [(f"{at[0]}%{at[3]}" if any(at[3:]) else at[0], at[1]) for *_, at in found]
            self._found = [(host, 0 if port == self.port else port) for host, port in hosts]
        except Exception as error:
            self._error = error
        now = time.monotonic()
        is_slow = now > self._began_at + SLOW_S
        # Keep the cached addresses after any error, because none proves that the name is gone: macOS, and glibc with
        # `myhostname`, report an unknown name when DNS is down.
        if self._found:
            self._fresh_until = now + FRESH_S if is_slow else 0.0
            _last_good[self.host, self.port if any(port for _, port in self._found) else 0] = self
        _running.pop(self._key, None)
        self.is_done = True
        self._tell_listeners()

    def _tell_listeners(self) -> None:
        with contextlib.suppress(IndexError):
            while True:
                listener = self._listeners.pop(0)
                # The listener's event loop may be closed by now.
                with contextlib.suppress(RuntimeError):
                    listener()


_running: dict[tuple[int, str, int], Lookup] = {}
"""
The lookups in progress, by process id, host and port.

The process id is in the key because a forked child doesn't inherit the threads, and uWSGI forks without running
Python's fork hooks.
"""
_last_good: dict[tuple[str, int], Lookup] = {}
_limit_s = ContextVar("limit_s", default=math.inf)


def _getaddrinfo() -> Callable[..., list[Any]]:
    """Return the current `socket.getaddrinfo`, even if the program has patched it, but bypass gevent's version."""
    is_gevents = str(getattr(socket.getaddrinfo, "__globals__", {}).get("__name__")).startswith("gevent.")
    return original(socket, "getaddrinfo") if is_gevents else socket.getaddrinfo


def _last_found(host: str, port: int) -> Lookup | None:
    """
    Return the last successful lookup of a host, or None.

    A result applies to all ports of the host (stored under port 0), unless a patched `getaddrinfo` changed the port.
    """
    return _last_good.get((host, port)) or _last_good.get((host, 0))


def why_no_address(host: str, port: int) -> str:
    """
    Return an error message if a host's first successful DNS lookup is still pending, and an empty string otherwise.
    """
    is_waiting = (os.getpid(), host, port) in _running and _last_found(host, port) is None
    return str(NameServerSilent(host)) if is_waiting else ""


def begin_lookup(host: str, port: int) -> Lookup:
    """
    Start resolving a host, or return the lookup already in progress. For an IP address, the lookup is already done.
    """
    new = Lookup(host, port)
    with contextlib.suppress(ValueError):
        ipaddress.ip_address(host)
        new._found, new.is_done = [(host, 0)], True
        return new
    if (running := _running.setdefault(new._key, new)) is not new:
        return running
    try:
        # A patched `getaddrinfo` may call gevent's version. In a thread, that can abort the process when Python exits.
        is_patched_after_gevent = original(socket, "getaddrinfo") is not _getaddrinfo()
        if sys.is_finalizing() or is_partly_eventlet() or is_patched_after_gevent:
            raise RuntimeError("a new thread might never run")
        original(_thread, "start_new_thread")(new._run, ())
    except RuntimeError:
        # The program is exiting, has too many threads or can't use them safely, so resolve synchronously.
        _running.pop(new._key, None)
        new._run()
    except BaseException:
        # A signal handler has raised this. Make sure that nobody waits for a lookup that never started.
        _running.pop(new._key, None)
        raise
    return new


def find_addresses(
    host: str, port: int, limit_s: float = math.inf, sleep: Callable[[float], object] | None = None
) -> list[tuple[str, int]]:
    """
    Resolve a host, blocking for at most `limit_s`. See `Lookup.addresses` for the errors.

    :param sleep: used for polling; None means `time.sleep`. Unlike waiting on a lock, it lets other greenlets run.
    """
    lookup, end, pause_s = begin_lookup(host, port), time.monotonic() + min(limit_s, _limit_s.get()), 0.0001
    while wait_s := lookup.wait_s(end - time.monotonic()):
        (sleep or time.sleep)(min(wait_s, pause_s))
        pause_s = min(1.5 * pause_s, 0.02)
    return lookup.addresses()


@contextlib.contextmanager
def lookups_within(limit_s: float) -> Iterator[None]:
    """Limit each `find_addresses` call in this block to `limit_s`, for example while validating a configuration."""
    token = _limit_s.set(limit_s)
    try:
        yield
    finally:
        _limit_s.reset(token)
