"""
The HTTP client for the admin ports of a cluster.

`AdminClient` knows several servers, finds the leader, and repeats requests where that is safe. `Asker` sends a single
request to a single server, and turns everything that can go wrong into an exception of `txraft.admin.problems`.
"""

from __future__ import annotations

import contextlib
import json
import typing
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any
from urllib.parse import urlencode

import attrs
import treq
from hyperlink import EncodedURL
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.defer import TimeoutError as DeferredTimeout
from twisted.internet.endpoints import HostnameEndpoint
from twisted.internet.error import ConnectError, ConnectionClosed, DNSLookupError
from twisted.internet.interfaces import IProtocolFactory, IReactorTime, IStreamClientEndpoint
from twisted.internet.protocol import Protocol, connectionDone
from twisted.internet.task import deferLater
from twisted.python.failure import Failure
from twisted.web.client import URI, RequestGenerationFailed, RequestTransmissionFailed, ResponseDone, ResponseFailed
from twisted.web.iweb import IAgentEndpointFactory
from zope.interface import implementer

from txraft.admin.http import FILE_TYPE
from txraft.admin.problems import (
    KINDS_BY_CODE,
    BadAnswer,
    BadRequest,
    CallUnknown,
    Interrupted,
    Kind,
    NoAnswer,
    Problem,
    Silence,
    Unreachable,
    as_sentence,
    has_timed_out,
    problem_of,
)
from txraft.compat.renamed import also_takes
from txraft.errors import NotLeader, TxraftError
from txraft.net.addresses import format_address, parse_address
from txraft.net.tcp import tune, why_lost, why_not_connected

Answer = dict[str, Any]
"""A JSON object."""

DEFAULT_PORT = 29998

CONNECT_TIMEOUT_S = 5.0

VANISHED_S = 60
"""A connection ends if the server's system has answered nothing for so long."""

ATTEMPTS = 20
"""Attempts to make one request, on all servers together."""

RETURN_S = 15.0
"""Seconds for which a rebuild waits for a server that is down. It may just be restarting."""

PAUSE_S = 0.25
"""Seconds before the same server is asked again. An election takes about as long."""

POLL_S = 0.5
"""Seconds between two requests for the progress of a change."""

MAX_ANSWER_BYTES = 64 << 20
"""The longest JSON answer. A page of the log, 1,000 entries of 4 KiB, is much shorter."""

_RETRIED = {"not_leader", "quarantined", "stopped", "change_under_way", "outcome_unknown"}
"""
Error codes after which a request is repeated.

Repeating is safe even if the first attempt took effect, because each request names the wanted state of the cluster.
"""

_NOT_HERE = {"not_leader", "quarantined", "stopped"}
"""Error codes after which nothing was done, and another server may do it."""

_PASSING = {*_RETRIED, "overloaded", "disk_full", "failed"}
"""Error codes after which a request for a lock may succeed a little later."""

_NOT_CONNECTED = (ConnectError, DNSLookupError)
_NOT_ANSWERED = (
    ResponseFailed,
    RequestTransmissionFailed,
    RequestGenerationFailed,
    ConnectionClosed,
    DeferredTimeout,
)


class ErrorResponse(TxraftError):
    """
    The server answered with an error: it refused the request, failed, or doesn't know the outcome.

    :ivar is_repeated: whether an earlier attempt of the same request may have taken effect.
    """

    def __init__(self, problem: Problem) -> None:
        super().__init__(problem.message)
        self.problem = problem
        self.is_repeated = False

    @property
    def code(self) -> str:
        """The error code, one of those in `problems.KINDS`. Newer servers may have others."""
        return self.problem.code


def problem_in(error: TxraftError) -> Problem:
    """Return the problem that the server reported, or the one that this client found."""
    return error.problem if isinstance(error, ErrorResponse) else problem_of(error)


def _leader_in(error: TxraftError) -> str | None:
    """Return the admin port of the leader, if a server has named it in its refusal."""
    return read_address(error.problem.facts.get("leader_admin_address")) if isinstance(error, ErrorResponse) else None


class Download(typing.Protocol):
    """Takes the file of a backup. An exception in one of its methods ends the request, which fails with it."""

    received: int
    """Bytes that have arrived."""
    size: int | None
    """Bytes in all; None before `begin`."""

    def begin(self, size: int) -> None:
        """A file of `size` bytes follows."""

    def write(self, data: bytes) -> None:
        """Take the next bytes of the file."""


