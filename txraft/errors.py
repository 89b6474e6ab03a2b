"""
The exceptions of txraft.

These are the main kinds:

- `Refusal`: a request wasn't executed, or its outcome is unknown. Each subclass says whether you can repeat it.
- `ConfigError`: the configuration is wrong. It is raised before a server starts.
- `ProtocolError`: a peer broke the protocol. txraft closes that connection and continues.
- `FatalError`: this server's disk or state machine failed. The server stops, and acknowledges nothing more.
"""

from __future__ import annotations

from typing import Any, Literal

REMOVED = "this server was removed from the cluster"


def reduce_error(error: BaseException) -> tuple[Any, ...]:
    """Implement `__reduce__` for an exception, bypassing its `__init__`, whose parameters may not match `args`."""
    return _bare_error, (type(error), error.args), vars(error)


def _bare_error(kind: type[BaseException], args: tuple[object, ...]) -> BaseException:
    error = kind.__new__(kind)
    error.args = args
    return error


class TxraftError(Exception):
    """Base class of all txraft exceptions. They can be pickled, so they can be raised in a process pool's workers."""

    def __reduce__(self) -> tuple[Any, ...]:
        return reduce_error(self)


class ConfigError(TxraftError):
    """
    The configuration can't be used.

    :ivar problem: what is wrong.
    :ivar where: the place as `file:line`, or an empty string.
    """

    def __init__(self, problem: str, where: str = "") -> None:
        super().__init__(f"{where}: {problem}" if where else problem)
        self.problem = problem
        self.where = where


class CannotStart(TxraftError):
    """A server can't start, because of its configuration, a port or its data. The message says why."""


class UnsafeCode(ConfigError, CannotStart):
    """The state machine's source shows that it would corrupt its state. The message lists each place and its remedy."""


class ProtocolError(TxraftError):
    """A peer sent something that the protocol doesn't allow. Its connection is closed."""


class Refusal(TxraftError):
    """A request wasn't executed, or its outcome is unknown. Each subclass says whether you can repeat it."""


class ValidationError(Refusal, ValueError):
    """
    An argument violates a constraint, or a validator has rejected it. Nothing was done: correct the argument.

    A client whose own class has the rule raises pydantic's `ValidationError` instead. Both are a `ValueError`.

    :ivar method: the name of the command or query.
    :ivar field: the path to the value, such as `transfer.amount`; empty if no single value is at fault.
    :ivar why: what is wrong. It doesn't contain the value.
    """

    def __init__(self, method: str, field: str, why: str) -> None:
        super().__init__(": ".join(filter(None, (method, field, why))))
        self.method, self.field, self.why = method, field, why


class NotLeader(Refusal):
    """
    This server isn't the leader. It couldn't forward the request in time, or the caller had turned forwarding off.
    Nothing was done: repeat the request at the leader.

    :ivar leader_id: the leader's server id, or None if no leader is known.
    :ivar client_address: where the leader serves clients, as host:port; empty if unknown.
    :ivar admin_address: the leader's admin port, as host:port; empty if unknown.
    :param why: why no leader is known.
    :param is_removed: whether the message should say that this server was removed from its cluster.
    """

    def __init__(
        self,
        leader_id: str | None,
        client_address: str = "",
        admin_address: str = "",
        why: str = "no leader is known",
        is_removed: bool = False,
    ) -> None:
        leader = f"the leader is {leader_id}" if leader_id else why
        super().__init__(f"not the leader{f', because {REMOVED}' if is_removed else ''}; {leader}")
        self.leader_id = leader_id
        self.client_address = client_address
        self.admin_address = admin_address


class Quarantined(NotLeader):
    """
    This server's state may be wrong, so it doesn't serve results to clients.

    Nothing was done: repeat the request later, or at the leader. `leader_id` is None unless the leader is serving
    clients.

    Despite the name, a server also raises this on standby, and while its state is unconfirmed. The message says which.

    :param advice: what to do; by default, to ask the leader or another server.
    """

    def __init__(
        self,
        leader_id: str | None,
        client_address: str = "",
        admin_address: str = "",
        why: str = "the state of this server differs from the others'",
        advice: str = "",
    ) -> None:
        super().__init__(leader_id, client_address, admin_address)
        other = f"the leader, {leader_id}" if leader_id else "another server"
        self.args = (f"{why}; {advice or f'ask {other}'}",)


