"""
The HTTP client for the admin ports of a cluster.

`AdminClient` knows several servers, finds the leader, and repeats requests where that is safe. `failover` has the rules
for that, and `asking` sends each single request.
"""

from __future__ import annotations

import contextlib
import functools
import math
import secrets
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from urllib.parse import urlencode

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater

from txraft.admin.client.asking import Answer, Asker, Download, ErrorResponse, problem_in, read_address
from txraft.admin.client.failover import (
    ATTEMPTS,
    AnyServer,
    TheLeader,
    Unavailable,
    gives_no_results,
    is_of_one_server,
    may_pass,
)
from txraft.admin.http import RELAYED
from txraft.admin.problems import BadAnswer, BadRequest, CallUnknown, Interrupted, NoAnswer, Silence, Unreachable
from txraft.compat.moved import also_has_names_of
from txraft.compat.renamed import also_takes
from txraft.errors import NotLeader, TxraftError
from txraft.net.addresses import format_address, parse_address

RETURN_S = 15.0
"""Seconds for which a rebuild waits for a server that is down. It may just be restarting."""

PAUSE_S = 0.25
"""Seconds before the same server is asked again. An election takes about as long."""

POLL_S = 0.5
"""Seconds between two requests for the progress of a change."""

PROBE_S = 1.0
"""If the leader's admin port is silent for this many seconds, the request goes through a follower."""

REMEMBER_S = 30.0
"""Seconds for which the client doesn't wait again for an admin port that was silent."""

_RELAY = "relay=true"

# Release 0.3 had both modules in one.
also_has_names_of(__name__, "txraft.admin.client.asking")


