"""`Locks`: the replicated state of locks and semaphores. `holding` is the client side."""

from __future__ import annotations

from collections.abc import Callable, KeysView
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from itertools import islice
from typing import TYPE_CHECKING

from txraft import Machine, command, helper, query
from txraft.errors import LockLost
from txraft.parts import changes, timers
from txraft.parts.arguments import (
    LEASE,
    MAX_ROWS,
    MIN_LEASE,
    require_duration,
    require_lease,
    require_number,
    require_text,
)

if TYPE_CHECKING:
    from txraft.parts.locks.holding import Hold

MAX_COUNT = 1000
MAX_RUNS = 1000
"""The maximum number of `Locks.once` task names whose last run is remembered."""
MAX_UNFINISHED = 10
"""How many earlier, unfinished runs of a `Locks.once` task may still report success. A run can outlast its period."""
PLACE = timedelta(seconds=10)
"""
The longest a waiter keeps its place without renewing it, so that a dead waiter is dropped soon even with a long lease.
"""


@dataclass(frozen=True)
class Holder:
    """
    A holder of a lock.

    :ivar owner: the name that the holder gave itself.
    :ivar token: its fencing token.
    :ivar since: when it acquired the lock, in UTC. None if old data doesn't record that. `==` ignores this field.
    """

    owner: str
    token: int
    since: datetime | None = field(default=None, compare=False)


@dataclass(frozen=True)
class LockInfo:
    """
    A lock that is in use.

    :ivar count: how many may hold it at once.
    :ivar holders: its ten oldest holders.
    :ivar held: how many hold it.
    :ivar waiting: how many wait for it.
    """

    name: str
    count: int
    holders: list[Holder]
    held: int
    waiting: int


@dataclass(frozen=True)
class Run:
    """
    The last run of a task that is coordinated by `Locks.once`. Its times are in UTC.

    :ivar owner: the name that the caller gave itself.
    :ivar ended: None while the task is running, and forever if the caller has died.
    :ivar status: its exit status. None while `ended` is None.
    :ivar succeeded: the end of the last run with the status 0, which may be an earlier run. None if no success is
        known.
    """

    name: str
    owner: str
    period: timedelta
    started: datetime
    ended: datetime | None
    status: int | None
    succeeded: datetime | None


# Servers of release 0.3 read these three classes from snapshots, so the state that revision 2 adds is in separate
# attributes of `Locks`.


@dataclass(slots=True)
class _Lease:
    """The stored lease of a lock's holder or waiter. A waiter's token is 0."""

    owner: str
    token: int
    end: timedelta


@dataclass(slots=True)
class _Lock:
    """The stored state of one lock. `holders` and `waiters` map each claim to its lease, oldest first."""

    count: int
    holders: dict[str, _Lease]
    waiters: dict[str, _Lease]


@dataclass(slots=True)
class _Turn:
    """
    The last call of `Locks.once` that returned True for a name.

    `due` is when the next period starts. An empty `claim` means that the run was given back, so another caller may run
    the task in this period.
    """

    claim: str
    time: datetime
    due: datetime