class AdminClient:
    """
    A client for one cluster.

    `status` and `why` ask the first server that answers. Changes go to the leader, which any server names. All
    Deferreds fail with `ErrorResponse`, `Unreachable`, `NoAnswer` or `BadAnswer`.
    """

    def __init__(
        self,
        asker: Asker,
        servers: Sequence[str],
        timeout_s: float = 10.0,
        show_progress: Callable[[Answer], None] = lambda progress: None,
        note: Callable[[str], None] = lambda sentence: None,
    ) -> None:
        """
        :param servers: `host:port` of one or more admin ports.
        :param timeout_s: give up on a server after this many seconds of silence. A change may take longer, as long as
            the leader answers requests for its progress.
        :param show_progress: called with each answer of `/v1/progress` while a change is pending.
        :param note: called with a sentence when the client goes on with another server.
        """
        self.last_asked = servers[0]
        """`host:port` of the server that got the last request."""
        self._asker = asker
        self._servers = list(servers)
        self._members_seen: list[str] = []
        """Admin ports of the members. Empty until a change takes long enough to ask for them."""
        self._cluster: Answer = {}
        """The `cluster_id` in the answers about locks. Empty before the first one."""
        self._timeout_s = timeout_s
        self._show_progress = show_progress
        self._note = note

    @property
    def asked(self) -> str:
        """The name of `last_asked` in release 0.1."""
        return self.last_asked

    # -- look

    def status(self) -> Deferred[Answer]:
        """Fires with the status of the first server that answers."""
        return Deferred.fromCoroutine(self._anywhere("/v1/status"))

    def health(self) -> Deferred[Answer]:
        """
        Fires with the verdict of the first server that answers. See `Operations.cluster_health`.

        "Unavailable" counts only if no other server says otherwise, because a server that is cut off says so, too.
        """
        return Deferred.fromCoroutine(self._health())

    def why(self) -> Deferred[Answer]:
        """Fires with what blocks the first server that answers."""
        return Deferred.fromCoroutine(self._anywhere("/v1/why"))

    def members(self) -> Deferred[Answer]:
        """Fires with the members as the leader knows them. If the leader doesn't answer, any server's answer counts."""
        return Deferred.fromCoroutine(self._members())

    def plan(
        self,
        add: Iterable[str] = (),
        remove: Iterable[str] = (),
        learners: Iterable[str] = (),
        replace: Mapping[str, str] | None = None,
        move: Mapping[str, str] | None = None,
    ) -> Deferred[Answer]:
        """Do a dry run of a membership change. See `Operations.change` for the answer."""
        body = {"add": [*add], "remove": [*remove], "learners": [*learners], "replace": dict(replace or {})}
        body["move"] = dict(move or {})
        return Deferred.fromCoroutine(self._at_leader("/v1/members/plan", body))

    # -- change

    def add(self, servers: Iterable[str], learner: bool = False) -> Deferred[Answer]:
        """Add servers as voters, or as learners. Fires with the members once the change is committed."""
        body = {"servers": [*servers], "learner": learner}
        return Deferred.fromCoroutine(self._at_leader("/v1/members/add", body))

    def remove(self, servers: Iterable[str]) -> Deferred[Answer]:
        """Remove servers from the cluster. Fires with the members once the change is committed."""
        return Deferred.fromCoroutine(self._at_leader("/v1/members/remove", {"servers": [*servers]}))

    def replace(self, servers: Mapping[str, str]) -> Deferred[Answer]:
        """Replace servers in a single change. `servers` has the new server by the id of the old one."""
        return Deferred.fromCoroutine(self._at_leader("/v1/members/replace", {"servers": dict(servers)}))

    def move(self, servers: Mapping[str, str]) -> Deferred[Answer]:
        """Tell the cluster new addresses of members. `servers` has the new address by server id."""
        return Deferred.fromCoroutine(self._at_leader("/v1/members/move", {"servers": dict(servers)}))

    def bootstrap(self) -> Deferred[Answer]:
        """Let the first server begin a new cluster without the missing ones. Fires with the members."""
        # No other server is tried: two of them that don't reach each other would begin two clusters.
        self.last_asked = self._known[0]
        return Deferred.fromCoroutine(self._held_open(self.last_asked, "/v1/bootstrap", {}))

    def transfer(self, server_id: str) -> Deferred[Answer]:
        """Make another voter the leader. Fires with the members once it leads."""
        return Deferred.fromCoroutine(self._at_leader("/v1/transfer", {"server": server_id}))

    # -- replicas

    def check(self) -> Deferred[Answer]:
        """Compare the replicas now. See `Operations.check` for the answer."""
        return Deferred.fromCoroutine(self._at_leader("/v1/check", {}))

    def migrate(self) -> Deferred[Answer]:
        """Let a failed migration be tried again. See `Operations.migrate` for the answer."""
        return Deferred.fromCoroutine(self._at_leader("/v1/migrate", {}))

    def rebuild(self, server_id: str, keep: bool = False, force: bool = False) -> Deferred[None]:
        """Rebuild servers, see `Replicas.rebuild`. Fires when all are rebuilt, except those that stay down."""
        return Deferred.fromCoroutine(self._rebuild({"server": server_id, "keep": keep, "force": force}))

    async def _rebuild(self, body: Answer) -> None:
        index = (await self._at_leader("/v1/rebuild", body))["index"]
        said, clock = "", self._asker.clock
        give_up_at = clock.seconds() + RETURN_S
        while clock.seconds() < give_up_at:
            try:
                status = await self._anywhere("/v1/status")
            except (Unreachable, NoAnswer):
                await deferLater(clock, PAUSE_S)
                continue
            rebuilding = status["comparison"]["rebuilding"]
            if not rebuilding and status["applied_index"] >= index:
                return
            up = [each["server_id"] for each in status["members"] if each["link"] in ("connected", "this server")]
            if awaited := ", ".join(each for each in rebuilding if each in up):
                give_up_at = clock.seconds() + RETURN_S
                if awaited != said:
                    self._note(f"Waiting for the rebuild of {awaited}. If that lasts, ask `raftctl why` there.")
                said = awaited
            await deferLater(clock, PAUSE_S)
        self._note("A server doesn't answer. The rebuild goes on by itself when that server is back.")

    # -- users

    def users(self) -> Deferred[Answer]:
        """Fires with the users of the cluster. See `Operations.users`."""
        return Deferred.fromCoroutine(self._anywhere("/v1/users"))

    def change_user(self, what: str, body: Answer) -> Deferred[Answer]:
        """Fires like `users` after a change. `what` is "add", "change" or "remove". See `Operations` for `body`."""
        return Deferred.fromCoroutine(self._change_user(f"/v1/users/{what}", body))

    async def _change_user(self, path: str, body: Answer) -> Answer:
        try:
            return await self._at_leader(path, body)
        except ErrorResponse as error:
            if path != "/v1/users/remove" or not error.is_repeated:
                raise
            answer = await self._asker.ask(self.last_asked, "GET", "/v1/users", timeout_s=self._timeout_s)
            if body["name"] in [user["name"] for user in answer["users"]]:
                raise
            # The first attempt has removed this user.
            return answer

    # -- the data of a typed machine

    def methods(self) -> Deferred[Answer]:
        """Fires with the commands and queries. See `Application.methods`."""
        return Deferred.fromCoroutine(self._at_any("/v1/methods", {}))

    def call(self, request: Answer, is_command: bool = True) -> Deferred[Answer]:
        """Run a method, see `Application.call`. A command that may have run fails with "outcome_unknown"."""
        return Deferred.fromCoroutine(self._at_any("/v1/call", request, is_once=is_command))

    def watch(self, request: Answer, seen: str = "") -> Deferred[Answer]:
        """Fires when the result of a query differs from the one with the digest `seen`. See `Application.watch`."""
        return Deferred.fromCoroutine(self._until_changed(request | {"seen": seen}))

    async def _until_changed(self, request: Answer) -> Answer:
        with contextlib.suppress(TxraftError):
            # If results come quickly, no request lasts long enough for this.
            await self._learn_members(self.last_asked)
        while (answer := await self._at_any("/v1/watch", request))["result_json"] is None:
            await deferLater(self._asker.clock, answer["pause_ms"] / 1000)
        return answer

    def state(self, path: Sequence[str], download: Download, show: Callable[[Answer], None]) -> Deferred[Answer]:
        """Download the value at a path as JSON. `show` gets the server's progress. Also fails with `Interrupted`."""
        return Deferred.fromCoroutine(self._at_any("/v1/state", {"path": [*path]}, download, show))

    def tables(self) -> Deferred[Answer]:
        """Fires with the tables of the machine's `Database`. See `Sql.tables`."""
        return Deferred.fromCoroutine(self._at_any("/v1/sql/tables", {}))

    def select(self, sql: str) -> Deferred[Answer]:
        """Fires with the rows of a statement that only reads. See `Sql.select`."""
        return Deferred.fromCoroutine(self._at_any("/v1/sql", {"sql": sql}))

    def repair(self, sql: str) -> Deferred[Answer]:
        """Change rows, see `Sql.write`. A statement that may have run fails with "outcome_unknown"."""
        return Deferred.fromCoroutine(self._at_any("/v1/sql/write", {"sql": sql}, is_once=True))

    async def _at_any(
        self,
        path: str,
        body: Answer,
        download: Download | None = None,
        show: Callable[[Answer], None] = lambda progress: None,
        is_once: bool = False,
    ) -> Answer:
        """
        Send a request that every member can answer. Try the others for `timeout_s` if that fails.

        :param is_once: repeat the request only if it is certain that nothing was done.
        """
        clock, give_up_at = self._asker.clock, None
        failures: dict[str, TxraftError] = {}
        while True:
            server = self.last_asked
            try:
                return await self._held_open(server, path, body, download, show)
            except (NoAnswer, BadAnswer) as error:
                if is_once:
                    raise CallUnknown(error) from None
                failures[server] = error
            except (Unreachable, ErrorResponse) as error:
                if isinstance(error, ErrorResponse) and error.code not in _NOT_HERE:
                    raise
                failures[server] = error
            give_up_at = give_up_at or clock.seconds() + self._timeout_s
            servers = [*filter(None, [_leader_in(failures[server])]), *self._known]
            if untried := [each for each in servers if each not in failures]:
                self.last_asked = untried[0]
                continue
            # A server that runs tells more than one that is down.
            refusals = [each for each in failures.values() if isinstance(each, ErrorResponse)]
            if not refusals or clock.seconds() >= give_up_at:
                raise next(iter(refusals or failures.values()))
            await deferLater(clock, PAUSE_S)
            failures = {}

    # -- jobs and locks

    def jobs(self, count: int = 50) -> Deferred[Answer]:
        """Fires with the queues, locks and schedules. See `Coordination.overview`."""
        return Deferred.fromCoroutine(self._anywhere(f"/v1/jobs?count={count}"))

    def failed_jobs(self, **choice: str | int) -> Deferred[Answer]:
        """Fires with failed jobs, and their payloads. See `Coordination.listing`."""
        return self.list_jobs("failed", **choice)

    def list_jobs(self, state: str, **choice: str | int) -> Deferred[Answer]:
        """Fires with the "waiting", "running" or "failed" jobs, and their payloads. See `Coordination.listing`."""
        query = urlencode({**choice, "payloads": "true"}, errors="surrogateescape")
        return Deferred.fromCoroutine(self._anywhere(f"/v1/jobs/{state}?{query}"))

    def put_job(self, body: Answer) -> Deferred[Answer]:
        """Queue a job, see `PartRequests.put`. If that may have happened, it fails with "outcome_unknown"."""
        return Deferred.fromCoroutine(self._at_any("/v1/jobs/put", body, is_once=True))

    def cancel_jobs(self, choice: Answer) -> Deferred[Answer]:
        """Delete waiting jobs, see `Coordination.cancel`. Fails like `put_job`."""
        return Deferred.fromCoroutine(self._at_any("/v1/jobs/cancel", choice, is_once=True))

    def settle_jobs(self, action: str, choice: Answer) -> Deferred[Answer]:
        """Retry or drop failed jobs. See `Coordination.settle`."""
        return Deferred.fromCoroutine(self._at_leader(f"/v1/jobs/{action}", choice))

    def lock(self, action: str, body: Answer, attempt_s: float, patience_s: float) -> Deferred[Answer]:
        """
        Send a request about a lock to any member. See `Coordination.lock`. The first answer names all members.

        :param attempt_s: how long one server may take.
        :param patience_s: after this time, ask no server for a second time.
        """
        return Deferred.fromCoroutine(self._lock(f"/v1/locks/{action}", body, attempt_s, patience_s))

    async def _lock(self, path: str, body: Answer, attempt_s: float, patience_s: float) -> Answer:
        clock = self._asker.clock
        give_up_at = clock.seconds() + patience_s
        while True:
            failures: list[TxraftError] = []
            before = self._cluster
            attempts = [(server, before) for server in dict.fromkeys([self.last_asked, *self._known])]
            for server, cluster in attempts:
                try:
                    answer = await self._asker.ask(server, "POST", path, body | cluster, attempt_s)
                except TxraftError as error:
                    if problem_in(error).code == "bad_request":
                        raise
                    failures.append(error)
                    if (leader := _leader_in(error)) is not None and (leader, before) not in attempts:
                        attempts.append((leader, before))
                    if cluster and problem_in(error).code == "not_found" and server in self._servers:
                        # If no member answers, the cluster at the user's address may be a restored or recovered one.
                        attempts.append((server, {}))
                    continue
                self.last_asked, self._cluster = server, {"cluster_id": answer["cluster_id"]}
                self._members_seen = [*filter(None, map(read_address, answer["admin_addresses"]))]
                # A token of one cluster means nothing in another.
                is_void = "token" in body and before not in ({}, self._cluster)
                return answer | {"is_held": False} if is_void else answer
            passing = [each for each in failures if problem_in(each).code in _PASSING or has_timed_out(each)]
            # Before the first answer, the addresses or the token are probably wrong.
            if clock.seconds() >= give_up_at or not (passing or self._cluster):
                # A server that runs tells more than one that is down.
                raise min(failures, key=lambda each: (not isinstance(each, ErrorResponse), each not in passing))
            await deferLater(clock, PAUSE_S)

    # -- snapshots and backups

    def snapshot(self, server: str | None = None) -> Deferred[Answer]:
        """
        Take a snapshot on a member. Fires once the snapshot is on its disk.

        :param server: the member's id, or its host if it has the leader's port. None means the leader.
        """
        return Deferred.fromCoroutine(self._snapshot(server))

    @also_takes(saving="download")
    def backup(self, download: Download, server: str | None = None) -> Deferred[None]:
        """
        Take a snapshot on a member and download it. It has every write that was acknowledged before the call.

        Also fails with `Interrupted`, or with an exception of `download`.

        :param server: see `snapshot`.
        """
        return Deferred.fromCoroutine(self._backup(download, server))

    async def _backup(self, download: Download, server: str | None) -> None:
        if server is None:
            await self._at_leader("/v1/backup", {}, download)
            return
        first = self.last_asked
        index = (await self._at_leader("/v1/read_index", {}))["index"]
        leader, self.last_asked = self.last_asked, await self._admin_port_of(server)
        if leader not in (first, self.last_asked):
            # The last note said that the leader is asked. Correct that.
            self._note(f"{self.last_asked} makes the backup, with everything up to entry {index:,}.")
        await self._held_open(self.last_asked, "/v1/backup", {"at_least": index}, download)

    async def _snapshot(self, server: str | None) -> Answer:
        self.last_asked = await self._admin_port_of(server)
        return await self._held_open(self.last_asked, "/v1/snapshot", {})

    # -- choose the server

    async def _admin_port_of(self, server: str | None) -> str:
        """
        Return the admin port of a member. For None, wait for a leader and return its port.

        :raises NotLeader: no leader was elected in time.
        :raises BadRequest: `server` isn't a member, or its admin port isn't known.
        """
        for attempt in range(ATTEMPTS):
            if attempt:
                await deferLater(self._asker.clock, PAUSE_S)
            members = (await self._members())["members"]
            leader = next((member for member in members if member["is_leader"]), None)
            wanted = leader if server is None else _member(members, server, leader)
            if wanted is not None:
                address = self.last_asked if wanted["link"] == "this server" else read_address(wanted["admin_address"])
                if address is None:
                    raise BadRequest(f"the admin port of {wanted['server_id']} is not known; name it with --server")
                return address
        raise NotLeader(None)

    async def _anywhere(self, path: str) -> Answer:
        failures: list[TxraftError] = []
        servers = self._known
        for server in servers:
            self.last_asked = server
            try:
                return await self._asker.ask(server, "GET", path, timeout_s=self._timeout_s)
            except (Unreachable, NoAnswer) as error:
                failures.append(error)
            except ErrorResponse as error:
                if error.code != "quarantined":
                    raise
                # This server's state gives no results, as during a deployment.
                failures.insert(0, error)
                if (leader := _leader_in(error)) is not None and leader not in servers:
                    servers.append(leader)
        raise failures[0]

    async def _health(self) -> Answer:
        answers: dict[str, Answer] = {}
        failures: dict[str, TxraftError] = {}
        for server in self._known:
            self.last_asked = server
            try:
                answers[server] = await self._asker.ask(server, "GET", "/v1/health", timeout_s=self._timeout_s)
            except TxraftError as error:
                failures[server] = error
            else:
                if answers[server]["verdict"]["state"] != "unavailable":
                    return answers[server]
        self.last_asked = next(iter(answers or failures))
        if not answers:
            raise failures[self.last_asked]
        return answers[self.last_asked]

    async def _members(self) -> Answer:
        answer = await self._anywhere("/v1/members")
        leaders = [member["admin_address"] for member in answer["members"] if member["is_leader"]]
        address = read_address(leaders[0]) if leaders else None
        if address is None or address == self.last_asked:
            return answer
        try:
            of_leader = await self._asker.ask(address, "GET", "/v1/members", timeout_s=self._timeout_s)
        except TxraftError as error:
            said = "refuses to answer" if isinstance(error, ErrorResponse) else "does not answer"
            self._note(f"The leader, {address}, {said} ({error}). Showing what {self.last_asked} knows.")
            return answer
        self.last_asked = address
        return of_leader

    async def _at_leader(self, path: str, body: Answer, download: Download | None = None) -> Answer:
        """Send a request to the leader. Repeat it until the outcome is known, or the download has begun."""
        been: set[str] = set()
        silent: set[str] = set()  # servers without an answer, since any server answered last
        unknown: TxraftError | None = None
        failure: TxraftError | None = None
        server = self.last_asked
        for _ in range(ATTEMPTS):
            if server in been:
                await deferLater(self._asker.clock, PAUSE_S)
            been.add(server)
            self.last_asked = server
            try:
                return await self._held_open(server, path, body, download)
            except ErrorResponse as error:
                if error.code not in _RETRIED:
                    error.is_repeated = unknown is not None
                    raise
                failure = error
                unknown = error if error.code == "outcome_unknown" else unknown
            except Unreachable as error:
                failure = error
            except NoAnswer as error:
                failure = unknown = error
            silent = silent | {server} if isinstance(failure, Unreachable | NoAnswer) else set()
            if silent >= {*self._known}:
                break
            server = self._next(server, failure)
        assert failure is not None
        # The last attempt may say that nothing was done, although an earlier one took effect.
        raise unknown or failure

    @property
    def _known(self) -> list[str]:
        """The servers that the caller named, then the members that these have named."""
        return [*self._servers, *(server for server in self._members_seen if server not in self._servers)]

    def _next(self, server: str, failure: TxraftError) -> str:
        """Return the server to ask after `server` has failed."""
        if isinstance(failure, ErrorResponse) and failure.code in ("change_under_way", "outcome_unknown"):
            return server
        known = self._known
        other = _leader_in(failure) or known[(known.index(server) + 1) % len(known) if server in known else 0]
        if other != server:
            # The other exceptions name the server already.
            said = f"{server}: {failure}" if isinstance(failure, ErrorResponse) else as_sentence(str(failure))
            self._note(f"{said}. Asking {other}.")
        return other

    async def _held_open(
        self,
        server: str,
        path: str,
        body: Answer,
        download: Download | None = None,
        show: Callable[[Answer], None] | None = None,
    ) -> Answer:
        """Send a request that is answered when its outcome is decided. Give up when the server is silent."""
        answer = self._asker.ask(server, "POST", path, body, download=download)
        # A download has its own progress bar.
        show = show or (self._show_progress if download is None else lambda progress: None)
        watching = Deferred.fromCoroutine(self._watch(server, show))
        is_silent = False

        def give_up(_: object) -> None:
            nonlocal is_silent
            is_silent = True
            answer.cancel()

        watching.addCallbacks(give_up, lambda failure: failure.trap(CancelledError) and None)
        try:
            return await answer
        except CancelledError:
            if is_silent and download is not None and download.size is not None:
                raise Interrupted(server, download.received, download.size, Silence.TIMED_OUT) from None
            if is_silent:
                raise NoAnswer(server, Silence.TIMED_OUT) from None
            raise
        finally:
            watching.cancel()

    async def _learn_members(self, server: str) -> None:
        """Ask while the server still answers. If it dies, the others know what became of a change."""
        if not self._members_seen:
            answer = await self._asker.ask(server, "GET", "/v1/members", timeout_s=self._timeout_s)
            addresses = [read_address(member["admin_address"]) for member in answer["members"]]
            self._members_seen = [address for address in addresses if address is not None]

    async def _watch(self, server: str, show: Callable[[Answer], None]) -> None:
        """Show the progress of a change on `server`. Return when the server stops answering."""
        while True:
            await deferLater(self._asker.clock, POLL_S)
            try:
                await self._learn_members(server)
                show(await self._asker.ask(server, "GET", "/v1/progress", timeout_s=self._timeout_s))
            except ErrorResponse:
                continue
            except TxraftError:
                return