class OutcomeUnknown(Refusal):
    """
    The command may be in the log, but this server can't tell whether it will be committed, or what its result was.

    The command can still commit later, even after a query has found no trace of it. Repeat it only if it is idempotent,
    for example because it has a key or an id, or in the same session with the same sequence number. A client's next
    call is a new command; see docs/clients.md#repeat-a-command-safely.

    :ivar index: the command's index in the log; 0 if this server doesn't know it.
    """

    def __init__(self, index: int, why: str) -> None:
        super().__init__(f"outcome of {f'entry {index}' if index else 'a command'} unknown: {why}")
        self.index = index


class SessionExpired(Refusal):
    """
    The session doesn't exist. It was never opened, or was removed to make space for newer ones.

    Nothing was done. Open a new session. If an earlier command of the old session has no answer yet, its outcome stays
    unknown.

    :ivar session_id: the session that was asked for.
    """

    def __init__(self, session_id: str) -> None:
        super().__init__(f"session {session_id} has expired or never existed: open a new one")
        self.session_id = session_id


class SessionShared(SessionExpired):
    """
    The session already has a different command with this sequence number, so two clients share it, as after a fork.

    Nothing was done. Open a new session.
    """

    def __init__(self, session_id: str, sequence: int) -> None:
        Refusal.__init__(
            self,
            f"session {session_id} has two different commands with the sequence {sequence}; "
            "each process must open a session of its own",
        )
        self.session_id = session_id


class AnswerNotKept(Refusal):
    """
    The result of a command in a session, or with a key, is permanently unavailable. Repeating the command doesn't help.

    The message says which of two cases applies. Either the result couldn't be stored or sent to a standby, in which
    case the command was executed. Or the client had declared that it no longer needs the result, in which case the
    command may or may not have been executed.
    """


class KeyReused(Refusal):
    """The idempotency key was already used for a different command. Nothing was done, and repeating doesn't help."""

    def __init__(self) -> None:
        super().__init__(
            "a different command with this idempotency key has already run. To get its answer, send that request "
            "again. Use a new key only if you mean a further command"
        )


class Overloaded(Refusal):
    """
    A limit is reached. Nothing was done: repeat the request later.

    :ivar bound: the key in `raft.conf` that sets the limit; empty if the request's own `timeout` has expired.
    :ivar limit: its value.
    """

    def __init__(self, bound: str, limit: int) -> None:
        super().__init__(f"overloaded: {bound} = {limit} reached")
        self.bound = bound
        self.limit = limit


class DiskFull(Overloaded):
    """
    The leader has no space for more commands, or too few other voters do. Nothing was done: repeat the request later.

    The cluster resumes automatically when space is available again. A full leader asks another server to lead. A read
    gets this error only if it depends on an entry that can't be committed, such as a new leader's first one.
    """

    def __init__(self, why: str) -> None:
        Refusal.__init__(self, f"disk full: {why}")
        self.bound = "data_dir"
        self.limit = 0


class TooManyKeys(Overloaded):
    """
    A user or a plugin has reached a limit for idempotency keys. Nothing was done: repeat the request later.

    :ivar wait_ms: the time until the next key expires.
    """

    def __init__(self, wait_ms: int) -> None:
        Refusal.__init__(
            self,
            "this user or plugin has as many idempotency keys as max_idempotency_keys or max_idempotency_bytes allows; "
            "wait until some have expired, or raise the limit",
        )
        self.bound = "max_idempotency_keys"
        self.limit = 0
        self.wait_ms = wait_ms


class NotAllowed(Refusal):
    """
    The client's user may not do this, or its password is wrong. Nothing was done, and repeating the call doesn't help.

    It is raised only by `txraft.client`.
    """


