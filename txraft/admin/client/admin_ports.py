"""
Routes the requests of `AdminClient`: chooses the admin port, and the way to reach it.

`AdminPorts` finds the leader, relays through a follower if the leader's port is unreachable, and retries requests where
that is safe. `failover` has the retry policies, and `recipients` ensures that each request reaches the intended server.
"""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Awaitable, Callable, Sequence

import attrs
from twisted.internet.defer import CancelledError, Deferred, DeferredQueue
from twisted.internet.task import deferLater

from txraft.admin.client.asking import Answer, Asker, Download, ErrorResponse, read_address
from txraft.admin.client.failover import (
    ATTEMPTS,
    AnyServer,
    TheLeader,
    is_server_specific,
    knows_no_leader,
)
from txraft.admin.client.recipients import NotThere, Recipient, Recipients
from txraft.admin.client.roll_call import RollCall
from txraft.admin.http import RELAYED
from txraft.admin.problems import BadAnswer, CallUnknown, Interrupted, NoAnswer, NotSent, Silence, Unreachable
from txraft.errors import TxraftError
from txraft.formats.sentences import OWN_LINK

PAUSE_S = 0.25
"""The delay before retrying the same server. An election takes about this long."""

POLL_S = 0.5
"""The polling interval for the progress of a change."""

PROBE_S = 1.0
"""
How long to wait for an admin port before trying an alternative.

If the port is the leader's, the request is then relayed through a follower. Any other port is skipped in favor of one
that responds.
"""

ELECTION_S = 2.0
"""How long a read request is retried while no server knows a leader."""

REMEMBER_S = 30.0
"""How long the client remembers that an admin port didn't respond, and so avoids waiting for it again."""

RELAY = "relay=true"
"""The query parameter that allows a follower to forward a request to the leader."""