def _member(members: Sequence[Answer], server: str, leader: Answer | None) -> Answer:
    """Return the member with the id `server`, or with this host and the leader's port."""
    by_id = {member["server_id"]: member for member in members}
    if by_id and server not in by_id:
        port = parse_address((leader or members[0])["server_id"], None)[1]
        server = format_address(*parse_address(server, port))
    if server not in by_id:
        raise BadRequest(f"{server} is not a member of this cluster; the members are {', '.join(by_id) or 'unknown'}")
    return by_id[server]


def read_address(text: object) -> str | None:
    """Return the address of an admin port in canonical form, or None if `text` isn't an address."""
    if not isinstance(text, str):
        return None
    try:
        return format_address(*parse_address(text, DEFAULT_PORT))
    except ValueError:
        return None


class Asker:
    """Sends single requests to admin ports."""

    def __init__(self, http: Any, clock: IReactorTime, token: str = "") -> None:
        """
        :param http: a `treq.client.HTTPClient`, or an object with the same `request`.
        :param token: the secret in the servers' `admin_token_file`. Empty if they have none.
        """
        self.clock = clock
        self._http = http
        self._headers = {"Accept": "application/json"} | ({"Authorization": f"Bearer {token}"} if token else {})

    @also_takes(saving="download")
    def ask(
        self,
        server: str,
        method: str,
        path: str,
        body: Answer | None = None,
        timeout_s: float | None = None,
        download: Download | None = None,
    ) -> Deferred[Answer]:
        """
        Send one request to the admin port `server`, `host:port`. Fires with the answer.

        With `download`, a file in the answer goes there, and the Deferred fires with an empty dict.

        Fails with `Unreachable` (the server didn't get the request), `ErrorResponse`, `NoAnswer` (the outcome is
        unknown), `Interrupted` (the download had begun), `BadAnswer`, or `CancelledError`.

        :param timeout_s: seconds until the request fails. None means no limit.
        """
        exchange = _cancellable(Deferred.fromCoroutine(self._exchange(server, method, path, body, download)))
        if timeout_s is not None:
            exchange.addTimeout(timeout_s, self.clock)
        return Deferred.fromCoroutine(_typed(server, exchange, download))

    async def _exchange(
        self, server: str, method: str, path: str, body: Answer | None, download: Download | None
    ) -> Answer:
        response = await self._http.request(
            method,
            _url(server, path),
            headers=self._headers,
            # A redirect could send the token to a stranger. The leader's address comes in the JSON instead.
            allow_redirects=False,
            unbuffered=True,
            reactor=self.clock,
            **({} if body is None else {"json": body}),
        )
        if download is not None and response.code == 200:
            await _save(server, response, download)
            return {}
        chunks: list[bytes] = []

        def collect(chunk: bytes) -> None:
            chunks.append(chunk)
            if sum(map(len, chunks)) > MAX_ANSWER_BYTES:
                raise BadAnswer(server, f"more than {MAX_ANSWER_BYTES} bytes")

        await treq.collect(response, collect)
        return read_answer(server, response.code, b"".join(chunks))


