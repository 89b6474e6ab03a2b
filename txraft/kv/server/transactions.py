"""
Transactions: MULTI, EXEC, DISCARD, WATCH and UNWATCH.

After MULTI, the server keeps the commands of the connection. EXEC makes one entry of the log of them, so that every
server carries out all of them or none. If they only read, EXEC makes one query instead. `queue_command` in
`txraft.kv.server.dispatch` takes the commands in between.

WATCH is an entry of the log, too. From then on, all servers note whether the key changes, see `Keyspace`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import attrs
from twisted.python.failure import Failure

from txraft.kv.server.connection import Session
from txraft.kv.store.commands import Arguments, WrongRequest, check_keys
from txraft.kv.store.entries import Op, Query, pack_fields, pack_transaction
from txraft.kv.store.lua_states import sha1_hex
from txraft.kv.store.machine import KeyValueMachine
from txraft.kv.store.values import MAX_WATCHED, Refused
from txraft.sessions.users import User

ABORTED = Refused(b"EXECABORT Transaction discarded because of previous errors.")
_AT_NODE = object()


@attrs.frozen
class InOrder:
    """
    A command that needs the results of earlier ones.

    When these are known, `make` returns the bytes for the state machine: a query if `is_read`, or else a command.
    `finish` gets the result, and returns the client's. `fail` gets and returns the failure if there is no result.
    `scripts` has the sources of the scripts that a query runs. A query can't store them, so an entry does that first.
    """

    make: Callable[[], bytes]
    finish: Callable[[Any], object]
    fail: Callable[[Failure], Failure] = lambda failure: failure
    is_read: bool = False
    scripts: Sequence[bytes] = ()


def is_script_query(user: User, name: str) -> bool:
    """Return whether a request is for a script, and runs outside the log because it can't write."""
    if name in ("eval", "evalsha"):
        return not user.may_write
    return name in ("eval_ro", "evalsha_ro")


def sources_in(name: str, arguments: Arguments) -> Arguments:
    """Return the source of the script that a request has, or nothing."""
    if name == "script":
        return arguments[2:] if arguments[1].upper() == b"LOAD" else ()
    return arguments[1:2] if name in ("eval", "eval_ro") else ()


def not_stored(machine: KeyValueMachine, sources: Sequence[bytes]) -> list[bytes]:
    """Return those of the scripts that the machine doesn't have."""
    return [source for source in dict.fromkeys(sources) if sha1_hex(source) not in machine.scripts]


def pack_loads(sources: Sequence[bytes]) -> bytes:
    """Return a command that stores these scripts without running them."""
    loads = [pack_fields(Op.CALL, [b"script", b"load", source]) for source in sources]
    return loads[0] if len(loads) == 1 else pack_transaction({}, [(True, load) for load in loads])


@attrs.define
class Transaction:
    """
    The commands after MULTI.

    `max_bytes` limits their size. If `is_broken`, one of them was refused, and EXEC carries out none. `draft` is a copy
    of the session for commands such as CLIENT SETNAME, which take effect only with EXEC. None: there was none yet.
    """

    max_bytes: int
    is_broken: bool = False
    _requests: list[tuple[bool, bytes]] = attrs.field(factory=list)
    _results: list[object] = attrs.field(factory=list)
    _size: int = 0
    draft: Session | None = None
    _may_write: bool = False
    _scripts: list[bytes] = attrs.field(factory=list)

    def add_request(self, is_command: bool, request: bytes) -> None:
        """
        Add a command or query for the state machine.

        :raises WrongRequest: the transaction is too long.
        """
        self._grow(len(request) + 5)
        self._requests.append((is_command, request))
        self._results.append(_AT_NODE)
        self._may_write |= is_command

    def add_script(self, request: bytes, sources: Arguments) -> None:
        """
        Add the command of a script that can't write. `sources` has its source, if the client has sent that.

        :raises WrongRequest: the transaction is too long.
        """
        may_write = self._may_write
        self.add_request(True, request)
        self._may_write = may_write
        self._scripts += sources

    def add_result(self, result: object) -> None:
        """
        Add a command that this server has answered alone.

        :raises WrongRequest: the transaction is too long.
        """
        self._grow(len(result) if isinstance(result, bytes) else 64)
        self._results.append(result)

    def _grow(self, size: int) -> None:
        self._size += size
        if self._size > self.max_bytes:
            self.is_broken = True
            self._requests, self._results, self._scripts = [], [], []
            raise WrongRequest(Refused(b"ERR the transaction is longer than max_command_bytes=%d" % self.max_bytes))

    def in_order(self, session: Session, watched: dict[bytes, int]) -> InOrder:
        """Return the command or query that carries out the transaction if no key in `watched` has changed."""
        if not watched:
            # The requests that the client has sent after EXEC rely on this.
            self._change(session)

        def make() -> bytes:
            command = pack_transaction(watched, self._requests)
            return command if self._may_write else bytes([Query.TRANSACTION]) + command[1:]

        def finish(answer: object) -> object:
            if not isinstance(answer, list):
                return answer
            self._change(session)
            answers = iter(answer)
            return [next(answers) if result is _AT_NODE else result for result in self._results]

        return InOrder(make, finish, is_read=not self._may_write, scripts=() if self._may_write else self._scripts)

    def _change(self, session: Session) -> None:
        """Give the session what the transaction's commands have changed in its draft."""
        draft, self.draft = self.draft, None
        if draft is not None:
            session.name, session.formats = draft.name, draft.formats
            session.library, session.library_version = draft.library, draft.library_version


def multi(session: Session, arguments: Arguments) -> object:
    if session.transaction is not None:
        return Refused(b"ERR MULTI calls can not be nested")
    session.transaction = Transaction(session.context.host.settings.max_command_bytes)
    return True


def exec_(session: Session, arguments: Arguments) -> object:
    transaction = session.transaction
    if transaction is None:
        return Refused(b"ERR EXEC without MULTI")
    watched = session.watched
    session.transaction, session.watched = None, {}
    return ABORTED if transaction.is_broken else transaction.in_order(session, watched)


def discard(session: Session, arguments: Arguments) -> object:
    if session.transaction is None:
        return Refused(b"ERR DISCARD without MULTI")
    session.transaction, session.watched = None, {}
    return True


def watch(session: Session, arguments: Arguments) -> object:
    """The next EXEC does nothing if one of the keys has changed until then."""
    if session.transaction is not None:
        return Refused(b"ERR WATCH inside MULTI is not allowed")
    watched, keys = session.watched, check_keys(session.context.limits, arguments[1:])
    if len(watched) + len(keys) > MAX_WATCHED:
        return Refused(b"ERR a client can watch at most %d keys" % MAX_WATCHED)
    for key in keys:
        # If this WATCH fails, 0 stays, and EXEC does nothing.
        watched.setdefault(key, 0)

    def finish(index: Any) -> object:
        if type(index) is not int:
            return index
        for key in keys:
            watched[key] = watched[key] or index
        return True

    return InOrder(lambda: pack_fields(Op.WATCH, keys), finish)


def unwatch(session: Session, arguments: Arguments) -> object:
    """After MULTI, this has no effect: EXEC has checked the keys by then."""
    if session.transaction is None:
        # A WATCH without an answer still has the old dict.
        session.watched = {}
    return True