class Unavailable(Refusal):
    """
    No server answered the client in time. Nothing was done: repeat the call later.

    The message describes the most recent failure. It is raised only by `txraft.client`.
    """


class CommandTooLarge(Refusal):
    """
    A command or a request is too large. Nothing was done, and repeating it doesn't help.

    :ivar size: its size in bytes.
    :ivar bound: the key in `raft.conf` that sets the limit.
    :ivar limit: its value in bytes.
    """

    def __init__(self, size: int, bound: str, limit: int) -> None:
        super().__init__(f"too large: {size} bytes, but {bound} = {limit}")
        self.size = size
        self.bound = bound
        self.limit = limit


class CommandRefused(Refusal):
    """An operator's text can't be appended as a command. Nothing was done. The message says why."""


class CommandFailed(TxraftError):
    """
    A command or query of a `txraft.Machine` raised an exception whose class isn't available to the caller.

    :ivar type_name: the exception's type, with its module.
    """

    def __init__(self, type_name: str, message: str) -> None:
        super().__init__(f"{type_name}: {message}")
        self.type_name = type_name


class UpgradePending(Refusal):
    """
    The cluster doesn't support this command or query of a `txraft.Machine`. Nothing was done.

    Usually, some servers haven't been upgraded to the caller's version of the class yet, and the message names them.
    Repeat the call once they are all upgraded. If the caller's version isn't newer than the servers', then the caller's
    class differs from theirs.
    """


class UserRefused(Refusal):
    """The requested change to the cluster's users isn't possible. Nothing was done. The message says why."""


class CheckRefused(Refusal):
    """The replicas can't be compared or rebuilt as asked. Nothing was done. The message says why."""


class ChangeRefused(Refusal):
    """The requested change of members or leader isn't possible. Nothing was done. The message says why."""


class ChangeUnderWay(ChangeRefused):
    """Another change is pending, or the leader has just been elected. Nothing was done: repeat the request soon."""


class ChangeFailed(Refusal):
    """A change was started but then abandoned. The members and the leader are unchanged. The message says why."""


class HandOverFailed(Refusal):
    """The chosen server didn't become the leader, as far as this server knows. The members are unchanged."""


class Stopped(Refusal):
    """This server isn't running: it hasn't started yet, is stopping, or has stopped. Nothing was done."""


NOTHING_DONE = (NotLeader, Overloaded, CommandTooLarge, Stopped, SessionExpired)
"""A proposal that fails with one of these did nothing. After any other error, the command may still take effect."""


class DatabaseError(TxraftError):
    """A statement of `txraft.parts.Database` has failed, or the database is full. The message says which."""


class ConstraintError(DatabaseError):
    """
    A statement would break a constraint, such as UNIQUE or CHECK. The message names it.

    :ivar kind: `"unique"` (also for a primary key), `"check"`, `"not_null"`, `"foreign_key"`, `"type"` (in a STRICT
        table), `"trigger"` (for its RAISE) or `"other"`.
    """

    # There is no default, because a command must not find the attribute before revision 13 of `Database`.
    kind: Literal["unique", "check", "not_null", "foreign_key", "type", "trigger", "other"] | None


class InvalidStatement(DatabaseError):
    """
    A SQL statement is invalid, doesn't match its parameters, or isn't allowed. This is a bug in the machine's code.
    """


class LockLost(TxraftError):
    """A lock of `txraft.parts.Locks` has expired, or may have expired, while its holder still relied on it."""


class LockTimeout(TxraftError, TimeoutError):
    """A lock of `txraft.parts.Locks` wasn't acquired in time, because others held it or its part wasn't active yet."""

    def __init__(self, name: str, seconds: float, obstacle: str = "held by others") -> None:
        super().__init__(f"the lock {name!r} is still {obstacle} after {seconds} seconds")


class JobLost(TxraftError):
    """A worker no longer holds its job of `txraft.parts.Jobs`, so it can't complete the job. Nothing was changed."""


class QueueFull(TxraftError):
    """A queue of `txraft.parts.Jobs` is full. No job was added."""