@implementer(IAgentEndpointFactory)
@attrs.frozen
class Endpoints:
    """
    Makes the connections for a `twisted.web.client.Agent`, and has the system check them while nothing is sent.

    A server answers some requests after minutes, and firewalls forget a connection that is silent for so long.

    :param secure: returns the endpoint that adds TLS to another one.
    """

    reactor: Any
    secure: Callable[[IStreamClientEndpoint], IStreamClientEndpoint] = lambda endpoint: endpoint

    def endpointForURI(self, uri: URI) -> IStreamClientEndpoint:
        """Called by Twisted for each request."""
        endpoint = HostnameEndpoint(self.reactor, uri.host.decode("ascii"), uri.port, timeout=CONNECT_TIMEOUT_S)
        return _Checked(self.secure(endpoint))


@implementer(IStreamClientEndpoint)
@attrs.frozen
class _Checked:
    endpoint: IStreamClientEndpoint

    def connect(self, protocolFactory: IProtocolFactory) -> Deferred[Any]:
        def check(protocol: Any) -> Any:
            tune(protocol.transport, VANISHED_S)
            return protocol

        connected: Deferred[Any] = self.endpoint.connect(protocolFactory)
        return connected.addCallback(check)


class _Literal(EncodedURL):
    """A URL that treq leaves as it is. Otherwise treq would encode an IPv6 address like a host name."""

    def to_uri(self) -> EncodedURL:
        return self


