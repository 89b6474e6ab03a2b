"""
Everything that can go wrong with an operator's request, in one table for the HTTP API, the manhole and `raftctl`.

Each kind of exception has an error code for programs, an HTTP status, raftcore's status word, and advice for the user.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Any

import attrs

from txraft import errors
from txraft.errors import TxraftError

WALL_PER_CPU = 4
"""The wall-clock time allowed per unit of a SQL script's CPU time limit, since a script runs slower on a busy host."""


class BadRequest(TxraftError):
    """The request is invalid, and any server would reject it. Nothing was done. The message says what is wrong."""


class SlowStatement(BadRequest):
    """An operator's SQL statement has taken longer than a query may, or has found no child process in time."""


class BadArgument(BadRequest):
    """The arguments don't match the machine's method. `argument` is the name of the invalid one, or empty."""

    def __init__(self, message: str, argument: str) -> None:
        super().__init__(message)
        self.argument = argument


class NotTyped(BadRequest):
    """The request requires a `txraft.Machine`, but the cluster has a different kind of state machine."""


class Raised(TxraftError):
    """
    A command or query ran and raised an exception.

    `exception` is the exception's class name, `text` is its message, and `notes` name the source lines that raised it.
    `advice` says what has happened to the method's changes.
    """

    def __init__(self, message: str, exception: str, text: str, notes: list[str], advice: str, attributes: str) -> None:
        super().__init__(message)
        self.attributes_json = attributes
        self.exception, self.text, self.notes, self.advice = exception, text, notes, advice


class CallUnknown(errors.OutcomeUnknown):
    """A state machine command may or may not have run. Unlike a membership change, it can't safely be retried."""

    def __init__(self, cause: TxraftError) -> None:
        super().__init__(getattr(cause, "index", 0), str(cause))
        if isinstance(cause, errors.OutcomeUnknown):
            self.args = cause.args


class NoLeaderToMove(errors.NotLeader):
    """
    An address change (`raftctl move`) can't be committed because there is no leader. If a majority of the voters have
    new addresses, waiting won't help.
    """


class Reported(TxraftError):
    """Another server responded to a relayed request with this `problem`."""

    def __init__(self, problem: Problem) -> None:
        super().__init__(problem.message)
        self.problem = problem


class NotShown(TxraftError):
    """A result or the state can't be turned into JSON. The message says why, and whether a command has run."""


class Unauthorized(TxraftError):
    """The request has no operator's certificate, and no token or a wrong one."""


class Forbidden(TxraftError):
    """
    The request isn't permitted.

    For example, it might have come from another site's page, its Host header is unknown, the monitoring token is
    insufficient for it, or its certificate belongs to a server that isn't a member.
    """


class NotFound(TxraftError):
    """The requested path, method or other item doesn't exist."""


class WrongServer(TxraftError):
    """The request is addressed to a different server or cluster than the one that received it."""


class MethodNotAllowed(TxraftError):
    """The path doesn't support this HTTP method. `allowed` lists those that it supports."""

    def __init__(self, message: str, allowed: tuple[str, ...]) -> None:
        super().__init__(message)
        self.allowed = allowed


class TooLarge(TxraftError):
    """The request body exceeds the size limit."""


class Unreachable(TxraftError):
    """The client couldn't connect to the admin port `server`. Nothing was done."""

    def __init__(self, server: str, why: str) -> None:
        super().__init__(f"cannot connect to {server}: {why}")
        self.server = server


class Silence(StrEnum):
    """The reason why a server didn't respond."""

    TIMED_OUT = "timeout"
    CLOSED = "the connection was closed"


class NoAnswer(TxraftError):
    """The admin port `server` got the request, and didn't answer. The outcome is unknown."""

    def __init__(self, server: str, why: Silence) -> None:
        super().__init__(f"no answer from {server}: {why}")
        self.server, self.why = server, why


class NotSent(NoAnswer):
    """
    The admin port `server` accepted the connection but didn't answer the status probe, so the request wasn't sent.
    """


def has_timed_out(error: TxraftError) -> bool:
    """Return whether `error` means that a server didn't respond in time. That also happens if it has no majority."""
    return isinstance(error, NoAnswer) and error.why is Silence.TIMED_OUT


class BadAnswer(TxraftError):
    """The response from `server` doesn't look like that of a txraft admin port, or the TLS handshake has failed."""

    def __init__(self, server: str, why: str, is_of_tls: bool = False) -> None:
        problem = "can't be reached with TLS" if is_of_tls else "does not answer like an admin port of txraft"
        super().__init__(f"{server} {problem}: {why}")
        self.server = server


class Interrupted(TxraftError):
    """A download from the admin port `server` ended after `received` bytes of `size`."""

    def __init__(self, server: str, received: int, size: int, why: str) -> None:
        super().__init__(f"the download from {server} ended after {received} of {size} bytes: {why}")
        self.server = server
        self.received = received
        self.size = size


