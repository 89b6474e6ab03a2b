"""
Looks up host names, so that a slow or dead name server holds up neither a connection nor the end of the program.

Nothing can interrupt `getaddrinfo`, and it takes 5 s if the first name server is dead. So it runs in a daemon thread,
one at a time for each name, and may finish after its caller has given up. Each attempt to connect asks again, because
an address can change. If the answer is late, the attempt uses the last addresses that the process has found.

This module takes no lock, since signal handlers may call it. It uses threads of the system also under gevent.
"""

from __future__ import annotations

import contextlib
import importlib
import ipaddress
import math
import os
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any

SLOW_S = 0.5
"""A look-up that takes longer is slow. A caller waits only this long if the name has addresses from an earlier one."""
FRESH_S = 10.0
"""For this long, callers use the addresses from a slow look-up at once. The next look-up runs meanwhile."""


class NameServerSilent(socket.gaierror):
    """No name server has answered in time, so it is unknown whether the host exists. The argument is its name."""

    def __str__(self) -> str:
        return f"the name server didn't answer for {self.args[0]}"


def original(module: str, name: str) -> Any:
    """Return something of the standard library as it was before gevent replaced it."""
    monkey = sys.modules.get("gevent.monkey")
    return getattr(importlib.import_module(module), name) if monkey is None else monkey.get_original(module, name)


class Lookup:
    """One call of `getaddrinfo`, which all callers that need this name meanwhile share. Get it from `begin_lookup`."""

    def __init__(self, host: str) -> None:
        self.host = host
        self.is_done = False
        self._began_at = time.monotonic()
        self._fresh_until = 0.0
        self._found: list[tuple[str, int]] = []
        self._error: Exception | None = None
        self._listeners: list[Callable[[], object]] = []

    def wait_s(self, limit_s: float) -> float:
        """Return how much longer a caller should wait before it takes `addresses`; at most `limit_s`."""
        now, good = time.monotonic(), _last_good.get(self.host)
        if self.is_done or (good is not None and now < good._fresh_until):
            return 0.0
        return max(0.0, limit_s if good is None else min(limit_s, self._began_at + SLOW_S - now))

    def when_done(self, listener: Callable[[], object]) -> None:
        """Call `listener` once the look-up has ended: in its thread, or now. It may come after `wait_s` is over."""
        self._listeners.append(listener)
        if self.is_done:
            self._tell_listeners()

    def addresses(self, port: int) -> list[tuple[str, int]]:
        """
        Return the best addresses that are known now, in the system's order. This never blocks.

        :raises NameServerSilent: the name server hasn't answered, and no earlier look-up has found an address.
        :raises OSError: the name is unknown.
        """
        best = self if self._found else _last_good.get(self.host)
        if best is not None:
            return [(host, found_port or port) for host, found_port in best._found]
        error = self._error
        if error is None or getattr(error, "errno", None) == socket.EAI_AGAIN:
            raise NameServerSilent(self.host)
        raise error.with_traceback(None)

    def _run(self) -> None:
        try:
            found = original("socket", "getaddrinfo")(self.host, 0, type=socket.SOCK_STREAM)
            # A link-local IPv6 address is of no use without its interface.
            self._found = [(f"{at[0]}%{at[3]}" if any(at[3:]) else at[0], at[1]) for *_, at in found]
        except Exception as error:
            self._error = error
        now = time.monotonic()
        is_slow = now > self._began_at + SLOW_S
        if self._found:
            self._fresh_until = now + FRESH_S if is_slow else 0.0
            _last_good[self.host] = self
        elif not is_slow and getattr(self._error, "errno", None) == socket.EAI_NONAME:
            # The name is gone, and its address may be another host's by now. macOS also says this after a timeout.
            _last_good.pop(self.host, None)
        _running.pop(self.host, None)
        self.is_done = True
        self._tell_listeners()

    def _tell_listeners(self) -> None:
        with contextlib.suppress(IndexError):
            while True:
                listener = self._listeners.pop(0)
                # The listener's event loop may be closed by now.
                with contextlib.suppress(RuntimeError):
                    listener()


_running: dict[str, Lookup] = {}
_last_good: dict[str, Lookup] = {}
_limit_s = ContextVar("limit_s", default=math.inf)

if hasattr(os, "register_at_fork"):
    # The child has none of the threads.
    os.register_at_fork(after_in_child=_running.clear)


def begin_lookup(host: str) -> Lookup:
    """Start to look up a host, or return the look-up that is under way. That of an IP address is done at once."""
    new = Lookup(host)
    with contextlib.suppress(ValueError):
        ipaddress.ip_address(host)
        new._found, new.is_done = [(host, 0)], True
        return new
    start_thread = original("_thread", "start_new_thread")
    if (running := _running.setdefault(host, new)) is not new:
        return running
    try:
        if sys.is_finalizing():
            raise RuntimeError("a new thread would never run")
        start_thread(new._run, ())
    except RuntimeError:
        # The program is ending, or has too many threads.
        _running.pop(host, None)
        new._run()
    except BaseException:
        # A signal's handler has raised this. Nobody may wait for a look-up that hasn't begun.
        _running.pop(host, None)
        raise
    return new


def find_addresses(
    host: str, port: int, limit_s: float = math.inf, sleep: Callable[[float], object] | None = None
) -> list[tuple[str, int]]:
    """
    Return the addresses of a host, after `limit_s` at most. See `Lookup.addresses` for the errors.

    :param sleep: None means `time.sleep`. Unlike a wait for a lock, it lets gevent's other greenlets run.
    """
    lookup, end, pause_s = begin_lookup(host), time.monotonic() + min(limit_s, _limit_s.get()), 0.0001
    while wait_s := lookup.wait_s(end - time.monotonic()):
        (sleep or time.sleep)(min(wait_s, pause_s))
        pause_s = min(1.5 * pause_s, 0.02)
    return lookup.addresses(port)


@contextlib.contextmanager
def lookups_within(limit_s: float) -> Iterator[None]:
    """Limit each `find_addresses` in this block, for example those that check a configuration."""
    token = _limit_s.set(limit_s)
    try:
        yield
    finally:
        _limit_s.reset(token)