def _url(server: str, path: str) -> str | EncodedURL:
    text = f"http://{server}{path}"
    return _Literal.from_text(text) if server.startswith("[") else text


def _cancellable(exchange: Deferred[Answer]) -> Deferred[Answer]:
    """
    Return a Deferred with the same result, which always fails with `CancelledError` when it is cancelled.

    Twisted turns a cancellation into other errors, such as a failed lookup. The client would then ask the next server.
    """
    is_cancelled = False

    def cancel(_: object) -> None:
        nonlocal is_cancelled
        is_cancelled = True
        exchange.cancel()

    outer: Deferred[Any] = Deferred(cancel)
    exchange.addBoth(lambda result: None if is_cancelled else outer.callback(result))
    return outer


async def _save(server: str, response: Any, download: Download) -> None:
    [media_type] = response.headers.getRawHeaders("content-type", [""])[:1]
    if media_type != FILE_TYPE:
        raise BadAnswer(server, f"expected a file, got {media_type or 'no content type'}")
    if not isinstance(response.length, int):
        raise BadAnswer(server, "the file has no Content-Length")
    download.begin(response.length)
    body = _FileBody(download)
    response.deliverBody(body)
    await body.done


class _FileBody(Protocol):
    """Passes a file on to `download`. Unlike `treq.collect`, it can be cancelled, and then closes the connection."""

    def __init__(self, download: Download) -> None:
        self.done: Deferred[None] = Deferred(lambda _: self._give_up())
        self._download = download
        self._is_over = False

    def _give_up(self) -> None:
        self._is_over = True
        transport: Any = self.transport
        transport.stopProducing()

    def dataReceived(self, data: bytes) -> None:
        if self._is_over:
            return
        try:
            self._download.write(data)
        except Exception:
            self._give_up()
            self.done.errback()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        if not self._is_over:
            self._is_over = True
            self.done.callback(None) if reason.check(ResponseDone) else self.done.errback(reason)


