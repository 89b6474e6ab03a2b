"""The errors of the HTTP API, as problem details (RFC 9457). The status alone tells a client what it may do next."""

from __future__ import annotations

import enum
import math
from collections.abc import Mapping

from txraft.errors import (
    NOTHING_DONE,
    AnswerNotKept,
    CommandTooLarge,
    KeyReused,
    NotAllowed,
    Refusal,
    TooManyKeys,
    UpgradePending,
)
from txraft.typed.json.description import UnknownMethod
from txraft.typed.json.json_calls import MethodRaised, WrongArguments, WrongResult
from txraft.typed.json.json_values import dumps

MEDIA_TYPE = "application/problem+json"


class Kind(enum.Enum):
    """A type of problem, with its status and title. Clients rely on the names, so never change one."""

    BAD_REQUEST = 400, "The request is malformed"
    WRONG_ARGUMENTS = 400, "The arguments don't fit the method"
    LOGIN_NEEDED = 401, "The user or the password is missing or wrong"
    FORBIDDEN = 403, "This client may not do this"
    NOT_FOUND = 404, "There is no such method"
    METHOD_NOT_ALLOWED = 405, "This path needs another HTTP method"
    NOT_ACCEPTABLE = 406, "Only a query can be watched"
    TOO_SLOW = 408, "The request didn't arrive in time"
    RAISED = 409, "The method has run, and raised an exception"
    ANSWER_NOT_KEPT = 410, "The command was executed before, and its answer is gone"
    EVENTS_LOST = 410, "The feed doesn't have the events after this number"
    TOO_LARGE = 413, "The request is too large"
    NOT_JSON = 415, "The body must be JSON"
    KEY_REUSED = 422, "Another command with this idempotency key has run"
    TOO_MANY_KEYS = 429, "The user has too many idempotency keys"
    HEADERS_TOO_LARGE = 431, "The URL or the headers are too long"
    WRONG_RESULT = 500, "The method has run, and its result doesn't fit its annotation"
    INTERNAL_ERROR = 500, "The server has a bug"
    NOT_DONE = 503, "Nothing was done; try again"
    OUTCOME_UNKNOWN = 504, "The command may or may not be executed"

    def __init__(self, status: int, title: str) -> None:
        self.status, self.title = status, title

    @property
    def uri(self) -> str:
        """The value of the `type` member in the JSON of such a problem."""
        return f"urn:txraft:{self.name.lower()}"


class Problem(Exception):
    """An HTTP error response, raised as an exception. `members` are additional members of its JSON body."""

    def __init__(self, kind: Kind, detail: str, headers: Mapping[str, str] = {}, **members: object) -> None:
        super().__init__(detail)
        self.kind, self.members = kind, members
        self.headers = {**_HEADERS.get(kind, {}), **headers}

    def encode(self) -> bytes:
        kind = self.kind
        return dumps({"type": kind.uri, "title": kind.title, "status": kind.status, "detail": str(self)} | self.members)


_HEADERS = {
    Kind.LOGIN_NEEDED: {"WWW-Authenticate": 'Basic realm="txraft", charset="UTF-8"'},
    Kind.NOT_DONE: {"Retry-After": "1"},
}

_KINDS: tuple[tuple[type[Exception] | tuple[type[Exception], ...], Kind], ...] = (
    (UnknownMethod, Kind.NOT_FOUND),
    (WrongResult, Kind.WRONG_RESULT),
    (NotAllowed, Kind.FORBIDDEN),
    (AnswerNotKept, Kind.ANSWER_NOT_KEPT),
    (CommandTooLarge, Kind.TOO_LARGE),
    (KeyReused, Kind.KEY_REUSED),
    ((*NOTHING_DONE, UpgradePending), Kind.NOT_DONE),
    (Refusal, Kind.OUTCOME_UNKNOWN),
)


def problem_of(error: BaseException | None) -> Problem:
    """
    Convert an exception to the `Problem` sent to the client. An unexpected one becomes `INTERNAL_ERROR`, without its
    text.
    """
    match error:
        case Problem():
            return error
        case WrongArguments(argument=argument) if argument:
            return Problem(Kind.WRONG_ARGUMENTS, str(error), argument=argument)
        case WrongArguments():
            return Problem(Kind.WRONG_ARGUMENTS, str(error))
        case MethodRaised():
            # Omit the exception's notes, which reveal file names and line numbers.
            return Problem(Kind.RAISED, error.message, exception=error.name, attributes=error.attributes)
        case TooManyKeys():
            return Problem(Kind.TOO_MANY_KEYS, str(error), {"Retry-After": str(math.ceil(error.wait_ms / 1000) or 1)})
    kind = next((kind for classes, kind in _KINDS if isinstance(error, classes)), None)
    if kind is None:
        return Problem(Kind.INTERNAL_ERROR, f"unexpected {type(error).__name__}; the server's log has the details")
    return Problem(kind, str(error))
