"""What all components of a node share: this server's identity, its core, and what it may do."""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from math import inf

import attrs
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from txraft.core.follower import Follower
from txraft.core.leader import Leader
from txraft.core.levels import Level
from txraft.core.raft import Raft
from txraft.errors import CommandTooLarge, FatalError, NotLeader, Refusal, Stopped
from txraft.node.extension import Diversion, Extension
from txraft.node.reason import Reason
from txraft.node.settings import TICKS_PER_HEARTBEAT, NodeSettings
from txraft.seams import Addresses, Identity, ITransport
from txraft.util.clock import unstoppable_clock

STALL_S = 2.0
"""Commands of this duration can keep a server silent until its clients leave."""

_NOT_A_MEMBER = "this server is not a member of a cluster; run `raftctl add` on a member to make it one"


class Phase(IntEnum):
    """The life cycle of a server. It only goes forward."""

    NEW = 0
    RUNNING = 1
    DRAINING = 2
    """The server answers pending requests and takes no new ones."""
    CLOSED = 3
    FAILED = 4


@attrs.frozen
class PlannedTransfer:
    """
    A decision to transfer the leadership. `why` is for the log, where it follows the word "because".

    Proposals wait until the transfer begins, because an entry that isn't committed and on this disk by then would end
    with `OutcomeUnknown`.

    :ivar write_s: the leader's time for a write, if its disk is the reason. `command_s` is its time for a command, if
        its state machine is the reason.
    """

    successor: str
    why: str
    decided_at: float
    write_s: float = inf
    command_s: float = inf

    @property
    def is_for_speed(self) -> bool:
        return min(self.write_s, self.command_s) < inf


@attrs.frozen
class Restriction:
    """
    A reason for a server to stop answering clients from its state. See `LocalServer.restrict`.

    :ivar refusal: returns the error for a request. It is called each time, so that it can name the present leader.
    :ivar why: the cause in a few words, for the `OutcomeUnknown` of commands that were already accepted.
    :ivar reason: what health and `raftctl why` report, with `is_out=True`. None only if they find the cause elsewhere.
    """

    refusal: Callable[[Raft], Refusal]
    why: str
    reason: Reason | None


