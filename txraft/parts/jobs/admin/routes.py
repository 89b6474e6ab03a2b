"""The admin API's routes for jobs, and their request types. See `txraft.features.ROUTES`."""

from __future__ import annotations

from typing import Annotated

from msgspec import UNSET, Meta, UnsetType

from txraft.admin.answers import about
from txraft.admin.http.route import ANYWHERE, Relay, Route
from txraft.admin.http.schema import MAX_ROWS, Fields, Name, Number, ReturnsData
from txraft.parts.admin.shapes import JobsPage, Part
from txraft.parts.jobs.admin import answers
from txraft.parts.jobs.admin.operations import JobOperations


class FailedPage(JobsPage):
    part: Part | UnsetType = UNSET
    queue: str | UnsetType = UNSET
    after: Annotated[Number, about("only jobs with a higher id")] = 0
    payloads: Annotated[bool, about("also return payloads, keys and errors"), ReturnsData] = False


class Settle(Fields):
    ids: Annotated[list[Number], Meta(max_length=MAX_ROWS)] = []
    all: Annotated[bool, about("all failed jobs, instead of ids")] = False
    part: Part | UnsetType = UNSET
    queue: Annotated[str, about("with all: only this queue")] | UnsetType = UNSET


class Drop(Settle):
    force: Annotated[bool, about("with ids: also delete waiting and running jobs")] = False


class Cancel(Fields):
    ids: Annotated[list[Number], Meta(max_length=MAX_ROWS)] = []
    key: Annotated[Name, about("instead of ids")] | UnsetType = UNSET
    queue: Annotated[str, about("with key: its queue")] | UnsetType = UNSET
    part: Part | UnsetType = UNSET


class Put(Fields):
    payload: Annotated[str, about("a JSON-encoded string or plain text, depending on the part's payload type")]
    part: Part | UnsetType = UNSET
    queue: str | UnsetType = UNSET
    key: Annotated[Name, about("do nothing if a job with this key is waiting or running")] | UnsetType = UNSET
    delay_ms: Number | UnsetType = UNSET
    attempts: Number | UnsetType = UNSET
    backoff_ms: Number | UnsetType = UNSET


ROUTES = (
    Route(
        "/v1/jobs/failed",
        "failed_jobs",
        Relay.READ,
        "List the jobs that have used up their attempts.",
        answers.FailedJobs,
        lambda ops, query: ops.feature(JobOperations).listing("failed", **query),
        parameters=FailedPage,
    ),
    Route(
        "/v1/jobs/waiting",
        "waiting_jobs",
        Relay.READ,
        "List the jobs that are waiting for a worker, or aren't due yet.",
        answers.ListedJobs,
        lambda ops, query: ops.feature(JobOperations).listing("waiting", **query),
        parameters=FailedPage,
    ),
    Route(
        "/v1/jobs/running",
        "running_jobs",
        Relay.READ,
        "List the jobs that workers have claimed.",
        answers.ListedJobs,
        lambda ops, query: ops.feature(JobOperations).listing("running", **query),
        parameters=FailedPage,
    ),
    Route(
        "/v1/jobs/put",
        "put_job",
        Relay.WRITE,
        "Queue a job. Any server can do this. After outcome_unknown or without a response, a repeated request may "
        "queue a second job.",
        answers.Queued,
        lambda ops, body: ops.feature(JobOperations).put(**body),
        Put,
    ),
    Route(
        "/v1/jobs/cancel",
        "cancel_jobs",
        Relay.WRITE,
        "Delete waiting jobs. Any server can do this.",
        answers.Settled,
        lambda ops, body: ops.feature(JobOperations).cancel(**body),
        Cancel,
    ),
    Route(
        "/v1/jobs/retry",
        "retry_jobs",
        Relay.WRITE,
        "Queue failed jobs again, and reset their attempt counts." + ANYWHERE,
        answers.Settled,
        lambda ops, body: ops.feature(JobOperations).settle("retry", **body),
        Settle,
    ),
    Route(
        "/v1/jobs/drop",
        "drop_jobs",
        Relay.WRITE,
        "Delete failed jobs. With force=true, waiting and running jobs can be deleted, too." + ANYWHERE,
        answers.Settled,
        lambda ops, body: ops.feature(JobOperations).settle("drop", **body),
        Drop,
    ),
)