class NotSaved(TxraftError):
    """A backup could not be written, or is damaged. The message says why."""


@attrs.frozen
class Kind:
    """
    One kind of failure, and how it is reported.

    `original` is the status word on raftcore's HTTP paths. `advice` tells the user what to do. `facts` names the
    exception's attributes that are included in the JSON error.
    """

    code: str
    http_status: int
    original: str
    advice: str
    facts: tuple[str, ...] = ()


_NOTHING_DONE = "Nothing was done."

NO_LEADER = "Nothing was done. Ask another server, or try again soon. If no server leads, `why` shows the reason."
"""The advice for `NotLeader` if no leader is known."""

_MAJORITY_MOVED = (
    "Nothing was done. A move needs a majority at its known addresses, so start those servers. If most servers have "
    'new addresses, use `raftctl recover`: see "Most servers have new addresses" in docs/lost-servers.md.'
)

_FROZEN = "Nothing was done. The server accepted the connection, but is busy or frozen."
_NO_SERVER = "Nothing was done. A load balancer closes connections if it has no available server."
_MAY_HAVE_RUN = (
    "The command may have run, or may still run, even if a query doesn't show it yet. Repeat it only if it is safe to "
    "run twice, for example because it has an id; see docs/clients.md#repeat-a-command-safely."
)

KINDS: dict[type[BaseException], Kind] = {
    # 421, Misdirected Request: the request is fine, but another server must answer it.
    errors.NotLeader: Kind("not_leader", 421, "NOT_LEADER", "Nothing was done. Ask the leader.", ("leader_id",)),
    # The advice is part of the message, since only the server knows whether another server can answer.
    errors.Quarantined: Kind("quarantined", 503, "NOT_LEADER", _NOTHING_DONE),
    errors.CheckRefused: Kind("check_refused", 409, "ERROR", _NOTHING_DONE),
    errors.UserRefused: Kind("user_refused", 409, "ERROR", _NOTHING_DONE),
    errors.ChangeUnderWay: Kind("change_under_way", 409, "LIMIT", "Nothing was done. Try again soon."),
    errors.ChangeRefused: Kind("change_refused", 409, "INVALID_SERVER", _NOTHING_DONE),
    errors.ChangeFailed: Kind("change_failed", 409, "TIMEOUT", "The members are unchanged."),
    errors.HandOverFailed: Kind(
        "hand_over_failed",
        409,
        "TIMEOUT",
        "The members are unchanged. Check which server leads before you try again.",
    ),
    errors.OutcomeUnknown: Kind(
        "outcome_unknown",
        504,
        "ERROR",
        "It may still happen. Check the members and the leader before you try again.",
        ("index",),
    ),
    errors.SessionExpired: Kind("session_expired", 409, "ERROR", "Nothing was done. Open a new session."),
    errors.AnswerNotKept: Kind("answer_not_kept", 409, "ERROR", "The command is not run again."),
    errors.Overloaded: Kind("overloaded", 503, "LIMIT", "Nothing was done. Try again later.", ("bound", "limit")),
    errors.DiskFull: Kind(
        "disk_full", 503, "LIMIT", "Nothing was done. Free some space on the full disk, or ask again later."
    ),
    errors.CommandTooLarge: Kind("command_too_large", 413, "ERROR", _NOTHING_DONE, ("size", "bound", "limit")),
    errors.CommandRefused: Kind("command_refused", 400, "ERROR", _NOTHING_DONE),
    errors.SnapshotRefused: Kind("snapshot_refused", 409, "ERROR", _NOTHING_DONE),
    errors.Stopped: Kind("stopped", 503, "ERROR", "Nothing was done. Ask another server."),
    errors.FatalError: Kind("failed", 500, "ERROR", "The server stops. Its log has the details."),
    BadRequest: Kind("bad_request", 400, "INVALID_SERVER", _NOTHING_DONE),
    BadArgument: Kind("bad_argument", 400, "ERROR", _NOTHING_DONE, ("argument",)),
    NotTyped: Kind("not_typed", 400, "ERROR", _NOTHING_DONE),
    Raised: Kind("raised", 422, "ERROR", "", ("exception", "text", "notes", "attributes_json")),
    NotShown: Kind("not_shown", 500, "ERROR", "If this was a command, it has run; don't repeat it."),
    Unauthorized: Kind(
        "unauthorized",
        401,
        "ERROR",
        "Nothing was done. Send the token in the server's admin_token_file (raftctl: --config or --token-file), or "
        "use an operator's certificate (--tls-dir).",
    ),
    Forbidden: Kind("forbidden", 403, "ERROR", _NOTHING_DONE),
    NotFound: Kind("not_found", 404, "ERROR", _NOTHING_DONE),
    WrongServer: Kind("wrong_server", 421, "ERROR", "Nothing was done. Try another connection or address."),
    MethodNotAllowed: Kind("method_not_allowed", 405, "ERROR", _NOTHING_DONE, ("allowed",)),
    TooLarge: Kind("too_large", 413, "ERROR", _NOTHING_DONE),
    # Any other exception is a bug of ours. The answer has only its name, since the message may hold private data.
    BaseException: Kind("internal_error", 500, "ERROR", "The outcome is unknown. The server's log has the details."),
}
"""The `Kind` of each exception that servers report. A subclass that isn't listed uses its nearest listed base class."""

