"""The response types of the routes for jobs. See `txraft.admin.answers`."""

from typing import Annotated, NotRequired, TypedDict

from txraft.admin.answers import about
from txraft.parts.admin.shapes import Row

MAX_SHOWN = 500
"""The maximum number of characters of a job's payload that a response includes."""


class Queue(Row):
    waiting: Annotated[int, about("jobs that are waiting for a worker, or aren't due yet")]
    ready: Annotated[int, about("those of them that are due")]
    is_ready_capped: Annotated[bool, about("more jobs may be due than were counted")]
    running: int
    failed: int
    due_s: Annotated[float | None, about("in how many seconds the first waiting job is due; negative if overdue")]


class FailedJob(TypedDict):
    part: str
    queue: str
    id: int
    attempts: int
    time_s: Annotated[float, about("when it failed, in seconds since 1970")]
    payload: NotRequired[Annotated[str, about(f"up to {MAX_SHOWN} characters; only with payloads=true")]]
    error: NotRequired[Annotated[str, about("only with payloads=true")]]


class FailedJobs(TypedDict):
    jobs: list[FailedJob]
    is_cut: bool


class ListedJob(TypedDict):
    part: str
    queue: str
    id: int
    attempt: Annotated[int, about("how many of its attempts have begun")]
    attempts: int
    due_s: Annotated[float | None, about("in how many seconds a waiting job is due; negative if overdue")]
    worker: Annotated[str | None, about("the worker, if the job is running")]
    payload: NotRequired[Annotated[str, about(f"up to {MAX_SHOWN} characters; only with payloads=true")]]
    key: NotRequired[Annotated[str | None, about("only with payloads=true")]]


class ListedJobs(TypedDict):
    jobs: list[ListedJob]
    is_cut: bool


class Queued(TypedDict):
    part: str
    id: int


class Settled(TypedDict):
    count: int
    skipped: Annotated[
        list[int], about("ids that match no job in the required state, or whose key is used by another job")
    ]
