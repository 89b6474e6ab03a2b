"""Locks for programs on several hosts, and elections among them. See `held`."""

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import timedelta

from txraft import Machine, command, query
from txraft.client import AsyncClient
from txraft.errors import OutcomeUnknown, Unavailable

TRUSTED = 0.9
"""A holder relies on its lease for this fraction of its duration. The rest allows for clock drift and cleanup."""


@dataclass
class Lease:
    owner: str
    token: int
    end: timedelta
    claim: str = ""


class Locks(Machine):
    version = 2

    leases: dict[str, Lease]
    last_token: int

    @command
    def take(self, name: str, owner: str, seconds: float, claim: str = "") -> int | None:
        """
        Take a lock. Return its token, or None if somebody else has it.

        :param owner: a name for people, which several programs may have.
        :param claim: tells such programs apart. The same owner with the same claim gets the same token again.
        """
        end = self.elapsed + timedelta(seconds=seconds)
        lease = self.leases.get(name)
        if lease is None:
            self.last_token += 1
            lease = self.leases[name] = Lease(owner, self.last_token, end, claim)
        if (lease.owner, lease.claim) != (owner, claim):
            return None
        lease.end = end
        return lease.token

    @command
    def renew(self, name: str, token: int, seconds: float) -> bool:
        """Keep a lock for longer. Return False if its lease has ended."""
        lease = self.leases.get(name)
        if lease is None or lease.token != token:
            return False
        lease.end = max(lease.end, self.elapsed + timedelta(seconds=seconds))
        return True

    @command
    def release(self, name: str, owner: str, claim: str = "") -> None:
        lease = self.leases.get(name)
        if lease is not None and (lease.owner, lease.claim) == (owner, claim):
            del self.leases[name]

    @query
    def owner(self, name: str) -> str | None:
        return self.leases[name].owner if name in self.leases else None

    @query
    def end(self, name: str) -> timedelta | None:
        return self.leases[name].end if name in self.leases else None

    def wake_at(self) -> timedelta | None:
        return min((lease.end for lease in self.leases.values()), default=None)

    def wake(self) -> None:
        self.leases = {name: lease for name, lease in self.leases.items() if lease.end > self.elapsed}


@contextlib.asynccontextmanager
async def held(client: AsyncClient[Locks], name: str, owner: str, seconds: float = 30) -> AsyncIterator[int]:
    """
    Wait for a lock, and hold it while the body of `async with` runs. The value is the lock's token.

    The lock is renewed for as long as the body runs. If that fails, the body is cancelled before the lease ends, and
    this raises `TimeoutError`. It also does so if the body has outlasted the lease, for example by blocking the loop.

    :param owner: a name for people, and for `Locks.owner`. Two holders exclude each other even if it is the same.
    """
    if not seconds > 0:
        raise ValueError(f"seconds is {seconds}; a lease must last for more than 0 seconds")
    claim = secrets.token_hex(16)
    try:
        token, end = await _take(client, name, owner, seconds, claim)
        async with asyncio.timeout_at(end) as limit:
            keeping = asyncio.create_task(_keep(client, name, token, seconds, limit))
            try:
                yield token
            finally:
                keeping.cancel()
        if limit.expired() or _now() >= limit.when():
            raise TimeoutError(f"the lock {name!r} may have ended before its body did")
    finally:
        # If no server can be reached, the lease ends by itself.
        with contextlib.suppress(OutcomeUnknown, Unavailable, TimeoutError):
            async with asyncio.timeout(seconds):
                await client.call(Locks.release, name, owner, claim)


async def _take(client: AsyncClient[Locks], name: str, owner: str, seconds: float, claim: str) -> tuple[int, float]:
    """Wait for a lock. Return its token, and the time until which its lease can be relied on."""
    while True:
        # The lease begins at the servers, after this.
        asked = _now()
        token = await client.call(Locks.take, name, owner, seconds, claim)
        if token is None:
            async for other in client.watch(Locks.owner, name):
                if other is None:
                    break
        # A late answer may be about a lease that has ended, or leave no time to renew it.
        elif _now() < asked + seconds / 2:
            return token, asked + TRUSTED * seconds


async def _keep(client: AsyncClient[Locks], name: str, token: int, seconds: float, limit: asyncio.Timeout) -> None:
    """Renew a lease periodically, and extend the timeout of the `async with` body to match."""
    while True:
        await asyncio.sleep(seconds / 4)
        asked = _now()
        with contextlib.suppress(OutcomeUnknown, Unavailable):
            is_ours = await client.call(Locks.renew, name, token, seconds)
            if limit.expired():
                return
            limit.reschedule(asked + TRUSTED * seconds if is_ours else asked)


def _now() -> float:
    return asyncio.get_running_loop().time()
