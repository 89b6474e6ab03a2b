"""
Transactions: MULTI, EXEC, DISCARD, WATCH and UNWATCH.

After MULTI, the server queues the connection's commands; see `queue_command` in `txraft.kv.server.dispatch`. EXEC
combines them into one log entry, so that every server executes all of them or none. If they only read, EXEC combines
them into one query instead.

WATCH is a log entry too. From that entry on, all servers track whether the key changes; see `Keyspace`.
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
    A request that can't be encoded or sent until the connection's earlier requests have their results, such as EXEC.

    `make` then returns the bytes for the state machine: a query if `is_read`, and otherwise a command. `finish`
    converts the machine's result into the client's result. If the request fails, `fail` receives the failure and
    returns it. `scripts` holds the sources of the scripts that a query runs. A query can't store scripts, so a log
    entry stores them first.
    """

    make: Callable[[], bytes]
    finish: Callable[[Any], object]
    fail: Callable[[Failure], Failure] = lambda failure: failure
    is_read: bool = False
    scripts: Sequence[bytes] = ()


def is_script_query(user: User, name: str) -> bool:
    """Return whether the command `name` runs a script as a query, because it is read-only or `user` is read-only."""
    if name in ("eval", "evalsha"):
        return not user.may_write
    return name in ("eval_ro", "evalsha_ro")


def sources_in(name: str, arguments: Arguments) -> Arguments:
    """Return the script source in an EVAL, EVAL_RO or SCRIPT LOAD request as a list, which is empty for others."""
    if name == "script":
        return arguments[2:] if arguments[1].upper() == b"LOAD" else ()
    return arguments[1:2] if name in ("eval", "eval_ro") else ()


def uncached_scripts(machine: KeyValueMachine, sources: Sequence[bytes]) -> list[bytes]:
    """Return the scripts in `sources` that aren't in the machine's script cache, without duplicates."""
    return [source for source in dict.fromkeys(sources) if sha1_hex(source) not in machine.scripts]


def pack_loads(sources: Sequence[bytes]) -> bytes:
    """Return a command that stores these scripts without running them."""
    loads = [pack_fields(Op.CALL, [b"script", b"load", source]) for source in sources]
    return loads[0] if len(loads) == 1 else pack_transaction({}, [(True, load) for load in loads])


@attrs.define
class Transaction:
    """
    The commands that a client has queued since MULTI.

    `max_bytes` limits their total size. `is_broken` means that a command was refused, so EXEC will execute none of
    them. `draft` is a copy of the session for local commands such as CLIENT SETNAME, which take effect only at EXEC. It
    is None until the first local command.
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
        Add a read-only script's command. `sources` contains the script's source if the client sent it.

        :raises WrongRequest: the transaction is too long.
        """
        may_write = self._may_write
        self.add_request(True, request)
        self._may_write = may_write
        self._scripts += sources

    def add_result(self, result: object) -> None:
        """
        Add the result of a command that this server has answered locally.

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
        """Return the request for EXEC, which executes the transaction unless a key in `watched` has changed."""
        if not watched:
            # Apply the session changes now, because requests that are pipelined after EXEC rely on them.
            self._apply_draft(session)

        def make() -> bytes:
            command = pack_transaction(watched, self._requests)
            return command if self._may_write else bytes([Query.TRANSACTION]) + command[1:]

        def finish(answer: object) -> object:
            if not isinstance(answer, list):
                return answer
            self._apply_draft(session)
            answers = iter(answer)
            return [next(answers) if result is _AT_NODE else result for result in self._results]

        return InOrder(make, finish, is_read=not self._may_write, scripts=() if self._may_write else self._scripts)

    def _apply_draft(self, session: Session) -> None:
        """Copy the changes that the transaction's local commands made in `draft` to the real session."""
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
    """Handle WATCH key...: the next EXEC does nothing if any of the keys changes before it."""
    if session.transaction is not None:
        return Refused(b"ERR WATCH inside MULTI is not allowed")
    watched, keys = session.watched, check_keys(session.context.limits, arguments[1:])
    if len(watched) + len(keys) > MAX_WATCHED:
        return Refused(b"ERR a client can watch at most %d keys" % MAX_WATCHED)
    for key in keys:
        # If this WATCH fails, the value remains 0, so that EXEC does nothing.
        watched.setdefault(key, 0)

    def finish(index: Any) -> object:
        if type(index) is not int:
            return index
        for key in keys:
            watched[key] = watched[key] or index
        return True

    return InOrder(lambda: pack_fields(Op.WATCH, keys), finish)


def unwatch(session: Session, arguments: Arguments) -> object:
    """Handle UNWATCH. Inside a transaction it has no effect, because EXEC checks the watched keys first."""
    if session.transaction is None:
        # Replace the dict instead of clearing it, because a pending WATCH still refers to the old one.
        session.watched = {}
    return True