CLIENT_KINDS: dict[type[BaseException], Kind] = {
    Unreachable: Kind(
        "unreachable",
        502,
        "ERROR",
        "Nothing was done. Check that the server runs, and that this is its admin port, http_server_port.",
        ("server",),
    ),
    NoAnswer: Kind(
        "no_answer",
        504,
        "ERROR",
        "If you asked for a change, it may still happen. Check the members before you try again.",
        ("server",),
    ),
    BadAnswer: Kind(
        "bad_answer",
        502,
        "ERROR",
        "The port must be http_server_port. With TLS, both sides need valid certificates of the cluster.",
        ("server",),
    ),
    Interrupted: Kind("interrupted", 502, "ERROR", "Nothing was saved. Try again.", ("server", "received", "size")),
    NotSaved: Kind("not_saved", 500, "ERROR", "Nothing was saved."),
}
"""The `Kind` of each failure that only a client can detect. The HTTP status is the one that a gateway would use."""

KINDS_BY_CODE: dict[str, Kind] = {kind.code: kind for kind in KINDS.values()}
"""The rows of `KINDS` by error code."""


def as_sentence(text: str) -> str:
    """Return `text` without a final period, and capitalized unless it starts with a server or file name."""
    # A name has a colon, a slash or a digit, so it isn't all letters.
    is_word = text.partition(" ")[0].isalpha()
    return (text[:1].upper() + text[1:] if is_word else text).rstrip(".")


@attrs.frozen
class Problem:
    """A failure as it is reported to an operator: its kind, a message, and JSON-serializable details in `facts`."""

    kind: Kind
    message: str
    facts: dict[str, object]

    @property
    def code(self) -> str:
        return self.kind.code

    @property
    def sentence(self) -> str:
        """The text for the user: what happened, followed by what to do."""
        # Don't capitalize these messages, which start with a name from the user's class.
        text = self.message.rstrip(".") if self.code in ("bad_argument", "raised") else as_sentence(self.message)
        return f"{text}{'' if text.endswith('?') else '.'} {self.kind.advice}"

    def as_json(self) -> dict[str, object]:
        """Return the JSON error object. Its `leader_id` and `leader_admin_address` are None if they aren't known."""
        return {
            "error": {
                "code": self.code,
                "message": self.message,
                "advice": self.kind.advice,
                "leader_id": None,
                "leader_admin_address": None,
                **self.facts,
            }
        }


def problem_of(error: BaseException) -> Problem:
    """Return the problem to report for `error`."""
    if isinstance(error, Reported):
        return error.problem
    kinds = KINDS | CLIENT_KINDS
    kind = next(kinds[of] for of in type(error).__mro__ if of in kinds)
    is_ours = isinstance(error, TxraftError)
    message = str(error) if is_ours and str(error) else type(error).__name__
    facts: dict[str, object] = {name: getattr(error, name) for name in kind.facts}
    if kind is KINDS[errors.NotLeader] and isinstance(error, errors.NotLeader):
        facts["leader_admin_address"] = error.admin_address or None
        if error.leader_id is None:
            kind = attrs.evolve(kind, advice=_MAJORITY_MOVED if isinstance(error, NoLeaderToMove) else NO_LEADER)
    elif isinstance(error, errors.Quarantined):
        facts |= {"leader_id": error.leader_id, "leader_admin_address": error.admin_address or None}
    elif isinstance(error, Raised):
        kind = attrs.evolve(kind, advice=error.advice)
    elif isinstance(error, SlowStatement):
        facts["is_slow"] = True
    elif isinstance(error, CallUnknown):
        kind = attrs.evolve(kind, advice=_MAY_HAVE_RUN)
    elif isinstance(error, NotSent):
        kind = attrs.evolve(kind, advice=_FROZEN if has_timed_out(error) else _NO_SERVER)
    return Problem(kind, message, facts)


def read_problem(status: int, error: dict[str, Any]) -> Problem:
    """Build a `Problem` from the HTTP status and the JSON `error` object of a server's response."""
    # A newer server may have codes that we don't know.
    unknown = Kind(error["code"], status, "ERROR", "")
    kind = attrs.evolve(KINDS_BY_CODE.get(error["code"], unknown), advice=str(error.get("advice", "")))
    facts = {name: value for name, value in error.items() if name not in ("code", "message", "advice")}
    return Problem(kind, str(error.get("message", "")), facts)
