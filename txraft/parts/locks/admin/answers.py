"""The response types of the routes for locks. See `txraft.admin.answers`."""

from typing import Annotated, NotRequired, TypedDict

from txraft.admin.answers import about
from txraft.parts.admin.shapes import Row


class Holder(TypedDict):
    owner: str
    token: int
    since_s: Annotated[float | None, about("in seconds since 1970; null if old data doesn't record it")]


class Run(Row):
    owner: str
    period_s: float
    started_s: Annotated[float, about("in seconds since 1970, like the other times")]
    ended_s: float | None
    status: Annotated[int | None, about("the exit status; null until the end is recorded")]
    succeeded_s: Annotated[float | None, about("the end of the last run with status 0")]
    is_running: Annotated[bool, about("the run hasn't ended, and its owner holds the lock with the same name")]


class Lock(Row):
    count: Annotated[int, about("how many may hold it at once")]
    held: int
    waiting: int
    holders: Annotated[list[Holder], about("the ten oldest")]


class Grant(TypedDict):
    token: Annotated[int | None, about("the fencing token; null: ask again")]
    owner: str | None
    pause_ms: Annotated[int, about("wait this long before you ask again; 0 unless too many callers are waiting")]


class Renewal(TypedDict):
    is_held: bool


class Period(TypedDict):
    is_turn: bool
    is_recorded: Annotated[bool, about("the cluster records runs, and accepts /v1/locks/finish")]
    is_pending: NotRequired[Annotated[bool, about("with after_failure: the last run may still fail")]]
    is_held: NotRequired[Annotated[bool, about("with after_failure: the lock with the same name is held")]]


# The admin port adds these fields to the three responses above. The client port doesn't.
class LockAnswer(TypedDict):
    cluster_id: str
    admin_addresses: Annotated[list[str], about("all members' admin ports; any can answer the next request")]


class Acquired(LockAnswer, Grant):
    pass


class Renewed(LockAnswer, Renewal):
    pass


class Turn(LockAnswer, Period):
    pass