class LocalServer:
    """
    This server, as its components see it. They know nothing else of `Node`.

    **What it may do.** A running server answers a client from its own state unless it is restricted, or a deployment
    makes it refuse clients. Each *cause* below is an attribute. Other components ask for a
    *consequence*, which is a property. Only the writers, diagnostics and repairs read the causes. No consequence is
    stored, because some also depend on the role, the core's transfer, and a conversion of the state.

    | cause            | it is set                                                 | by                     |
    |------------------|-----------------------------------------------------------|------------------------|
    | restrictions     | from `restrict` until `lift`                              | any component          |
    | is_quarantined   | with a restriction, while the state differs from others'  | `deploy.replicas`      |
    | refuses_clients  | while the code isn't active, or the state isn't confirmed | `deploy.deployments`   |
    | refuses_commands | while it passes its state on, and still answers queries   | the same               |
    | has_final_state  | once it copies that state: peers' commands are refused    | the same               |
    | must_not_lead    | while the state isn't confirmed, and may be wrong         | the same               |
    | must_not_append  | while a deployment lets it append no commands             | the same               |
    | diversion        | while a queue takes the requests of a plugin's clients    | `deploy.plugin_relay`  |
    | is_replaying     | from a start or a new snapshot until it has caught up     | `node.backlog`         |
    | is_recovering    | until the counters of a restored state are raised         | `node.token_floor`     |
    | planned_transfer | while a transfer waits for earlier entries                | `node.leadership`      |

    | consequence            | it is false with                                                                  |
    |------------------------|-----------------------------------------------------------------------------------|
    | may_answer             | restrictions, or refuses_clients                                                  |
    | may_answer_stale       | the same, or is_replaying, or must_not_lead                                       |
    | may_read_machine       | the same as may_answer, or diversion                                              |
    | may_take_requests      | the same as may_answer, unless it has both refuses_clients and diversion          |
    | may_share_state        | is_quarantined                                                                    |
    | may_lead               | restrictions, or is_replaying, or must_not_lead                                   |
    | may_accept_entries     | both refuses_clients and must_not_append                                          |
    | may_append_own_entries | must_not_append                                                                   |
    | may_share_read_index   | both refuses_clients and is_recovering                                            |

    | consequence        | it is true with                                                                       |
    |--------------------|---------------------------------------------------------------------------------------|
    | are_commands_held  | a conversion of the state; on a leader also a transfer, planned_transfer,             |
    |                    | must_not_append, or is_recovering                                                     |
    | are_commands_stuck | both must_not_append and must_not_lead                                                |
    | pauses_to_compare  | must_not_lead, while the extension lets it apply nothing                              |

    `MAY` in `txraft.deploy.rules.switch` says which causes each stage of a deployment sets. None of them takes away
    the server's vote. They are no restrictions, because such a server may still lead, or pass requests on.

    :ivar live: the core while this server may act, which is from the start until it closes or fails; else None.
    :ivar extension: see `Extension`.
    :ivar found_level: the state shows that the cluster uses this level. See `txraft.node.upgrades`.
    :ivar wake: brings the core's timers and clocks up to date, if this server sleeps. See `txraft.node.ticker`.
    :ivar stop_answering: ends the pending reads and watches with a refusal, because the state must not answer them.
    :ivar lease_clock: returns seconds for `Raft.lease_clock_ms`.
    :ivar was_busy_at: when the last slow command has ended here, or with a lease the last slow query.
    :ivar stalled_at: when the last command of at least `STALL_S` has ended here.
    :ivar peers_busy_until: until then, other servers may be busy with a command that was slow here.
    :ivar query_s: how long this server has evaluated queries and watches since its start, not counting its children.
    """

    def __init__(
        self,
        settings: NodeSettings,
        transport: ITransport,
        clock: IReactorTime,
        fail_with: Callable[[BaseException], None],
        stop_answering: Callable[[Refusal], None],
    ) -> None:
        self.settings = settings
        self.transport = transport
        self.clock = clock
        self.fail_with = fail_with
        self.wake: Callable[[], None] = lambda: None  # A server can only sleep after `attach`.
        self.stop_answering = stop_answering
        self.lease_clock = unstoppable_clock(clock)
        self.identity = Identity("", settings.server_id, 0)
        self.extension = Extension()
        self._tick_s = settings.tick_s
        self.addresses = Addresses()
        self.raft: Raft | None = None
        self.live: Raft | None = None
        self.phase = Phase.NEW
        self.failure: FatalError | None = None
        self.is_flush_armed = False
        self.restrictions: list[Restriction] = []
        self.is_quarantined = False
        self.refuses_clients = False
        self.refuses_commands = False
        self.has_final_state = False
        self.must_not_lead = False
        self.must_not_append = False
        self.diversion: Diversion | None = None
        self.is_replaying = False
        self.is_recovering = False
        self.planned_transfer: PlannedTransfer | None = None
        self.found_level = Level.V0_1
        self.was_busy_at = -inf
        self.stalled_at = -inf
        self.peers_busy_until = -inf
        self._slow_began = -inf
        self.query_s = 0.0
        self._time_holds: dict[object, bool] = {}

    # -- what this server may do

    def restrict(self, raft: Raft, restriction: Restriction) -> None:
        """
        Stop serving clients from this server's state until `lift`. The server still votes and replicates.

        New requests are refused, and pending reads and watches end now, unless a `Diversion` takes them to the leader.
        Pending commands fail with `OutcomeUnknown` from the next run of entries on. A leader transfers the leadership.

        The state still counts as right: only `is_quarantined` keeps it out of snapshots, notifications and deployments.
        """
        if restriction not in self.restrictions:
            self.restrictions.append(restriction)
            self.stop_answering(restriction.refusal(raft))

    def lift(self, restriction: Restriction) -> None:
        """End a restriction, if it is active. The server serves clients again unless another one remains."""
        if restriction in self.restrictions:
            self.restrictions.remove(restriction)

    def refusal(self, raft: Raft) -> Refusal:
        """Return the error for clients while `may_answer` is false, or for their commands with `refuses_commands`."""
        return self.restrictions[0].refusal(raft) if self.restrictions else self.extension.refusal(raft)

    @property
    def may_answer(self) -> bool:
        """
        Whether commands and linearizable reads may get their results from this server's state.

        A replay doesn't matter, because such a request waits until the state has caught up.
        """
        return not (self.restrictions or self.refuses_clients)

    @property
    def may_answer_stale(self) -> bool:
        """Whether this server's state may answer stale reads. They don't wait, so it must have caught up already."""
        return not (self.restrictions or self.refuses_clients or self.is_replaying or self.must_not_lead)

    @property
    def may_read_machine(self) -> bool:
        """
        Whether a plugin may read its state machine directly, bypassing the node.

        This is false during a `Diversion`, which could neither delay such a read nor pass it on.
        """
        return not (self.restrictions or self.refuses_clients or self.diversion is not None)

    @property
    def may_take_requests(self) -> bool:
        """Whether this server accepts clients' requests, to answer them itself or to divert them to the leader."""
        return self.diversion is not None if self.refuses_clients else not self.restrictions

    @property
    def may_share_state(self) -> bool:
        """
        Whether the state may reach the disk and the peers at all: as a snapshot, a checksum, or an entry of its timers.

        A snapshot also depends on which code has computed the state; see `Extension.unsavable`.
        """
        return not self.is_quarantined

    @property
    def may_lead(self) -> bool:
        """Whether this server may receive or keep the leadership. `refuses_clients` alone doesn't prevent that."""
        return not (self.restrictions or self.is_replaying or self.must_not_lead)

    @property
    def may_accept_entries(self) -> bool:
        """Whether this leader accepts entries that need no result from its state: forwarded ones and replica checks."""
        return not (self.refuses_clients and self.must_not_append)

    @property
    def may_append_own_entries(self) -> bool:
        """
        Whether a deployment of new code lets this leader append the entries that come from no client.

        These are upgrades, replica checks, the read lease and the entry of `TokenFloor`. See `Leader.may_append`, too.
        """
        return not self.must_not_append

    @property
    def may_share_read_index(self) -> bool:
        """
        Whether this leader may answer a follower's request for the read index.

        It may not while it has both `refuses_clients` and `is_recovering`, because the follower would answer clients'
        queries. It still confirms its own reads then, since an operator's login needs a read.
        """
        return not (self.refuses_clients and self.is_recovering)

    @property
    def are_commands_held(self) -> bool:
        """
        Whether accepted commands must wait before they are appended, for example during a leadership transfer.

        A follower knows only one of the causes: a conversion of the state to a new version.
        """
        if self.extension.may_convert_state and self.extension.is_converting_state():
            return True
        if self.raft is None or not isinstance(leader := self.raft.role, Leader):
            return False
        return not leader.may_append or self.planned_transfer is not None or self.must_not_append or self.is_recovering

    @property
    def are_commands_stuck(self) -> bool:
        """Whether this leader may be unable to append commands until an operator acts, so that they need a deadline."""
        return self.must_not_append and self.must_not_lead

    @property
    def pauses_to_compare(self) -> bool:
        """Whether this server applies nothing until its unconfirmed state is compared. That is no sign of slowness."""
        return self.must_not_lead and self.extension.holds_state()

    def running_raft(self, longest: int, needs_state: bool = False) -> Raft:
        """
        Check that this server can take a request of `longest` bytes, and return the core.

        :param needs_state: whether the request's result comes from this server's state.
        :raises Refusal: this server isn't running, `longest` is above `max_command_bytes`, or the state is needed and
            `may_answer` is false.
        """
        raft = self.raft
        if raft is None or self.phase is not Phase.RUNNING:
            raise self.stopped()
        if longest > self.settings.max_command_bytes:
            raise CommandTooLarge(longest, "max_command_bytes", self.settings.max_command_bytes)
        # This is `may_answer` without the call, which each request would pay for.
        if needs_state and (self.restrictions or self.refuses_clients):
            raise self.refusal(raft)
        return raft

    # -- its place in the cluster, its life cycle and its clocks

    @property
    def is_removed(self) -> bool:
        """Whether the log shows that this server was a member, and no longer is. A snapshot can drop that evidence."""
        raft = self.raft
        if raft is None or raft.server_id in raft.membership.members:
            return False
        # A new server first gets the memberships from before it was added. They may name it with an earlier disk.
        named = [each for each in raft.memberships.since(0) if raft.server_id in each.members]
        return bool(named) and named[-1].incarnation(raft.server_id) in (0, raft.incarnation)

    def is_down(self, leader: Leader, server_id: str) -> bool:
        """Return whether a peer of this leader is silent or has no link. A closed link shows a crash sooner."""
        return leader.is_silent(server_id) or self.transport.link_status(server_id) != "connected"

    def attach(self, raft: Raft, flush: Callable[[], None], wake: Callable[[], None]) -> None:
        """Set the core and the main loop's entry points. They exist only once the start has recovered the log."""
        self.raft = raft
        self._flush = flush
        self.wake = wake

    def enter(self, phase: Phase) -> None:
        """Go on to `phase`. The life cycle never goes back: a failed server that is stopped stays failed."""
        self.phase = max(self.phase, phase)
        self.live = self.raft if self.phase in (Phase.RUNNING, Phase.DRAINING) else None

    def hold_time(self, raft: Raft, component: object, is_held: bool) -> None:
        """Stop or release the replicated clock of timers for one component. It runs while no component stops it."""
        self._time_holds[component] = is_held
        if (must_hold := any(self._time_holds.values())) != raft.holds.time:
            raft.hold_time(must_hold)

    def arm_flush(self) -> None:
        """Schedule a flush, which sends, writes and applies what is pending, for the end of this reactor turn."""
        if not self.is_flush_armed and self.raft is not None:
            self.is_flush_armed = True
            self.clock.callLater(0, self._armed_flush)

    def after_commands(self, raft: Raft, began: float) -> None:
        """Tell the core how long this server was busy applying entries since `began`. See `txraft.core.liveness`."""
        now = self.clock.seconds()
        tick_s = self._tick_s
        ticks = int((now - began) / tick_s)
        if ticks >= TICKS_PER_HEARTBEAT // 2:
            raft.was_busy(ticks)
            self.was_busy_at = now
            until = now + raft.liveness.grace_ticks(ticks) * tick_s
            if until > self.peers_busy_until:
                self._slow_began = began
                self.peers_busy_until = until
            if now - began >= STALL_S:
                self.stalled_at = now

    def request_time(self, raft: Raft) -> float:
        """
        Return the time to compare the deadlines of forwarded requests with: usually now.

        One slow command must not make requests time out. So after such a command, this time stands still until the
        leader has applied it, too, and has had an election timeout to answer.
        """
        role = raft.role
        now = self.clock.seconds()
        if now >= self.peers_busy_until:
            return now
        if not isinstance(role, Leader) and not (isinstance(role, Follower) and raft.liveness.excuses(role.silence)):
            self.peers_busy_until = min(self.peers_busy_until, now + raft.liveness.longest_timeout_s())
        return self._slow_began

    def after_queries(self, began: float) -> None:
        """
        Record the time spent on queries since `began`. If it was long, a leader sends a heartbeat next.

        A reactor turn has at most one tick. With a query of 40 ms in each turn, the ticks alone would send a heartbeat
        only every 320 ms.
        """
        now = self.clock.seconds()
        self.query_s += now - began
        if now - began > self._tick_s / 2:
            raft = self.live
            if raft is not None and raft.membership.read_lease_ms:
                # Reads by a lease send no messages, so a ping that they delay would look like a slow network.
                self.was_busy_at = now
            if raft is not None and isinstance(raft.role, Leader):
                raft.role.send_heartbeat()
                self.arm_flush()

    def _armed_flush(self) -> None:
        self.is_flush_armed = False
        self._flush()

    def on_failure(self, failure: Failure) -> None:
        """Stop this server for good. This is the errback for Deferreds whose failure is fatal."""
        assert failure.value is not None
        self.fail_with(failure.value)

    def leadership(self) -> Leader:
        """
        Return the core's `Leader` role, for an operation that only the leader can do.

        :raises Refusal: this server isn't running, or isn't the leader.
        """
        raft = self.running_raft(0)
        if not isinstance(raft.role, Leader):
            raise self.not_leader(raft)
        return raft.role

    def not_leader(self, raft: Raft) -> NotLeader:
        """Return the error that redirects a client. It names the leader and its addresses, if one is known."""
        leader_id = raft.leader_id
        if self.is_waiting(raft) and not raft.is_outside:
            return NotLeader(None, why="no leader is known yet: not all of `servers` have answered; see `raftctl why`")
        if leader_id is None and self.is_removed:
            return NotLeader(None, why="ask a member", is_removed=True)
        if leader_id is None:
            return NotLeader(None, why=_NOT_A_MEMBER) if raft.is_outside else NotLeader(None)
        addresses = self.transport.addresses(leader_id)
        return NotLeader(leader_id, addresses.client, addresses.admin, is_removed=self.is_removed)

    def stopped(self) -> Stopped:
        """Return the error for a request to a server that isn't running."""
        return Stopped(f"this server has stopped: {self.failure}" if self.failure else "this server is not running")

    def forward_deadline(self) -> float:
        """Return the deadline for a request that begins now and is forwarded to the leader."""
        return self.clock.seconds() + self.settings.forward_timeout / 1000

    def is_waiting(self, raft: Raft) -> bool:
        """Return whether this server may still bootstrap a cluster: it has no data, and is in the bootstrap list."""
        return bool(self.identity.wish) and raft.log.last_index == 0 and raft.leader_id is None