async def _typed(server: str, exchange: Deferred[Answer], download: Download | None) -> Answer:
    """Wait for `exchange`, and turn exceptions of treq and Twisted into ours."""
    try:
        return await exchange
    except _NOT_CONNECTED as error:
        raise Unreachable(server, _words(error)) from error
    except _NOT_ANSWERED as error:
        silence = _silence(error)
        if download is not None and download.size is not None:
            raise Interrupted(server, download.received, download.size, silence or _words(error)) from error
        # Either the connection failed, or the server sent something wrong.
        raise (NoAnswer(server, silence) if silence else BadAnswer(server, _words(error))) from error


def read_answer(server: str, status: int, body: bytes) -> Answer:
    """
    Return the JSON object in an answer with this HTTP status.

    :raises ErrorResponse: the answer is an error of a txraft server.
    :raises BadAnswer: the answer doesn't come from a txraft server.
    """
    try:
        answer = json.loads(body)
    except (ValueError, RecursionError):
        raise BadAnswer(server, f"HTTP status {status} without JSON") from None
    error = answer.get("error") if isinstance(answer, dict) else None
    if isinstance(error, dict) and isinstance(error.get("code"), str):
        raise ErrorResponse(_read_problem(status, error))
    if status != 200 or not isinstance(answer, dict):
        raise BadAnswer(server, f"HTTP status {status}")
    return answer


def _read_problem(status: int, error: Answer) -> Problem:
    # A newer server may have codes that we don't know.
    unknown = Kind(error["code"], status, "ERROR", "")
    kind = attrs.evolve(KINDS_BY_CODE.get(error["code"], unknown), advice=str(error.get("advice", "")))
    facts = {name: value for name, value in error.items() if name not in ("code", "message", "advice")}
    return Problem(kind, str(error.get("message", "")), facts)


def _innermost(error: BaseException) -> BaseException:
    reasons = getattr(error, "reasons", ())
    return reasons[0].value if reasons else error


def _silence(error: BaseException) -> Silence | None:
    innermost = _innermost(error)
    if isinstance(innermost, DeferredTimeout):
        return Silence.TIMED_OUT
    return Silence.CLOSED if isinstance(innermost, ConnectionClosed) else None


def _words(error: BaseException) -> str:
    innermost = _innermost(error)
    if not isinstance(error, _NOT_CONNECTED):
        is_of_tls = bool(innermost.args) and isinstance(innermost.args[0], list)
        return why_lost(Failure(innermost)) if is_of_tls else "it does not speak HTTP"
    return why_not_connected(innermost)
