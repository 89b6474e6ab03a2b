"""The admin API's routes for locks, and their request types. See `txraft.features.ROUTES`."""

from __future__ import annotations

from typing import Annotated

from msgspec import UNSET, Meta, UnsetType

from txraft.admin.answers import about
from txraft.admin.http.route import ANYWHERE, Relay, Route
from txraft.admin.http.schema import Claim, Fields, Name, Number
from txraft.parts.admin.shapes import Part
from txraft.parts.locks.admin import answers
from txraft.parts.locks.admin.operations import LockOperations

Milliseconds = Annotated[int, Meta(ge=100, le=366 * 86_400_000)]


class LockRequest(Fields, kw_only=True):
    name: Name
    part: Part | UnsetType = UNSET
    cluster_id: Annotated[str, about("from an earlier answer; other clusters answer not_found")] | UnsetType = UNSET


class Release(LockRequest, kw_only=True):
    claim: Claim


class Acquire(Release, kw_only=True):
    lease_ms: Milliseconds
    owner: Annotated[str, about("a name for people")] = ""
    wait_ms: Annotated[int, Meta(ge=0, le=5000), about("0: don't wait for the lock")] = 0


class Renew(LockRequest, kw_only=True):
    token: Number
    lease_ms: Milliseconds


class Once(Release, kw_only=True):
    period_ms: Milliseconds
    owner: Annotated[str, about("a name for people")] = ""
    after_failure: Annotated[bool, about("claim the run only if the last run has failed")] = False


class Finish(Release, kw_only=True):
    status: Annotated[int, Meta(ge=-(2**31), le=2**31 - 1), about("the exit status; 0 means success")]
    give_back: Annotated[bool, about("let the next caller run the task again in this period")] = False


ROUTES = (
    Route(
        "/v1/locks/acquire",
        "acquire_lock",
        Relay.WRITE,
        "Take a lock. With wait_ms, join its queue of waiters: if the lock is taken, the response has no token, and "
        "comes after this time or when the lock passes to the caller. Then ask again." + ANYWHERE,
        answers.Acquired,
        lambda ops, body: ops.feature(LockOperations).lock("acquire", **body),
        Acquire,
    ),
    Route(
        "/v1/locks/renew",
        "renew_lock",
        Relay.WRITE,
        "Keep a lock for lease_ms from now." + ANYWHERE,
        answers.Renewed,
        lambda ops, body: ops.feature(LockOperations).lock("renew", **body),
        Renew,
    ),
    Route(
        "/v1/locks/release",
        "release_lock",
        Relay.WRITE,
        "Give up a lock, or a place in its queue of waiters." + ANYWHERE,
        answers.LockAnswer,
        lambda ops, body: ops.feature(LockOperations).lock("release", **body),
        Release,
    ),
    Route(
        "/v1/locks/once",
        "take_turn",
        Relay.WRITE,
        "Claim this period's run of a task, unless another caller has claimed it." + ANYWHERE,
        answers.Turn,
        lambda ops, body: ops.feature(LockOperations).lock("once", **body),
        Once,
    ),
    Route(
        "/v1/locks/finish",
        "finish_turn",
        Relay.WRITE,
        "Record the end of a run that was claimed with /v1/locks/once." + ANYWHERE,
        answers.LockAnswer,
        lambda ops, body: ops.feature(LockOperations).lock("finish", **body),
        Finish,
    ),
)
