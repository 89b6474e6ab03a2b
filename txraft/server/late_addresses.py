"""
Makes a starting server wait for network addresses that aren't available yet, and for tools that are reading its data.

At boot, a server may start before its VPN is up, before DHCP has answered, or before its name is in DNS. After a power
cut, this happens to all servers at once. If they gave up, the cluster would stay down until an operator intervened.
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
"""How long a starting server keeps retrying. Kubernetes may cache a failed DNS lookup for 30 s."""
RETRY_S = 0.5


class NotYet(CannotStart):
    """The server can't start now, but a later attempt may succeed."""


class LateAddress(NotYet):
    """
    A name doesn't resolve, or an address isn't on this host. Either it is misconfigured, or the network isn't up yet.
    """


def require_addresses(hosts: Iterable[tuple[str, str]]) -> None:
    """
    Check that this host has the addresses on which a server will listen. This can block for name resolution.

    :param hosts: pairs of the setting to name in the error message, and the IP address or host name.
    :raises LateAddress: an address is missing. The server reports all other problems when it binds its ports.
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
        # Linux also refuses a new IPv6 address for a second or two, during duplicate address detection.
        return isinstance(error, socket.gaierror) or error.errno in (errno.EADDRNOTAVAIL, errno.ENODEV)
    return False


def require_no_readers(data_dir: str) -> None:
    """
    Raise `NotYet` if a tool such as `raftctl log` is reading the data directory.

    The server reports any other holder of the lock when it opens its log.
    """
    if has_readers(data_dir):
        raise NotYet(
            f"{data_dir}: a command such as `raftctl log` or `verify` is reading this data; quit that command or its "
            "pager"
        )


@attrs.define
class Waiting:
    """
    Retries a server's startup steps while they raise `NotYet`, and re-raises that error after `limit_s` in total.

    :param tell: called with a message for the operator, once for each new reason.
    :param limit_s: 0 never waits, and `math.inf` never gives up.
    """

    _tell: Callable[[str], object]
    _limit_s: float
    _since: float | None = None
    _told: str = ""

    def until(self, step: Callable[[], R]) -> R:
        """Retry `step` until it stops raising `NotYet`, and return its result. This blocks."""
        while True:
            try:
                return step()
            except NotYet as error:
                self._report_waiting(error)
            time.sleep(RETRY_S)

    async def until_async(self, step: Callable[[], R], repeat: Callable[[float, Callable[[], R]], Awaitable[R]]) -> R:
        """Like `until`, but asynchronous. For each retry, `repeat(seconds, step)` must sleep and then run the step."""

        def quick_step() -> R:
            # A slow name server must not block the loop or delay a shutdown. A later attempt picks up its answer.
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
        """
        Tell the operator why the start is waiting, if the reason is new. :raises NotYet: the time limit has expired.
        """
        now = time.monotonic()
        self._since = now if self._since is None else self._since
        left_s = self._since + self._limit_s - now
        if left_s <= 0:
            raise error
        if str(error) != self._told:
            self._told = str(error)
            self._tell(f"{error}; trying again" + ("" if math.isinf(left_s) else f" for {left_s:.0f} s"))