class AdminPorts:
    """
    Tracks the known admin ports of one cluster, and sends requests to them. See `AdminClient` for the arguments.

    :ivar given: the ports that the caller has configured.
    :ivar members_seen: the ports that the members advertise. Empty until a request takes long enough for the client to
        fetch them.
    :ivar last_asked: the port that received the last request.
    """

    def __init__(
        self,
        asker: Asker,
        servers: Sequence[str],
        timeout_s: float,
        show_progress: Callable[[Answer], None],
        note: Callable[[str], None],
    ) -> None:
        self.given = list(servers)
        self.members_seen: list[str] = []
        self.last_asked = servers[0]
        self._silent_at: dict[tuple[str, float], float] = {}
        """When a wait for a port last timed out, keyed by (admin port, timeout)."""
        self._answered = "", -math.inf
        """The port that answered the last request, and the time of that answer."""
        self._watch_moved_at = -math.inf
        self._unverified: dict[str, tuple[Answer, str]] = {}
        """
        The ports in `members_seen` that haven't been verified yet, each with its member and the admin port that listed
        it.
        """
        self._cluster_ids: dict[str, str] = {}
        """The cluster id to include in requests to each advertised port that has been verified."""
        self.listed: list[tuple[Answer, str]] = []
        """Each member that `learn_members` has found, with the admin port that listed it."""
        self.recipients = Recipients(asker, servers)
        self._asker = asker
        self._timeout_s = timeout_s
        self._show_progress = show_progress
        self._note = note

    # -- send a request

    async def anywhere(self, path: str) -> Answer:
        """
        Send a GET request to each server until one can serve it, and return the response. Waits briefly for an
        election.
        """
        seconds = self._asker.clock.seconds
        give_up_at = seconds() + min(ELECTION_S, self._timeout_s)

        def send(server: str) -> Awaitable[Answer]:
            return self.send_or_relay(server, path, functools.partial(self.get, server))

        def may_wait(error: TxraftError) -> bool:
            return knows_no_leader(error) and seconds() < give_up_at

        needs_leader = path not in ("/v1/status", "/v1/why")
        return await self._in_turn(AnyServer(self._known, is_server_specific, may_wait, needs_leader), send)

    async def each_once(
        self, send: Callable[[str], Awaitable[Answer]], may_repeat: Callable[[TxraftError], bool]
    ) -> Answer:
        """Send a request to each server at most once, until one answers."""
        return await self._in_turn(AnyServer(self._known, may_repeat, needs_leader=False), send)

    async def _in_turn(self, failover: AnyServer, send: Callable[[str], Awaitable[Answer]]) -> Answer:
        try:
            return await self.ask(failover, send)
        finally:
            # Record the server whose response or failure the caller receives.
            self.last_asked = failover.server

    async def at_any(
        self,
        path: str,
        body: Answer,
        download: Download | None = None,
        show: Callable[[Answer], None] = lambda progress: None,
        is_once: bool = False,
        pause_s: float = 0,
    ) -> Answer:
        """
        POST a request that any member can handle. If it fails, keep trying other members for up to `timeout_s`.

        :param is_once: the request isn't idempotent, so retry only if it certainly had no effect.
        :param pause_s: how long the request itself may block its server, and so keep it from responding.
        """
        seconds, give_up_at = self._asker.clock.seconds, math.inf

        async def send(server: str) -> Answer:
            nonlocal give_up_at
            post = functools.partial(
                self.post_long_running, server, body=body, download=download, show=show, pause_s=pause_s
            )
            try:
                return await self.send_or_relay(server, path, post)
            except TxraftError as error:
                if is_once and isinstance(error, NoAnswer | BadAnswer):
                    raise (error if isinstance(error, NotSent) else CallUnknown(error)) from None
                # Count from the first failure, because a watch or a download may have run for a long time before it
                # failed.
                give_up_at = min(give_up_at, seconds() + self._timeout_s)
                raise

        def may_wait(error: TxraftError) -> bool:
            return isinstance(error, ErrorResponse) and seconds() < give_up_at

        return await self.ask(AnyServer(self.last_first, is_server_specific, may_wait), send)

    async def at_leader(self, path: str, body: Answer, download: Download | None = None) -> Answer:
        """POST a request to the leader. Retry until the outcome is known, or until the download has started."""
        failover = TheLeader(self.last_asked, self._known, self._note)

        def send(to: str) -> Awaitable[Answer]:
            failover.is_relayed = to != path
            return self.post_long_running(failover.server, to, body, download)

        return await self.ask(failover, lambda server: self.send_or_relay(server, path, send, failover.is_nothing_done))

    async def ask(
        self,
        failover: AnyServer | TheLeader,
        send: Callable[[str], Awaitable[Answer]],
        roll_call_s: float | None = None,
    ) -> Answer:
        """
        Call `send` with one server after another, until one responds or `failover` gives up.

        :param roll_call_s: the timeout for the status probe that precedes the request. None means `timeout_s`, and 0
            skips the probe.
        """
        timeout_s = self._timeout_s if roll_call_s is None else roll_call_s
        roll_call = RollCall(self.recipients, timeout_s or self._timeout_s, failover.needs_leader)
        returns = 0
        with contextlib.closing(roll_call):
            while True:
                try:
                    if self._may_be_behind_gateway(failover.server):
                        await self._move_to_reachable(failover, roll_call, may_return=returns < ATTEMPTS)
                        returns += 1
                    elif timeout_s:
                        await self._skip_unresponsive(failover, roll_call)
                    await self.verify(failover.server)
                    answer = await send(failover.server)
                except TxraftError as error:
                    must_pause = failover.try_next(error)
                else:
                    self._answered = failover.server, self._asker.clock.seconds()
                    return answer
                if must_pause:
                    await deferLater(self._asker.clock, PAUSE_S)

    def _may_be_behind_gateway(self, server: str) -> bool:
        """
        Return whether `server` is a member's advertised port that has never responded, although a gateway (a load
        balancer or tunnel) has. Such an address may be unreachable from here.
        """
        return bool(self.recipients.gateways) and server not in (*self.given, *self._asker._cluster_ids)

    async def _move_to_reachable(self, failover: AnyServer | TheLeader, roll_call: RollCall, may_return: bool) -> None:
        """
        Move `failover` to a member that responds within `PAUSE_S` and has a leader, or else back to a gateway.

        :raises Unreachable: no member has responded, and `may_return` forbids going back to a gateway.
        """
        gateways = self.recipients.gateways
        others = [each for each in failover.alternatives(()) if each not in gateways]
        server = await roll_call.with_leader(others, self._asker.clock.seconds() + PAUSE_S)
        if server is None:
            if not may_return:
                raise Unreachable(failover.server, "no answer in time")
            server = next(iter(gateways))
            gateways[server] = gateways.pop(server)  # Round robin.
        if server != failover.server:
            failover.move_to(server)

    async def _skip_unresponsive(self, failover: AnyServer | TheLeader, roll_call: RollCall) -> None:
        """Probe the server that `failover` has chosen, and switch to a different server if only that one responds."""
        chosen, now = failover.server, self._asker.clock.seconds()
        if chosen == self._answered[0] and now < self._answered[1] + PROBE_S:
            return
        head_start_s = PAUSE_S if self._was_silent(chosen, PROBE_S) else PROBE_S
        server = await roll_call.first_to_answer(chosen, failover.alternatives, head_start_s)
        if server == chosen:
            return
        failover.move_to(server)
        if self._asker.clock.seconds() >= now + PROBE_S:
            self._silent_at[chosen, PROBE_S] = self._asker.clock.seconds()

    def _recipient(self, server: str | Recipient) -> Recipient:
        """
        Return the `Recipient` for an address. If a member advertised the address, requests to it include the expected
        cluster id.

        Requests to a configured address don't include the id, since it may lead to a new cluster, as after a restore.
        """
        return server if isinstance(server, Recipient) else Recipient(server, self._cluster_ids.get(server, ""))

    async def get(self, server: str | Recipient, path: str) -> Answer:
        """Send a GET request to this server only."""
        return await self.recipients.ask(self._recipient(server), "GET", path, None, self._timeout_s)

    async def post_long_running(
        self,
        to: str | Recipient,
        path: str,
        body: Answer,
        download: Download | None = None,
        show: Callable[[Answer], None] | None = None,
        pause_s: float = 0,
    ) -> Answer:
        """
        POST a long-running request, which the server answers only once the outcome is known, and return the response.

        The server's progress is polled in the meantime, and the request fails if the server stops responding.
        """
        to = self._recipient(to)
        self.last_asked = server = to.address
        channel = await self.recipients.open(to, self._timeout_s)
        # Only the server that is handling the request can confirm that it is still working on it.
        holder = attrs.evolve(to, server_id=channel.status.get("server_id", to.server_id))
        answer = Deferred.fromCoroutine(channel.ask("POST", path, body, None, download))
        # A download has its own progress bar.
        show = show or (self._show_progress if download is None else lambda progress: None)
        watching = Deferred.fromCoroutine(self._watch(holder, path, show, download, pause_s))
        is_silent = False

        def give_up(_: object) -> None:
            nonlocal is_silent
            is_silent = True
            answer.cancel()

        watching.addCallbacks(give_up, lambda failure: failure.trap(CancelledError) and None)
        try:
            return await answer
        except CancelledError as error:
            if is_silent and isinstance(error.__cause__, Unreachable):
                raise error.__cause__ from None
            if is_silent and download is not None and download.size is not None:
                raise Interrupted(server, download.received, download.size, Silence.TIMED_OUT) from None
            if is_silent:
                raise NoAnswer(server, Silence.TIMED_OUT) from None
            raise
        finally:
            watching.cancel()
            channel.close()

    async def _watch(
        self, server: Recipient, path: str, show: Callable[[Answer], None], download: Download | None, pause_s: float
    ) -> None:
        """
        Poll `server` while it handles a request, and pass its progress to `show`. Return when the server stops
        responding.
        """
        is_relayed = path.endswith(RELAY) and not download
        heard_at = self._asker.clock.seconds()
        while True:
            await deferLater(self._asker.clock, POLL_S)
            received = download and download.received
            try:
                if path.startswith("/v1/watch") and await self._should_watch_elsewhere(server):
                    return
                await self.learn_members(server)
                show(await self.get(server, f"/v1/progress?{RELAY}" if is_relayed else "/v1/progress"))
                heard_at = self._asker.clock.seconds()
            except ErrorResponse:
                continue
            except NotThere:
                # A balancer may route around a server that is still working.
                if download and download.received != received:
                    heard_at = self._asker.clock.seconds()
                if self._asker.clock.seconds() >= heard_at + max(self._timeout_s, pause_s):
                    return
            except TxraftError:
                if self._asker.clock.seconds() < heard_at + pause_s:
                    continue
                # A download into a slow pipe may have kept this process from reading the answer in time.
                if download is None or download.received == received:
                    return

    async def _should_watch_elsewhere(self, holder: Recipient) -> bool:
        """
        Return whether a watch request should move to a different server, because its current server, `holder`, is
        unresponsive.

        Unless `holder` is behind a balancer, this also requires that another member responds.
        """
        server, seconds = holder.address, self._asker.clock.seconds
        # Limit how often a watch moves: the query itself may be what blocks its server, and would then block one server
        # after another without ever finishing.
        if seconds() < self._watch_moved_at + REMEMBER_S:
            return False
        if self.recipients.is_balancer(server):
            if is_silent := not await self._answers(holder, 2 * PROBE_S):
                self._watch_moved_at = seconds()
            return is_silent
        with contextlib.closing(RollCall(self.recipients, self._timeout_s, needs_leader=False)) as roll_call:
            other = await roll_call.first_to_answer(server, lambda more: [*self._known(), *more], PROBE_S)
        if other != server:
            self._watch_moved_at = seconds()
            with contextlib.suppress(Unreachable):
                await self.verify(other)
                return True
        return False

    # -- relay through a follower

    async def send_or_relay(
        self,
        server: str,
        path: str,
        send: Callable[[str], Awaitable[Answer]],
        may_relay: bool = True,
        attempt_s: float = 0,
    ) -> Answer:
        """
        Send a request to `server`. If it redirects to a leader that we can't reach, ask it to relay the request
        instead.

        :param send: called with the path, including its query parameters.
        :param attempt_s: if not 0, the timeout for probing the leader after the relay was refused, instead of
            `timeout_s`.
        """
        try:
            return await send(path)
        except ErrorResponse as refusal:
            may_relay &= path.partition("?")[0] in {*RELAYED, "/v1/backup"}
            if (
                await self._can_follow_redirect(
                    server, refusal, self._probe_s(server) if may_relay else self._timeout_s
                )
                or not may_relay
            ):
                raise
        try:
            return await send(f"{path}{'&' if '?' in path else '?'}{RELAY}")
        except ErrorResponse as refusal:
            # The leader's admin port may only be slow, so probe it again.
            await self._can_follow_redirect(server, refusal, attempt_s or self._timeout_s)
            raise

    async def _can_follow_redirect(self, server: str, refusal: ErrorResponse, timeout_s: float) -> bool:
        """
        Return False if `refusal` redirects to a leader whose admin port is unreachable, and True otherwise.

        An unreachable address is removed from the refusal, so that the failover doesn't follow it.
        """
        facts = refusal.problem.facts
        leader_id, address = facts.get("leader_id"), facts.get("leader_admin_address")
        # Don't wait long behind a balancer, since the next attempt through it may reach the leader.
        timeout_s = PAUSE_S if self.recipients.is_balancer(server) else timeout_s
        if leader_id is None or await self._reaches_member(leader_id, address, server, timeout_s):
            return True
        facts["leader_admin_address"] = None
        return False

    async def needs_relay(self, member: Answer, asked: str) -> bool:
        """Return whether `member`, as listed by the admin port `asked`, is the leader and can't be reached directly."""
        is_other_leader = member["is_leader"] and member.get("link") != OWN_LINK
        return is_other_leader and not await self._reaches_member(
            member["server_id"], member["admin_address"], asked, self._probe_s(asked)
        )

    def _probe_s(self, asked: str) -> float:
        """
        Return the timeout for probing a member's address that was learned from the admin port `asked`. The timeout is
        shorter if `asked` is a gateway (a load balancer or tunnel).

        The addresses behind a gateway are probably unreachable.
        """
        return PAUSE_S if asked in self.recipients.gateways else PROBE_S

    # -- discover the ports

    def _known(self) -> list[str]:
        """Return all known admin ports: first the configured ones, then those that the members advertise."""
        return [*self.given, *(server for server in self.members_seen if server not in self.given)]

    def last_first(self) -> list[str]:
        """Return all known admin ports, beginning with `last_asked`."""
        return [self.last_asked, *self._known()]

    async def learn_members(self, to: str | Recipient) -> None:
        """
        Fetch the member list from `to`, unless it is already known.

        This is done while the server still responds, so that if it dies, the client can ask the others for the outcome
        of a change.
        """
        if not (self.members_seen and self.listed):
            answer = await self.get(to, "/v1/members")
            server = self._recipient(to).address
            self.listed = [(each, server) for each in answer["members"]]
            members = {address: each for each in answer["members"] if (address := read_address(each["admin_address"]))}
            self.members_seen = [*members]
            self._unverified = {each: (members[each], server) for each in members.keys() - {server, *self.given}}

    async def port_of(self, member: Answer, asked: str, timeout_s: float = 0) -> Recipient | None:
        """
        Return a `Recipient` that reaches `member`, directly or through a gateway, or None if it is unreachable.

        :param asked: the admin port that listed the member.
        :param timeout_s: the timeout for the member's own address. 0 means the client's timeout.
        """
        named = Recipient(asked, self._asker._cluster_ids.get(asked, ""), member["server_id"])
        if member["link"] == OWN_LINK:
            return named

        async def at_own_address() -> Recipient | None:
            address = read_address(member["admin_address"])
            if address and await self._reaches_member(named.server_id, address, asked, timeout_s or self._timeout_s):
                return attrs.evolve(named, address=address)
            return None

        async def through(server: str) -> Recipient | None:
            await deferLater(self._asker.clock, PAUSE_S)
            to = attrs.evolve(named, address=server)
            return to if await self._answers(to, self._timeout_s) else None

        # Try all routes concurrently, because the member's own address may be far away, or may drop all packets.
        ways = [at_own_address(), *map(through, self.given if self.recipients.gateways else ())]
        ended: DeferredQueue[Recipient | None] = DeferredQueue()
        with contextlib.ExitStack() as searches:
            for way in ways:
                searches.callback(Deferred.fromCoroutine(way).addBoth(ended.put).cancel)
            for _ in ways:
                if found := await ended.get():
                    return found
        return None

    async def _answers(self, to: Recipient, timeout_s: float) -> bool:
        try:
            return to.has_sent(await self.recipients.ask(to, "GET", "/v1/status", None, timeout_s))
        except TxraftError:
            return False

    async def verify(self, server: str) -> None:
        """
        Before the first use of an advertised admin port, check that the expected member responds there.

        :raises Unreachable: that member doesn't respond there.
        """
        if server in self._unverified:
            member, asked = self._unverified[server]
            if not await self._reaches_member(member.get("server_id"), server, asked, self._timeout_s):
                raise Unreachable(server, f"{member['server_id']} doesn't answer there")
            self._unverified.pop(server, None)

    async def _reaches_member(self, server_id: object, advertised: object, asked: str, timeout_s: float) -> bool:
        """
        Return whether the member `server_id` responds at the address `advertised`, which the admin port `asked` has
        named.

        Behind `ssh -L`, the address may lead nowhere, or even to a different cluster, where this status request is
        harmless. If `asked` hasn't named its cluster, the address is trusted without a check.
        """
        cluster_id, address = self._asker._cluster_ids.get(asked), read_address(advertised)
        if not cluster_id:
            return True
        began = self._asker.clock.seconds()
        if address is None or self._was_silent(address, timeout_s):
            return False
        try:
            status = await self._asker.ask(address, "GET", "/v1/status", timeout_s=timeout_s)
        except TxraftError:
            if self._asker.clock.seconds() >= began + min(PROBE_S, timeout_s):
                self._silent_at[address, timeout_s] = self._asker.clock.seconds()
            return False
        is_there = (status.get("cluster_id"), status.get("server_id")) == (cluster_id, server_id)
        if is_there and address not in self.given:
            self._cluster_ids[address] = cluster_id
        return is_there

    def _was_silent(self, server: str, timeout_s: float) -> bool:
        return self._asker.clock.seconds() < self._silent_at.get((server, timeout_s), -math.inf) + REMEMBER_S
