"""
Checks the logins of one server's clients, and changes the cluster's users.

A password is checked in another thread, as that takes about 0.1 s, and one at a time. After a right one, this server
recognizes the password at once. So a client can open many connections.

A wrong password is answered after `WRONG_S`. Until then, other logins for the same user from the same address wait. So
more connections don't make guessing faster, and clients at other addresses don't notice. The same holds for all users
whose password this server doesn't recognize yet: of one address, it hashes only one wrong password in that time.

A program with an old password tries it again and again, and others may share its address behind a proxy. Only its first
attempt keeps them waiting, since a repetition tells a guesser nothing new. A repetition waits for its turn like any
login, so nobody can quickly find out which passwords were tried. Then it lets the others pass, and waits for `WRONG_S`.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections.abc import Callable, Iterator
from typing import Any

import attrs
from twisted.internet.defer import Deferred, DeferredLock, succeed
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

import txraft.node
from txraft.core.levels import Feature
from txraft.errors import UserRefused
from txraft.sessions.passwords import MAX_PASSWORD_BYTES, PasswordHash
from txraft.sessions.users import ChangeKind, User, UserChange
from txraft.util.slices import in_slices

WRONG_S = 2.0
"""How long a client waits for the answer to a wrong password."""

RETRY_S = 0.25
"""How soon a server tries again to learn who the users are, if there is no leader after its start."""

MAX_USERS = 1000

MAX_WRONG = 4096
"""How many wrong logins a server recognizes. It forgets the one that came least recently."""

_log = Logger()


@attrs.define(eq=False)
class _Check:
    """One password that is being checked, and the logins that wait for the result."""

    callers: list[Deferred[User | None]]
    task: Deferred[None] | None = None


class _Repeated(Exception):
    """A login is already known to be wrong."""


class Logins:
    """
    The users of one server. Its `Host` makes this object, and sets `RaftNode.logins` if a port has users.

    :param run_in_thread: calls a function with arguments in another thread. Returns a Deferred of the result.
    :param has_keys: whether users can be limited to some keys.
    :ivar on_change: called when the users have changed, when `is_ready` has become true, and when that has failed.
    :ivar on_open: called at once if clients need no password after a change, before any of them gets these rights.
    :ivar is_ready: whether this server knows the users. After its start, it first has to catch up with the log.
    :ivar problem: why that has failed, for example because there is no leader. Only set while `on_change` runs, so that
        clients that have waited get an answer. Later requests wait for the next attempt.
    """

    def __init__(
        self,
        node: txraft.node.node.Node,
        clock: IReactorTime,
        run_in_thread: Callable[..., Deferred[Any]],
        has_keys: bool = False,
    ) -> None:
        self.has_keys = has_keys
        self.is_ready = False
        self.problem: BaseException | None = None
        self.on_change: Callable[[], None] = lambda: None
        self.on_open: Callable[[], None] = lambda: None
        self._node = node
        self._users = node.sessions.users
        self._users.listeners.append(self._changed)
        self._clock = clock
        self._run_in_thread = run_in_thread
        self._is_change_due = False
        self._removed: set[str] = set()
        """Users that were removed since the connections were told. They may exist again."""
        self._retry: IDelayedCall | None = None
        # The key is drawn at the start. So what is remembered of a password is worthless without this process.
        self._key = secrets.token_bytes(32)
        self._remembered: dict[str, tuple[str, bytes]] = {}
        """By user name, the hash of the password, and a quick hash of the right password."""
        self._wrong: dict[bytes, None] = {}
        """The `_mark` of each recent wrong login, the oldest first."""
        self._at_work = DeferredLock()
        self._lanes: dict[tuple[str, str], DeferredLock] = {}
        """By address and user name. There is one while a login waits or was wrong. See `login`."""
        self._checks: dict[object, _Check] = {}
        """By address, user name, hash of the password, and the user as it was when the check began."""

    # -- the users

    def start(self) -> None:
        """Learn who the users are. Call this when the node runs."""
        self._retry = None
        caught_up = self._node.catch_up()
        caught_up.addCallbacks(self._caught_up, self._try_again)

    def _caught_up(self, _: object) -> None:
        self.is_ready = True
        self.on_change()

    def _try_again(self, failure: Failure) -> None:
        if self._node.running:
            self._retry = self._clock.callLater(RETRY_S, self.start)
            self.problem = failure.value
            self.on_change()
            self.problem = None

    def stop(self) -> None:
        """Don't try to catch up any more."""
        if self._retry is not None and self._retry.active():
            self._retry.cancel()

    def _changed(self, removed: str) -> None:
        """Tell the clients' connections in the next turn, because the node is applying entries now."""
        self._removed.add(removed)
        if self._users.stranger is not None:
            self.on_open()
        if not self._is_change_due:
            self._is_change_due = True
            self._clock.callLater(0, self._tell)

    def _tell(self) -> None:
        self._is_change_due = False
        if self.is_ready:
            self.on_change()
        self._removed.clear()

    def present(self, user: User | None = None) -> User | None:
        """
        Return the user of a connection now, if it was `user` before.

        :param user: None: the client hasn't logged in. Then the result is `ANYBODY` while the cluster has no users.
        """
        if not self.is_ready:
            return None
        if user is None or not user.password:
            return self._users.stranger
        return self._users.get(user.name) if user.name not in self._removed else None

    def named(self, name: str) -> User | None:
        """Return the present user of a client that has logged in at another member. Empty `name`: it hasn't."""
        return (self._users.get(name) or self._users.stranger) if self.is_ready else None

    # -- logins

    def login(self, address: str, name: str, password: bytes) -> Deferred[User | None]:
        """
        Check a login. Fires with the user, or with None after a while if the user or the password is wrong.

        If the caller cancels this, the login still counts.

        :param address: the client's IP address.
        """
        user = self._users.get(name)
        if user is not None and not user.password:
            return succeed(user)
        # All users whose password would have to be hashed share a lane. So guessing at one address takes little work.
        key = address, name if user is not None and self._remembers(user) else ""
        if key not in self._lanes and user is not None and self._is_remembered(user, password):
            return succeed(user)
        same = address, name, self._digest(password), user
        is_new, check = same not in self._checks, self._checks.setdefault(same, _Check([]))
        caller: Deferred[User | None] = Deferred(lambda caller: self._leave(check, caller))
        check.callers.append(caller)
        if is_new:
            task = Deferred.fromCoroutine(self._login(key, name, password))
            check.task = task.addBoth(lambda outcome: in_slices(self._clock, self._checked(outcome, same)))
        return caller

    def _checked(self, outcome: Any, same: object) -> Iterator[None]:
        callers = self._checks.pop(same).callers
        while callers:
            callers.pop(0).callback(self._unless_changed(outcome) if isinstance(outcome, User) else outcome)
            yield

    def _leave(self, check: _Check, caller: Deferred[User | None]) -> None:
        """A client doesn't wait any more. After the last one, nobody needs this check."""
        check.callers.remove(caller)
        if not check.callers and check.task is not None:
            check.task.cancel()

    async def _login(self, key: tuple[str, str], name: str, password: bytes) -> User | None:
        while True:
            known = self._users.get(name)
            try:
                return await self._in_lane(key, name, password)
            except _Repeated:
                deadline = self._clock.seconds() + WRONG_S
            # The password may have become right, and this server has yet to learn of that.
            await self._node.catch_up().addErrback(lambda _: None)
            if self._users.get(name) == known:
                await self._refuse(key[0], name, deadline)
                return None

    async def _in_lane(self, key: tuple[str, str], name: str, password: bytes) -> User | None:
        lane = self._lanes.setdefault(key, DeferredLock())
        await lane.acquire()
        outcome: Deferred[User | None] = Deferred()

        def end(found: Any) -> None:
            # Not in a `finally`: when the process ends, the interpreter closes coroutines, and others would go on.
            if not lane.waiting:
                self._lanes.pop(key, None)
            outcome.callback(found)
            lane.release()

        # If the client leaves, this goes on, and the lane stays closed. So leaving doesn't make guessing faster.
        Deferred.fromCoroutine(self._decide(key[0], name, password)).addBoth(end)
        return await outcome

    async def _decide(self, address: str, name: str, password: bytes) -> User | None:
        """Return the user, or None after `WRONG_S`. :raises _Repeated: at once."""
        deadline = self._clock.seconds() + WRONG_S
        known = self._users.get(name)
        mark = self._mark(address, name, password, known)
        if mark in self._wrong:
            self._remember_wrong(mark)
            # In the next turn, so that many waiting repetitions don't call each other recursively.
            await deferLater(self._clock, 0)
            raise _Repeated
        user = await self._find(name, password)
        if user is None:
            # This server may have yet to learn of a new user or password.
            await self._node.catch_up().addErrback(lambda _: None)
            user = await self._find(name, password) if self._users.get(name) != known else None
        if user is None:
            if self._users.get(name) is known:
                self._remember_wrong(mark)
            await self._refuse(address, name, deadline)
        return user

    async def _refuse(self, address: str, name: str, deadline: float) -> None:
        await deferLater(self._clock, max(0.0, deadline - self._clock.seconds()))
        # Somebody may have typed a password as the name, so the log has only names of users.
        what = f"wrong password for the user {name}" if self._users.get(name) else "login of an unknown user"
        _log.warn("{what} from {address}", what=what, address=address)

    def _mark(self, address: str, name: str, password: bytes, user: User | None) -> bytes:
        """Return a keyed hash of a login. It changes when the user gets another password."""
        return self._digest(repr((address, name, user and user.password)).encode() + self._digest(password))

    def _remember_wrong(self, mark: bytes) -> None:
        self._wrong.pop(mark, None)
        self._wrong[mark] = None
        if len(self._wrong) > MAX_WRONG:
            del self._wrong[next(iter(self._wrong))]

    async def _find(self, name: str, password: bytes) -> User | None:
        """Return the user if the password is right."""
        user = self._users.get(name)
        if user is None or len(password) > MAX_PASSWORD_BYTES or not await self._is_right(user, password):
            return None
        return self._unless_changed(user)

    def _unless_changed(self, user: User) -> User | None:
        """Return the user with its present rights, or None if it was removed or got another password meanwhile."""
        now = self._users.get(user.name)
        return now if now is not None and now.password == user.password else None

    async def _is_right(self, user: User, password: bytes) -> bool:
        # One after the other. Mostly, the first one saves the others the work.
        if not self._remembers(user):
            return await self._at_work.run(lambda: Deferred.fromCoroutine(self._hash(user, password)))
        return self._is_remembered(user, password)

    async def _hash(self, user: User, password: bytes) -> bool:
        if self._remembers(user):
            return self._is_remembered(user, password)
        is_right: bool = await self._run_in_thread(lambda: PasswordHash.parse(user.password).matches(password))
        if is_right:
            self._remembered[user.name] = user.password, self._digest(password)
        return is_right

    def _remembers(self, user: User) -> bool:
        """Return whether this server can check the user's password without hashing it."""
        return user.name in self._remembered and self._remembered[user.name][0] == user.password

    def _is_remembered(self, user: User, password: bytes) -> bool:
        stored, digest = self._remembered.get(user.name, ("", b""))
        return stored == user.password and hmac.compare_digest(digest, self._digest(password))

    def _digest(self, password: bytes) -> bytes:
        return hashlib.blake2b(password, key=self._key).digest()

    # -- for operators

    def change(self, change: UserChange) -> Deferred[Any]:
        """
        Change a user on all servers. Only the leader can. Fires with None when the change is committed.

        Fails with `UserRefused`, or like `RaftNode.propose`.
        """
        self._node.leadership()
        refusal = self._refusal_of(change)
        if refusal:
            raise UserRefused(refusal)
        upgrades = self._node.upgrades
        outdated = [] if self._users.is_used else upgrades.behind(Feature.USERS)
        if change.may_run_scripts is not None and not upgrades.all_know(Feature.SCRIPT_PERMISSION):
            outdated = upgrades.behind(Feature.SCRIPT_PERMISSION)
        if outdated:
            raise UserRefused(
                f"{', '.join(outdated)} must first run this version of txraft; upgrade or start these servers, or "
                "remove them from the cluster"
            )
        return self._node.propose_session_entries([change.encode()], 0, forward=False).addCallback(_only)

    def _refusal_of(self, change: UserChange) -> str:
        if change.prefix and not self.has_keys:
            return "this state machine has no keys, so a user can't be limited to some of them"
        if change.may_run_scripts is not None and not self.has_keys:
            return "this state machine has no scripts, so a user can't be denied them"
        if change.kind is ChangeKind.ADD and len(self._users) >= MAX_USERS:
            return f"there are {MAX_USERS} users; remove some first"
        return ""


def _only(results: list[object]) -> object:
    """Return the only result. A `Failure` in a callback's result fails the Deferred."""
    return results[0]
