"""
Looks up host names, so that a slow or dead name server holds up neither a connection nor the end of the program.

Nothing can interrupt `getaddrinfo`, and it takes 5 s if the first name server is dead. So it runs in a daemon thread,
one at a time for each name and port, and may finish after its caller has given up. Each attempt to connect asks again,
because an address can change. If the look-up is late or fails, the attempt uses the last addresses that were found.

This module takes no lock, since signal handlers may call it. It uses threads of the system also under gevent.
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
"""A look-up that takes longer is slow. A caller waits only this long if the name has addresses from an earlier one."""
FRESH_S = 10.0
"""For this long, callers use the addresses from a slow look-up at once. The next look-up runs meanwhile."""


class NameServerSilent(socket.gaierror):
    """No name server has answered in time, so it is unknown whether the host exists. The argument is its name."""

    def __str__(self) -> str:
        return f"the name server didn't answer for {self.args[0]}"


class Lookup:
    """One call of `getaddrinfo`, which all callers that need this name meanwhile share. Get it from `begin_lookup`."""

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
        """Return how much longer a caller should wait before it takes `addresses`; at most `limit_s`."""
        now, good = time.monotonic(), _last_found(self.host, self.port)
        if self.is_done or (good is not None and now < good._fresh_until):
            return 0.0
        return max(0.0, limit_s if good is None else min(limit_s, self._began_at + SLOW_S - now))

    def when_done(self, listener: Callable[[], object]) -> None:
        """Call `listener` once the look-up has ended: in its thread, or now. It may come after `wait_s` is over."""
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
        # No error shows that a name is gone. macOS, and glibc with `myhostname`, call it unknown when DNS is down.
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
"""By process id, host and port. A forked child has none of the threads, and uWSGI forks without Python's hooks."""
_last_good: dict[tuple[str, int], Lookup] = {}
_limit_s = ContextVar("limit_s", default=math.inf)


def _getaddrinfo() -> Callable[..., list[Any]]:
    """Return the present function, which may be the program's patch, unless it is gevent's own."""
    is_gevents = str(getattr(socket.getaddrinfo, "__globals__", {}).get("__name__")).startswith("gevent.")
    return original(socket, "getaddrinfo") if is_gevents else socket.getaddrinfo


def _last_found(host: str, port: int) -> Lookup | None:
    """The addresses of a host count for all its ports, unless a patch of `getaddrinfo` has changed the port."""
    return _last_good.get((host, port)) or _last_good.get((host, 0))


def why_no_address(host: str, port: int) -> str:
    """Return a sentence if an attempt to connect still waits for the name server, and an empty string otherwise."""
    is_waiting = (os.getpid(), host, port) in _running and _last_found(host, port) is None
    return str(NameServerSilent(host)) if is_waiting else ""


def begin_lookup(host: str, port: int) -> Lookup:
    """Start to look up a host, or return the look-up that is under way. That of an IP address is done at once."""
    new = Lookup(host, port)
    with contextlib.suppress(ValueError):
        ipaddress.ip_address(host)
        new._found, new.is_done = [(host, 0)], True
        return new
    if (running := _running.setdefault(new._key, new)) is not new:
        return running
    try:
        # A patch may call gevent's function. In a thread, that can abort the process when Python ends.
        is_patched_after_gevent = original(socket, "getaddrinfo") is not _getaddrinfo()
        if sys.is_finalizing() or is_partly_eventlet() or is_patched_after_gevent:
            raise RuntimeError("a new thread might never run")
        original(_thread, "start_new_thread")(new._run, ())
    except RuntimeError:
        # The program is ending, or has too many threads.
        _running.pop(new._key, None)
        new._run()
    except BaseException:
        # A signal's handler has raised this. Nobody may wait for a look-up that hasn't begun.
        _running.pop(new._key, None)
        raise
    return new


def find_addresses(
    host: str, port: int, limit_s: float = math.inf, sleep: Callable[[float], object] | None = None
) -> list[tuple[str, int]]:
    """
    Return the addresses of a host, after `limit_s` at most. See `Lookup.addresses` for the errors.

    :param sleep: None means `time.sleep`. Unlike a wait for a lock, it lets gevent's other greenlets run.
    """
    lookup, end, pause_s = begin_lookup(host, port), time.monotonic() + min(limit_s, _limit_s.get()), 0.0001
    while wait_s := lookup.wait_s(end - time.monotonic()):
        (sleep or time.sleep)(min(wait_s, pause_s))
        pause_s = min(1.5 * pause_s, 0.02)
    return lookup.addresses()


@contextlib.contextmanager
def lookups_within(limit_s: float) -> Iterator[None]:
    """Limit each `find_addresses` in this block, for example those that check a configuration."""
    token = _limit_s.set(limit_s)
    try:
        yield
    finally:
        _limit_s.reset(token)