class AdminClient:
    """
    A client for one cluster.

    `status` and `why` ask the first server that answers. Changes go to the leader, which any server names. If its
    admin port is out of reach, they go through that server. All Deferreds fail with `ErrorResponse`, `Unreachable`,
    `NoAnswer` or `BadAnswer`.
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
        self._silent_at: dict[tuple[str, float], float] = {}
        """When `_leads_to` has last waited in vain, by admin port and timeout."""
        self._unverified: dict[str, tuple[Answer, str]] = {}
        """For each of `_members_seen` that has yet to be used: its member, and the admin port that has listed it."""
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

    def search_log(self, request: Answer, pause_s: float = 0) -> Deferred[Answer]:
        """After a pause, ask for a page of `/v1/log/search`. It comes from the member that lacks the fewest entries."""
        return Deferred.fromCoroutine(self._search_log(request, pause_s))

    async def _search_log(self, request: Answer, pause_s: float) -> Answer:
        def is_old(error: TxraftError) -> bool:
            return problem_in(error).code == "not_found"

        async def send(server: str, **changes: int) -> Answer:
            await self._learn_members(server)
            return await self._held_open(server, "/v1/log/search", request | changes, show=lambda progress: None)

        await deferLater(self._asker.clock, pause_s)
        try:
            best = await self._ask(AnyServer(self._last_first, lambda e: is_of_one_server(e) or is_old(e)), send)
        except ErrorResponse as error:
            if is_old(error):
                raise BadRequest("a running server shows its log from txraft 0.6 on; upgrade one, or stop it") from None
            raise
        chosen = self.last_asked
        for server in [each for each in self._members_seen if each != chosen]:
            if not (stop := best["lacks_before"]):
                break
            with contextlib.suppress(TxraftError):
                await self._verify(server)
                page = await send(server, last=stop - 1)
                # A member that is far behind hasn't come to the gap.
                if page["lacks_before"] < stop <= page["commit_index"] + 1:
                    best, chosen = await send(server), server
        self.last_asked = chosen
        return best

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

    def cancel(self) -> Deferred[Answer]:
        """Give up the change whose new servers are still catching up. Fires with the members."""
        return Deferred.fromCoroutine(self._cancel())

    async def _cancel(self) -> Answer:
        try:
            return await self._at_leader("/v1/members/cancel", {})
        except ErrorResponse as error:
            if error.code != "not_found":
                raise
        raise BadRequest(
            f"{self.last_asked} runs a release before 0.7, which can't cancel; stop the new servers instead"
        )

    def bootstrap(self) -> Deferred[Answer]:
        """Let the first server begin a new cluster without the missing ones. Fires with the members."""
        # No other server is tried: two of them that don't reach each other would begin two clusters.
        return Deferred.fromCoroutine(self._held_open(self._servers[0], "/v1/bootstrap", {}))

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
            answer = await self._get(self.last_asked, "/v1/users")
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

    def repair(self, sql: str, **fields: object) -> Deferred[Answer]:
        """Run a script, see `Sql.write`. One that may have run fails with "outcome_unknown"."""
        return Deferred.fromCoroutine(self._at_any("/v1/sql/write", {"sql": sql, **fields}, is_once=True))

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
        seconds, give_up_at = self._asker.clock.seconds, math.inf

        async def send(server: str) -> Answer:
            nonlocal give_up_at
            try:
                return await self._or_relayed(
                    server, path, lambda to: self._held_open(server, to, body, download, show)
                )
            except TxraftError as error:
                if is_once and isinstance(error, NoAnswer | BadAnswer):
                    raise CallUnknown(error) from None
                # Not from the beginning, because a watch or a download may have run for long before it failed.
                give_up_at = min(give_up_at, seconds() + self._timeout_s)
                raise

        def may_wait(error: TxraftError) -> bool:
            return isinstance(error, ErrorResponse) and seconds() < give_up_at

        return await self._ask(AnyServer(self._last_first, is_of_one_server, may_wait), send)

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
        seconds, before = self._asker.clock.seconds, self._cluster
        give_up_at = seconds() + patience_s

        async def send(server: str) -> Answer:
            # Other clusters refuse a request that names ours. The second one to the same server accepts any cluster.
            cluster = {} if server in failover.failures else before
            post = functools.partial(self._asker.ask, server, "POST", body=body | cluster, timeout_s=attempt_s)
            try:
                return await self._or_relayed(server, path, post, attempt_s=attempt_s)
            except ErrorResponse as error:
                if cluster and error.code == "not_found" and server in self._servers:
                    # If no member answers, the cluster at the user's address may be a restored or recovered one.
                    failover.once_more.append(server)
                raise

        def may_wait(error: TxraftError) -> bool:
            # Before the first answer, the addresses or the token are probably wrong.
            return seconds() < give_up_at and bool(self._cluster or may_pass(error))

        # The server that has answered last comes first, so a renewal doesn't wait for one that is down.
        failover = AnyServer(self._last_first, lambda error: problem_in(error).code != "bad_request", may_wait)
        answer = await self._ask(failover, send)
        self.last_asked, self._cluster = failover.server, {"cluster_id": answer["cluster_id"]}
        self._members_seen = [*filter(None, map(read_address, answer["admin_addresses"]))]
        # A token of one cluster means nothing in another.
        is_void = "token" in body and before not in ({}, self._cluster)
        return answer | {"is_held": False} if is_void else answer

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
        leader, self.last_asked = self.last_asked, await self._admin_port_of(await self._find(server))
        if leader not in (first, self.last_asked):
            # The last note said that the leader is asked. Correct that.
            self._note(f"{self.last_asked} makes the backup, with everything up to entry {index:,}.")
        await self._held_open(self.last_asked, "/v1/backup", {"at_least": index}, download)

    def backup_before(
        self, download: Download, wanted: Answer, server: str | None, show: Callable[[Answer], None]
    ) -> Deferred[list[Answer]]:
        """
        Download an earlier state from the first member that has it. See `Operations.prepare_backup` for `wanted`.

        Fires with the last answer of each member that was asked. `show` gets all answers, each with a `server_id`.
        """
        return Deferred.fromCoroutine(self._backup_before(download, wanted | {"id": secrets.token_hex()}, server, show))

    async def _backup_before(
        self, download: Download, body: Answer, server: str | None, show: Callable[[Answer], None]
    ) -> list[Answer]:
        members, answers = _named(await self._members(), server), []
        asked = self.last_asked
        # The leader comes first. It can add a digest to the log, which the others then have, too.
        for member in sorted(members, key=lambda each: not each["is_leader"]):
            address = await self._port_of(member, asked)
            while True:
                show(answer := await self._prepare_backup(address, body) | {"server_id": member["server_id"]})
                if answer["state"] != "running":
                    break
                await deferLater(self._asker.clock, PAUSE_S)
            answers.append(answer)
            if address is not None and answer["state"] == "ready":
                await self._held_open(address, "/v1/backup", {"prepared": body["id"]}, download)
                break
        return answers

    async def _prepare_backup(self, address: str | None, body: Answer) -> Answer:
        if address is None:
            return {"state": "refused", "problem": "it is down, or its admin port is closed to this host"}
        try:
            return await self._asker.ask(address, "POST", "/v1/backup/prepare", body, self._timeout_s)
        except TxraftError as error:
            problem = problem_in(error)
            if problem.code in ("forbidden", "unauthorized", "bad_request"):
                raise
            is_old = problem.code == "not_found"
            return {"state": "refused", "problem": "it runs a release before 0.6" if is_old else problem.message}

    async def _snapshot(self, server: str | None) -> Answer:
        member = await self._find(server)
        if await self._needs_relay(member, self.last_asked):
            return await self._held_open(self.last_asked, f"/v1/snapshot?{_RELAY}", {})
        return await self._held_open(await self._admin_port_of(member), "/v1/snapshot", {})

    def purge(self, server: str | None = None) -> Deferred[list[Answer]]:
        """
        Let each member, or only `server`, keep nothing but a new snapshot. See docs/erase.md.

        Fires with an item for each of them. Its `problem` is empty if that member was purged.
        """
        return Deferred.fromCoroutine(self._purge(server))

    async def _purge(self, server: str | None) -> list[Answer]:
        results, cluster = {}, await self._members()
        while True:
            asked, before = self.last_asked, _membership_of(cluster)
            # One at a time, so that the others serve at full speed. The leader keeps its log until they have it.
            for each in sorted(_named(cluster, server), key=lambda each: each["is_leader"]):
                results[each["server_id"]] = await self._purge_one(each, asked)
            is_over = server is not None or any(each["problem"] for each in results.values())
            # A server that was added meanwhile may have got the old log, also under the id of a purged one.
            if is_over or _membership_of(cluster := await self._members()) == before:
                return [*results.values()]
            self._note("The members have changed meanwhile, so they are purged again.")

    async def _purge_one(self, member: Answer, asked: str) -> Answer:
        """:param asked: the admin port that has listed this member."""
        result = {"server_id": member["server_id"], "last_index": None, "bytes": None, "set_aside": [], "problem": ""}
        if member["link"] not in ("connected", "this server"):
            return result | {"problem": "it is down, or cut off from the others"}
        address = await self._port_of(member, asked)
        if address is None:
            return result | {"problem": "its admin port is closed to this host; purge it there, or set http_bind_ip"}
        try:
            answer = await self._held_open(address, "/v1/snapshot", {"purge": True})
        except TxraftError as error:
            is_old = isinstance(error, ErrorResponse) and error.code == "bad_request"
            problem = "it runs a release before 0.5; upgrade it" if is_old else problem_in(error).message
            return result | {"problem": problem}
        return result | {name: answer[name] for name in ("last_index", "bytes", "set_aside")}

    # -- choose the server

    async def _admin_port_of(self, member: Answer) -> str:
        address = await self._port_of(member, self.last_asked)
        if address is None:
            why = f"is out of reach at {member['admin_address']}" if member["admin_address"] else "is not known"
            raise BadRequest(f"the admin port of {member['server_id']} {why}; name it with --server")
        return address

    async def _find(self, server: str | None) -> Answer:
        """
        Return a member. For None, wait for a leader and return that.

        :raises NotLeader: no leader was elected in time.
        :raises BadRequest: `server` isn't a member.
        """
        for attempt in range(ATTEMPTS):
            if attempt:
                await deferLater(self._asker.clock, PAUSE_S)
            members = (await self._members())["members"]
            leader = next((member for member in members if member["is_leader"]), None)
            wanted = leader if server is None else _member(members, server, leader)
            if wanted is not None:
                return wanted
        raise NotLeader(None)

    async def _ask(self, failover: AnyServer | TheLeader, send: Callable[[str], Awaitable[Answer]]) -> Answer:
        """Send a request to one server after another, until one answers or `failover` gives up."""
        while True:
            try:
                await self._verify(failover.server)
                return await send(failover.server)
            except TxraftError as error:
                must_pause = failover.go_on(error)
            if must_pause:
                await deferLater(self._asker.clock, PAUSE_S)

    def _get(self, server: str, path: str) -> Deferred[Answer]:
        return self._asker.ask(server, "GET", path, timeout_s=self._timeout_s)

    async def _anywhere(self, path: str) -> Answer:
        def send(server: str) -> Awaitable[Answer]:
            return self._or_relayed(server, path, functools.partial(self._get, server))

        return await self._each_once(send, gives_no_results)

    async def _each_once(
        self, send: Callable[[str], Awaitable[Answer]], may_repeat: Callable[[TxraftError], bool]
    ) -> Answer:
        failover = AnyServer(self._known, may_repeat)
        try:
            return await self._ask(failover, send)
        finally:
            # This names the server whose answer or failure the caller gets.
            self.last_asked = failover.server

    async def _health(self) -> Answer:
        async def send(server: str) -> Answer:
            health = await self._get(server, "/v1/health")
            if health["verdict"]["state"] == "unavailable":
                raise Unavailable(health)
            return health

        try:
            return await self._each_once(send, lambda error: True)
        except Unavailable as first:
            return first.health

    async def _members(self) -> Answer:
        answer = await self._anywhere("/v1/members")
        leader = next((member for member in answer["members"] if member["is_leader"]), None)
        if leader is not None and await self._needs_relay(leader, self.last_asked):
            try:
                return await self._get(self.last_asked, f"/v1/members?{_RELAY}")
            except TxraftError as error:
                self._note(f"The leader does not answer ({error}). Showing what {self.last_asked} knows.")
                return answer
        address = read_address(leader["admin_address"]) if leader else None
        if address is None or address == self.last_asked:
            return answer
        try:
            of_leader = await self._get(address, "/v1/members")
        except TxraftError as error:
            said = "refuses to answer" if isinstance(error, ErrorResponse) else "does not answer"
            self._note(f"The leader, {address}, {said} ({error}). Showing what {self.last_asked} knows.")
            return answer
        self.last_asked = address
        return of_leader

    async def _at_leader(self, path: str, body: Answer, download: Download | None = None) -> Answer:
        """Send a request to the leader. Repeat it until the outcome is known, or the download has begun."""
        failover = TheLeader(self.last_asked, self._known, self._note)

        def send(to: str) -> Awaitable[Answer]:
            failover.is_relayed = to != path
            return self._held_open(failover.server, to, body, download)

        return await self._ask(failover, lambda server: self._or_relayed(server, path, send, failover.is_nothing_done))

    async def _or_relayed(
        self,
        server: str,
        path: str,
        send: Callable[[str], Awaitable[Answer]],
        may_relay: bool = True,
        attempt_s: float = 0,
    ) -> Answer:
        """
        Send a request. If `server` refers to a leader that is out of reach, let it pass the request on.

        :param send: gets the path with its parameters.
        :param attempt_s: replaces `timeout_s`.
        """
        try:
            return await send(path)
        except ErrorResponse as refusal:
            may_relay &= path.partition("?")[0] in {*RELAYED, "/v1/backup"}
            if await self._may_follow(server, refusal, PROBE_S if may_relay else self._timeout_s) or not may_relay:
                raise
        try:
            return await send(f"{path}{'&' if '?' in path else '?'}{_RELAY}")
        except ErrorResponse as refusal:
            # A leader of release 0.6 takes no such request, and its admin port may only be slow.
            await self._may_follow(server, refusal, attempt_s or self._timeout_s)
            raise

    async def _may_follow(self, server: str, refusal: ErrorResponse, timeout_s: float) -> bool:
        """Return False if a refusal names a leader that is out of reach. Delete its address then, so none uses it."""
        facts = refusal.problem.facts
        leader_id, address = facts.get("leader_id"), facts.get("leader_admin_address")
        if leader_id is None or await self._leads_to(leader_id, address, server, timeout_s):
            return True
        facts["leader_admin_address"] = None
        return False

    async def _needs_relay(self, member: Answer, asked: str) -> bool:
        """Return whether a member that `asked` has listed is the leader, and out of reach."""
        is_other_leader = member["is_leader"] and member.get("link") != "this server"
        return is_other_leader and not await self._leads_to(
            member["server_id"], member["admin_address"], asked, PROBE_S
        )

    async def _leads_to(self, server_id: object, advertised: object, asked: str, timeout_s: float) -> bool:
        """
        Return whether a member answers at the address that `asked` has named. Before 0.7, that is just believed.

        Behind `ssh -L`, the address may lead nowhere, or even to another cluster. This question changes nothing there.
        """
        cluster_id, address = self._asker._cluster_ids.get(asked), read_address(advertised)
        if not cluster_id:
            return True
        began = self._asker.clock.seconds()
        if address is None or began < self._silent_at.get((address, timeout_s), -math.inf) + REMEMBER_S:
            return False
        try:
            status = await self._asker.ask(address, "GET", "/v1/status", timeout_s=timeout_s)
        except TxraftError:
            if self._asker.clock.seconds() >= began + PROBE_S:
                self._silent_at[address, timeout_s] = self._asker.clock.seconds()
            return False
        return (status.get("cluster_id"), status.get("server_id")) == (cluster_id, server_id)

    async def _verify(self, server: str) -> None:
        """:raises Unreachable: a member has advertised this admin port, but doesn't answer there."""
        if server in self._unverified:
            member, asked = self._unverified[server]
            if not await self._leads_to(member.get("server_id"), server, asked, self._timeout_s):
                raise Unreachable(server, f"{member['server_id']} doesn't answer there")
            self._unverified.pop(server, None)

    async def _port_of(self, member: Answer, asked: str) -> str | None:
        """Return the admin port of a member that `asked` has listed, or None if that is out of reach."""
        if member["link"] == "this server":
            return asked
        is_reached = await self._leads_to(member["server_id"], member["admin_address"], asked, self._timeout_s)
        return read_address(member["admin_address"]) if is_reached else None

    def _known(self) -> list[str]:
        """Return the servers that the caller named, then the members that these have named."""
        return [*self._servers, *(server for server in self._members_seen if server not in self._servers)]

    def _last_first(self) -> list[str]:
        return [self.last_asked, *self._known()]

    async def _held_open(
        self,
        server: str,
        path: str,
        body: Answer,
        download: Download | None = None,
        show: Callable[[Answer], None] | None = None,
    ) -> Answer:
        """Send a request that is answered when its outcome is decided. Give up when the server is silent."""
        self.last_asked = server
        answer = self._asker.ask(server, "POST", path, body, download=download)
        # A download has its own progress bar.
        show = show or (self._show_progress if download is None else lambda progress: None)
        watching = Deferred.fromCoroutine(self._watch(server, show, download, path.endswith(_RELAY) and not download))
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
            answer = await self._get(server, "/v1/members")
            members = {address: each for each in answer["members"] if (address := read_address(each["admin_address"]))}
            self._members_seen = [*members]
            self._unverified = {each: (members[each], server) for each in members.keys() - {server, *self._servers}}

    async def _watch(
        self, server: str, show: Callable[[Answer], None], download: Download | None, is_relayed: bool
    ) -> None:
        """Show the progress of a change on `server`. Return when the server stops answering."""
        while True:
            await deferLater(self._asker.clock, POLL_S)
            received = download and download.received
            try:
                await self._learn_members(server)
                show(await self._get(server, f"/v1/progress?{_RELAY}" if is_relayed else "/v1/progress"))
            except ErrorResponse:
                continue
            except TxraftError:
                # A download into a slow pipe may have kept this process from reading the answer in time.
                if download is None or download.received == received:
                    return


def _membership_of(cluster: Answer) -> object:
    """Return what changes with the members. A server of release 0.5 doesn't name the index."""
    return cluster.get("membership_index"), {each["server_id"] for each in cluster["members"]}


def _named(cluster: Answer, server: str | None) -> list[Answer]:
    """Return this member, or all for None."""
    members: list[Answer] = cluster["members"]
    leader = next((each for each in members if each["is_leader"]), None)
    return members if server is None else [_member(members, server, leader)]


def _member(members: Sequence[Answer], server: str, leader: Answer | None) -> Answer:
    """Return the member with the id `server`, or with this host and the leader's port."""
    by_id = {member["server_id"]: member for member in members}
    if by_id and server not in by_id:
        port = parse_address((leader or members[0])["server_id"], None)[1]
        server = format_address(*parse_address(server, port))
    if server not in by_id:
        raise BadRequest(f"{server} is not a member of this cluster; the members are {', '.join(by_id) or 'unknown'}")
    return by_id[server]