class EventsLost(TxraftError):
    """
    A `txraft.parts.Feed` can't deliver the event after a number. Read the state again, and follow from there.

    :ivar after: that number.
    :ivar reason: `"dropped"` (beyond `max_events`, or by a migration), `"restored"` (a restore or a recovery may have
        lost later events), `"replaced"` (by a new cluster), `"unknown"` (the feed hasn't reached the number), or
        `"unreadable"` (by the client's class).
    :ivar resume_after: the nearest number after which you can follow, if you accept the loss.
    """

    def __init__(
        self, after: int, reason: Literal["dropped", "restored", "replaced", "unknown", "unreadable"], resume_after: int
    ) -> None:
        problem = {
            "dropped": f"the events after {after} are gone: the feed only has those after {resume_after}",
            "restored": f"the events after {after} may be gone, because the cluster was restored or recovered",
            "replaced": f"the events after {after} are gone, because a new cluster has replaced the follower's",
            "unknown": f"the feed has no event {after}: its last number is {resume_after}",
            "unreadable": f"this client's class can't read event {resume_after} without loss",
        }[reason]
        action = "use the servers' class" if reason == "unreadable" else "read the state again, and follow from there"
        super().__init__(f"{problem}; {action}")
        self.after, self.reason, self.resume_after = after, reason, resume_after


class TransferFailed(TxraftError):
    """A snapshot didn't reach another server. The message says why. It can be sent again."""


class SnapshotRefused(Refusal):
    """No snapshot was taken. The message says why."""


class ChildFailed(TxraftError):
    """
    A forked child process didn't finish its work. The message says why.

    :ivar raised: the type name of the exception raised in the child; empty if the child died for another reason.
    :ivar detail: that exception's own message, if it is known.
    """

    def __init__(self, why: str, raised: str = "", detail: str = "") -> None:
        super().__init__(why)
        self.raised, self.detail = raised, detail


class FatalError(TxraftError):
    """This server can no longer operate safely. It stops, and acknowledges nothing more."""


class StorageError(FatalError):
    """Reading, writing or syncing a file failed, or its content can't be used. The message names the file."""


class NoSpace(StorageError):
    """
    The disk or the quota is full, or the server's files are no longer writable. The message names the file.

    This isn't fatal for the log: see `ILogStore.write`. A failed sync never raises it.
    """


class DatabaseFailed(StorageError):
    """
    This server's working copy of a `Database` has failed, as on a full disk. No further command can be applied.

    :ivar problem: the message without `advice`, which is meant for the operator of a server that stops.
    """

    def __init__(self, problem: str = "", advice: str = "") -> None:
        super().__init__(f"{problem}. {advice}" if advice else problem)
        self.problem, self.advice = problem, advice


class OutdatedData(StorageError):
    """
    The data directory is missing data that this server had already acknowledged.

    Either it is an old copy, or it was replaced while the server was running, or the disk has lost writes.
    """


class DamagedLog(StorageError):
    """
    The log is damaged, and not only at its end, where a crash can leave an incomplete record.

    The message says what you can do.

    :ivar path: the damaged file.
    :ivar offset: the position of the damage in bytes.
    """

    def __init__(self, path: str, offset: int, problem: str, remedy: str) -> None:
        super().__init__(f"{path}: damaged at offset {offset}: {problem}. {remedy}")
        self.path = path
        self.offset = offset


class DamagedSnapshot(StorageError):
    """A snapshot file is incomplete or damaged. The message names the file and the problem."""


class HistoryDiffers(FatalError):
    """This server and its leader have different logs, which may both have acknowledged writes. A disk has lost data."""

    def __init__(self, leader_id: str | None, where: str) -> None:
        super().__init__(
            f"the history of this server differs from that of the leader {leader_id}: {where}. Probably, a server has "
            "run with an old copy of its data directory. Both histories may have acknowledged writes, so this server "
            'keeps its files. To choose one history, see "Two histories" in docs/lost-servers.md'
        )


class WrongVersion(FatalError):
    """
    This server's version of the state machine is incompatible with the cluster's data. The message says what differs.
    """


class MachineError(FatalError):
    """The state machine raised an exception or broke its contract. The message names the entries."""
