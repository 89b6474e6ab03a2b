"""
Lets a start wait for network addresses that aren't available yet, and for commands that read its data.

At boot, a server may start before its VPN is up, before DHCP has answered, or before its name is in DNS. After a power
cut, this happens to all servers at once. If they gave up, the cluster would stay down until an operator came.
"""

from __future__ import annotations

import errno
import math
import socket
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

import attrs

from txraft.errors import CannotStart
from txraft.net.addresses import addresses_to_bind, is_wildcard
from txraft.net.lookups import SLOW_S, lookups_within
from txraft.storage.files import has_readers

R = TypeVar("R")

WAIT_S = 120.0
"""How long a start waits. Kubernetes may cache for 30 s that a name is unknown."""
RETRY_S = 0.5


class NotYet(CannotStart):
    """The server can't start now, but a later attempt may succeed."""


class LateAddress(NotYet):
    """A name has no address, or this host lacks an address. That is a mistake, or the network isn't up yet."""


def require_addresses(hosts: Iterable[tuple[str, str]]) -> None:
    """
    Check that this host has the addresses on which a server will listen. This can block for name resolution.

    :param hosts: the setting that names each address, for the message, and the IP address or host name.
    :raises LateAddress: one is missing. The server reports all other problems when it binds its ports.
    """
    for setting, host in hosts:
        if _is_missing(host):
            raise LateAddress(f"{setting}: {host} is not an address of this host; correct it, or bring its network up")


def _is_missing(host: str) -> bool:
    if not host or is_wildcard(host):
        return False
    try:
        family, address = addresses_to_bind(host, 0)[0]
        with socket.socket(family) as probe:
            probe.bind(address)
    except OSError as error:
        # Linux also refuses a new IPv6 address for a second or two, while it looks for a duplicate.
        return isinstance(error, socket.gaierror) or error.errno in (errno.EADDRNOTAVAIL, errno.ENODEV)
    return False


def require_no_readers(data_dir: str) -> None:
    """:raises NotYet: a command reads the data. The server reports other holders of the lock when it opens its log."""
    if has_readers(data_dir):
        raise NotYet(f"{data_dir}: a command such as `raftctl log` or `verify` reads this data; end it, or its pager")


@attrs.define
class Waiting:
    """
    Repeats the steps of one start while they raise `NotYet`. After `limit_s` in all, it raises the error.

    :param tell: gets a sentence for the operator, once for each new reason.
    :param limit_s: 0 never waits, and `math.inf` never gives up.
    """

    _tell: Callable[[str], object]
    _limit_s: float
    _since: float | None = None
    _told: str = ""

    def until(self, step: Callable[[], R]) -> R:
        """Return the result of `step`. This blocks."""
        while True:
            try:
                return step()
            except NotYet as error:
                self._report_waiting(error)
            time.sleep(RETRY_S)

    async def until_async(self, step: Callable[[], R], repeat: Callable[[float, Callable[[], R]], Awaitable[R]]) -> R:
        """Return the result of `step`. `repeat` sleeps for so many seconds, and then runs the step."""

        def quick_step() -> R:
            # A slow name server must hold up neither the loop nor a stop. A later attempt gets its answer.
            with lookups_within(SLOW_S if self._limit_s else math.inf):
                return step()

        late: NotYet | None = None
        while True:
            try:
                return quick_step() if late is None else await repeat(RETRY_S, quick_step)
            except NotYet as error:
                late = error
                self._report_waiting(error)

    def _report_waiting(self, error: NotYet) -> None:
        """:raises NotYet: the time is over."""
        now = time.monotonic()
        self._since = now if self._since is None else self._since
        left_s = self._since + self._limit_s - now
        if left_s <= 0:
            raise error
        if str(error) != self._told:
            self._told = str(error)
            self._tell(f"{error}; trying again" + ("" if math.isinf(left_s) else f" for {left_s:.0f} s"))