class Locks(Machine):
    """
    Named locks, granted first come, first served. Clients use `hold`, and commands use `require`.

    A lock exists only while it is held. Every command is safe to retry after `OutcomeUnknown`.
    """

    _txraft_revision = 2
    _txraft_added = "finish_once", "last_run", "last_runs"

    _locks: dict[str, _Lock]
    _ends: list[tuple[timedelta, str, str]]  # Timers: (expiry time, lock name, claim) of each lease.
    _last_token: int
    _turns: dict[str, _Turn]
    # From revision 2 on:
    __since: dict[int, datetime]  # When each holder got its lock, by token.
    # For each name passed to `once`: the claim of its last run, that run, and the claims of earlier unfinished runs.
    # The name whose run started most recently comes last.
    __runs: dict[str, tuple[str, Run, tuple[str, ...]]]

    @helper
    def hold(
        self,
        name: str,
        *,
        lease: timedelta = LEASE,
        timeout: timedelta | None = None,
        owner: str | None = None,
        count: int = 1,
        on_lost: Callable[[], object] | None = None,
    ) -> Hold:
        """
        Wait for a lock, and hold it while the body of `with` or `async with` runs.

            with shop.locks.hold("report") as lock:
                write_report(fence=lock.token)

        A background thread renews the lease. If it can't, the lock is lost: `is_held` becomes False, asyncio cancels
        the body, and the end of `with` raises `LockLost`.

        :param lease: if this program dies, the lock passes to the next waiter within this time.
        :param timeout: how long to wait before raising `LockTimeout`. None waits forever, even while the cluster is
            down, or hasn't switched to a `version` that adds this part.
        :param owner: a human-readable name, which `Locks.owner` returns. The default is the host name and the process
            id.
        :param count: how many may hold the lock at once. All callers must pass the same number.
        :param on_lost: called in another thread when the lock is lost.
        """
        # Imported here, so that a server doesn't load the clients' code.
        from txraft.parts.leases import process_name
        from txraft.parts.locks.holding import Hold

        owner = process_name() if owner is None else owner
        _require_valid(name, lease, owner, count)
        if timeout is not None:
            require_duration("timeout", timeout)
        if not (on_lost is None or callable(on_lost)):
            raise TypeError(f"on_lost is {on_lost!r}; pass a function without parameters")
        return Hold(self, name, lease, min(lease, PLACE), timeout, owner, count, on_lost)

    @command
    def acquire(
        self, name: str, claim: str, lease: timedelta = LEASE, owner: str = "", count: int = 1, wait: bool = True
    ) -> int | None:
        """
        Take a lock and return its token, or join its queue of waiters and return None. `hold` does this for you.

        A place in the queue lasts for `lease`, and for 10 seconds at most. Call this again to keep the place. When
        `token` shows that the lock has passed to you, call this once more to get the full lease. Until you do, the lock
        expires at the time when your place would have expired.

        :param claim: a random string that identifies the caller. The same claim keeps its place or its token.
        :param owner: a human-readable name. Two claims exclude each other even if they have the same owner.
        :param count: how many may hold the lock at once.
        :param wait: if False, don't join the queue.
        :raises ValueError: the lock is in use with a different count.
        """
        _require_valid(name, lease, owner, count)
        require_text("claim", claim)
        if name not in self._locks:
            changes.put(self, self._locks, name, _Lock(count, {}, {}))
        lock = self._locks[name]
        if lock.count != count:
            raise ValueError(f"count is {count}, but the lock {name!r} is in use with count={lock.count}; use the same")
        if claim not in lock.holders and claim not in lock.waiters:
            if not wait and len(lock.holders) == count:
                return None
            changes.put(self, lock.waiters, claim, _Lease(owner, 0, self.elapsed))
            changes.add_timer(self, self._ends, (self.elapsed, name, claim))
            self._pass_on(name)
        if claim in lock.waiters:
            self._extend(name, claim, lock.waiters[claim], min(lease, PLACE))
            return None
        self._extend(name, claim, lock.holders[claim], lease)
        return lock.holders[claim].token

    @command
    def renew(self, name: str, token: int, lease: timedelta = LEASE) -> bool:
        """Extend a lock's lease to at least `lease` from now. Return False if the token no longer holds the lock."""
        require_lease(lease)
        for claim, held in self._holders(name).items():
            if held.token == token:
                self._extend(name, claim, held, lease)
                return True
        return False

    @command
    def release(self, name: str, claim: str) -> bool:
        """Give up a lock, or a place in its queue of waiters. Return whether the claim held the lock."""
        lock = self._locks.get(name)
        if lock is None:
            return False
        was_held = claim in lock.holders
        if was_held or claim in lock.waiters:
            self._remove(name, claim)
            self._pass_on(name)
        return was_held

    @command
    def once(self, name: str, period: timedelta, claim: str, owner: str = "") -> bool:
        """
        Return True if the caller should run a task now, and False if it has already run in this period.

            claim = secrets.token_hex()
            if shop.locks.once("backup", timedelta(days=1), claim, owner=socket.gethostname()):
                status = subprocess.call(["backup.sh"])
                shop.locks.finish_once("backup", claim, status, give_back=status != 0)

        Use this when several hosts have the same cron job. It takes no lock. The first run starts a period, by the
        cluster's time of day. The hosts' clocks differ, so the next call may succeed up to 10 % early: with a period of
        one hour, after 54 minutes. Its period still starts on time, so calling early doesn't increase the number of
        runs.

        :param claim: a random string that identifies the caller. The same claim gets the same answer again.
        :param owner: a human-readable name, which `last_run` shows.
        """
        require_text("name", name)
        require_duration("period", period, MIN_LEASE)
        require_text("claim", claim)
        require_text("owner", owner, may_be_empty=True)
        self._forget_turns()
        due, last = self.now, self._turns.get(name)
        if last is not None:
            # The last caller may have had a longer period.
            due = max(due, min(last.due, last.time + period + period // 10))
            # A repeated request gets the same answer, and changes nothing. In particular, it must not reclaim a run
            # that its caller has given back.
            if claim == (last.claim or self.__runs.get(name, ("",))[0]):
                return True
        if last is None or self.now >= due - period // 10:
            changes.put(self, self._turns, name, _Turn(claim, self.now, due + period))
        elif not last.claim:
            # The run was given back. The period's end stays the same, or else a retry at noon would prevent the next
            # night's run.
            changes.assign(self, last, "claim", claim)
        else:
            return False
        if self._txraft_revision >= 2:
            self.__begin_run(name, period, claim, owner)
        return True

    @command
    def finish_once(self, name: str, claim: str, status: int, give_back: bool = False) -> bool:
        """
        Record the outcome of a run that `once` allowed. Return False if it is no longer the last run.

        If a later run has started, only a success of this one is recorded, in `Run.succeeded`.

        :param status: the exit status; 0 means success.
        :param give_back: let the next caller in this period run the task, for example after a failure.
        """
        require_number("status", status, -(2**31), 2**31 - 1)
        if name not in self.__runs:
            return False
        last_claim, run, unfinished = self.__runs[name]
        if claim == last_claim and run.ended is None:
            run = replace(run, ended=self.now, status=status)
            if give_back and name in self._turns:
                changes.assign(self, self._turns[name], "claim", "")
        elif claim in unfinished:
            unfinished = tuple(each for each in unfinished if each != claim)
        else:
            return claim == last_claim
        run = replace(run, succeeded=self.now) if status == 0 else run
        changes.put(self, self.__runs, name, (last_claim, run, unfinished))
        return claim == last_claim

    @query
    def last_run(self, name: str) -> Run | None:
        """
        Return the last run of the `once` task `name`, or None. Only the 1,000 most recently run tasks are remembered.
        """
        return self.__runs[name][1] if name in self.__runs else None

    @query
    def last_runs(self, limit: int = 100) -> list[Run]:
        """Return the last run of each of up to `limit` `once` tasks, newest first."""
        require_number("limit", limit, 0, MAX_ROWS)
        return [run for _, run, _ in islice(reversed(self.__runs.values()), limit)]

    @query
    def require(self, name: str, token: int) -> None:
        """
        Check a fencing token, such as in a command of yours that only the lock's holder may run.

        :raises LockLost: the token doesn't hold the lock.
        """
        if all(held.token != token for held in self._holders(name).values()):
            raise LockLost(f"the token {token!r} doesn't hold the lock {name!r}; take the lock again")

    @query
    def token(self, name: str, claim: str) -> int | None:
        """Return the token of a claim, or None if it doesn't hold the lock. A waiter watches this."""
        held = self._holders(name).get(claim)
        return None if held is None else held.token

    @query
    def owner(self, name: str) -> str | None:
        """Return the owner of a lock's oldest holder, or None if the lock is free. Watch this to follow an election."""
        return next((held.owner for held in self._holders(name).values()), None)

    @query
    def holders(self, name: str) -> list[Holder]:
        """Return the holders of a lock, the oldest first."""
        return [Holder(held.owner, held.token, self.__since.get(held.token)) for held in self._holders(name).values()]

    @query
    def size(self) -> int:
        """Return how many locks are in use."""
        return len(self._locks)

    @query
    def overview(self, limit: int = 100) -> list[LockInfo]:
        """Return up to `limit` locks, beginning with the one that has been in use for longest."""
        require_number("limit", limit, 0, MAX_ROWS)
        return [
            LockInfo(name, lock.count, self.holders(name)[:10], len(lock.holders), len(lock.waiters))
            for name, lock in islice(self._locks.items(), limit)
        ]

    def wake_at(self) -> timedelta | None:
        return self._ends[0][0] if self._ends else None

    def wake(self) -> None:
        ended = timers.due(self._ends, self.elapsed)
        for _, name, claim in ended:
            self._remove(name, claim)
        # Pass the locks on after all removals, so that none goes to a waiter whose place has expired, too.
        for name in dict.fromkeys(name for _, name, _ in ended):
            self._pass_on(name)

    def _txraft_place(self, method: str) -> tuple[str, str] | None:
        """
        If `method` is the query that waiters watch, return the names of its lock and claim parameters, else None.

        See `txraft.machine_extras.Front`.
        """
        return ("name", "claim") if method == "token" and type(self).token is Locks.token else None

    def _txraft_front(self, name: str, claims: KeysView[str]) -> tuple[set[str], list[str]]:
        """
        Return the waiters whose watches should be answered now: those of `claims` that hold the lock.

        The second item is always an empty list. See `txraft.machine_extras.Front`.
        """
        return claims & self._holders(name).keys(), []

    def check(self) -> None:
        ends, tokens = [], []
        for name, lock in self._locks.items():
            assert 0 < len(lock.holders) <= lock.count, f"{name!r} has {len(lock.holders)} holders"
            assert not lock.waiters or len(lock.holders) == lock.count, f"{name!r} is free, but has waiters"
            ends += [(each.end, name, claim) for claim, each in (*lock.holders.items(), *lock.waiters.items())]
            tokens += [held.token for held in lock.holders.values()]
        assert self._ends == sorted(ends), "the timers aren't those of the leases"
        assert len(set(tokens)) == len(tokens), "two holders have the same token"
        assert all(0 < token <= self._last_token for token in tokens), "a token wasn't issued"
        assert self.__since.keys() <= {*tokens}, "a holder has left its time behind"

    def _raise_counters(self, floor: int) -> None:
        """
        Raise the token counter to `floor`, to skip the tokens that the cluster may have issued before a restore.

        See `txraft.typed.versions.token_floor`.

        A holder in the backup may have lost its lock after the backup was made. So its token becomes invalid, and its
        claim gets a new one. The lock stays taken until the holder notices that and releases it, or until its lease
        expires.
        """
        if self._last_token >= floor:
            return
        self._last_token = floor
        for held in (held for lock in self._locks.values() for held in lock.holders.values()):
            self._last_token += 1
            if held.token in self.__since:
                self.__since[self._last_token] = self.__since.pop(held.token)
            held.token = self._last_token

    def _forget_turns(self) -> None:
        """
        Drop the records of `once` whose period is over. Each call checks the next two records, so no timer is needed.
        """
        for name in [*islice(self._turns, 2)]:
            if (turn := changes.pop(self, self._turns, name)).due > self.now:
                changes.put(self, self._turns, name, turn)

    def __begin_run(self, name: str, period: timedelta, claim: str, owner: str) -> None:
        run = Run(name, owner, period, self.now, None, None, None)
        unfinished: tuple[str, ...] = ()
        if name in self.__runs:
            last_claim, last, unfinished = changes.pop(self, self.__runs, name)
            run = replace(run, succeeded=last.succeeded)
            if last.ended is None:
                unfinished = (*unfinished, last_claim)[-MAX_UNFINISHED:]
        changes.put(self, self.__runs, name, (claim, run, unfinished))
        if len(self.__runs) > MAX_RUNS:
            changes.pop(self, self.__runs, next(iter(self.__runs)))

    def _holders(self, name: str) -> dict[str, _Lease]:
        return self._locks[name].holders if name in self._locks else {}

    def _extend(self, name: str, claim: str, lease: _Lease, duration: timedelta) -> None:
        changes.remove_timer(self, self._ends, (lease.end, name, claim))
        # Never shorten a lease: the caller may rely on an earlier response.
        changes.assign(self, lease, "end", max(lease.end, self.elapsed + duration))
        changes.add_timer(self, self._ends, (lease.end, name, claim))

    def _remove(self, name: str, claim: str) -> None:
        lock = self._locks[name]
        lease = changes.pop(self, lock.holders if claim in lock.holders else lock.waiters, claim)
        changes.remove_timer(self, self._ends, (lease.end, name, claim))
        changes.discard(self, self.__since, lease.token)

    def _pass_on(self, name: str) -> None:
        """Grant a lock to its first waiters until it has `count` holders. Delete the lock if it has no holder."""
        lock = self._locks[name]
        while lock.waiters and len(lock.holders) < lock.count:
            claim = next(iter(lock.waiters))
            lease = changes.pop(self, lock.waiters, claim)
            changes.put(self, lock.holders, claim, lease)
            self._last_token += 1
            changes.assign(self, lease, "token", self._last_token)
            if self._txraft_revision >= 2:
                changes.put(self, self.__since, lease.token, self.now)
        if not lock.holders:
            changes.pop(self, self._locks, name)


def _require_valid(name: str, lease: timedelta, owner: str, count: int) -> None:
    require_text("name", name)
    require_lease(lease)
    require_text("owner", owner, may_be_empty=True)
    require_number("count", count, 1, MAX_COUNT)
