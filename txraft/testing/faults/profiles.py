"""The profiles of simulated runs. Each sets the length, the number of servers, and which faults happen how often."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import attrs

AMBUSHES = (
    ("new-leader", "cut"),
    ("new-leader", "cut"),
    ("new-leader", "mute"),
    ("new-leader", "kill"),
    ("new-candidate", "cut"),
    ("new-candidate", "sleep"),
    ("new-pre-candidate", "stall"),
)
"""Pairs of a role and the fault that hits a server when it takes on that role. See `Faults.do_ambush`."""


def _read_weights(text: str) -> Mapping[str, int]:
    return {kind: int(weight) for kind, weight in (word.split("=") for word in text.split())}


@attrs.frozen
class Profile:
    """
    The parameters from which a random run is generated.

    :ivar seconds: simulated time before the ending.
    :ivar servers: possible cluster sizes. Each run picks one.
    :ivar spares: possible numbers of extra servers that belong to no cluster until they are added. Each run picks one.
    :ivar requests_per_s: mean rate of client requests. They come in bursts of up to `burst`.
    :ivar faults_per_s: mean rate of faults.
    :ivar weights: relative frequency of each kind of fault, written as "crash=2 start=6".
    """

    seconds: float = 12.0
    servers: tuple[int, ...] = (3, 3, 3, 5)
    spares: tuple[int, ...] = (0,)
    requests_per_s: float = 40.0
    burst: int = 6
    late_founders: float = 0.0
    """The fraction of runs in which one initial member starts later than the others, if there are at least three."""
    has_leases: bool = False
    """Whether the state machine has leases that expire on a timer. If so, `TrueTime` checks the log's elapsed time."""
    has_sessions: bool = False
    """Whether clients use sessions, and repeat commands that weren't answered."""
    limits: Mapping[str, Any] = {}
    """Fields of `NodeSettings` that override the run's randomly chosen limits."""
    faults_per_s: float = 14.0
    ambushes: tuple[tuple[str, str], ...] = AMBUSHES
    at_leader: float = 0.3
    """The fraction of faults that target a server by its role, usually the leader, rather than a random server."""
    weights: Mapping[str, int] = attrs.field(
        default="crash=2 start=6 crash-all=1 bounce=3 halt=2 isolate=1 blip=4 bridge=1 ring=1 cut=2 heal=6 reset=2 "
        "replay=4 network=4 disk=5 fail-disk=3 pause=1 resume=3 hiccup=4 strand=2 snapshot=4 clock=1 "
        "slow-apply=2 stumble=1 fill-disk=1 rot=2 lose-write=2 lose-segment=1 wipe=2 clone=2 wrong-cluster=2",
        converter=_read_weights,
    )
    may_lose_time: bool = False
    """Whether a run with leases restarts or pauses servers."""
    apply_ms: int = 0
    """How long each call of the machine's `apply` takes, until a fault changes that."""

    @property
    def has_auto_join(self) -> bool:
        """Whether empty servers join by themselves. Such runs are long, so they use the longest timeouts."""
        return "auto_join" in self.limits

    @property
    def has_read_lease(self) -> bool:
        """Whether each server gets its own random `read_lease`, maximum election timeout and clock rate."""
        return "configure" in self.weights


SESSION_LIMITS = {"max_sessions": 4, "max_session_answers": 3}
"""Limits for runs with sessions: fewer sessions than clients, so that some are evicted, and few stored results."""

_AROUND_TIMED_SNAPSHOTS = (
    "halt-snapshot=6 fail-snapshot=3 snapshot=3 garble=2 bounce=6 crash=2 crash-all=1 start=8 blip=4 isolate=1 heal=4 "
    "hiccup=2 transfer=2 change=2 rot=1 fill-disk=1 reset=1"
)

PROFILES = {
    "standard": Profile(),
    # Membership changes and leadership transfers, together with all other faults.
    "members": Profile(
        servers=(1, 2, 3, 3, 5),
        spares=(1, 2, 3),
        weights="change=12 transfer=5 crash=2 start=3 crash-all=1 bounce=3 halt=2 isolate=2 blip=5 cut=1 heal=5 "
        "reset=1 replay=2 network=2 disk=3 fail-disk=1 resume=2 hiccup=3 strand=1 slow-apply=1 rot=1 "
        "lose-write=1 wipe=1 clone=1 wrong-cluster=1",
    ),
    # Leaders remove themselves, and suffer a fault before other servers know of the change.
    "removals": Profile(
        servers=(1, 2, 2, 3, 3),
        spares=(1, 2),
        late_founders=0.7,
        requests_per_s=60.0,
        faults_per_s=12.0,
        at_leader=0.5,
        ambushes=(("new-membership", "cut"), ("new-membership", "mute"), ("new-membership", "kill")),
        weights="change=14 renew=4 ambush=6 transfer=2 bounce=3 blip=3 hiccup=3 disk=2 heal=2 network=1 snapshot=1",
    ),
    # Wiped servers are added again. They get the whole log in small pieces, so they pass through each old membership.
    "rejoins": Profile(
        seconds=8.0,
        servers=(2, 3, 3),
        spares=(1,),
        requests_per_s=10.0,
        limits={"max_append_bytes": 150, "max_inflight_bytes": 400, "snapshot_log_bytes": 1 << 20},
        faults_per_s=8.0,
        at_leader=0.1,
        weights="renew=10 change=6 bounce=6 blip=3 isolate=1 heal=2 disk=1",
    ),
    # Any server loses its disk at any time, and `servers` is edited. Operators remove some servers and add them again.
    "founding": Profile(
        seconds=8.0,
        servers=(1, 2, 3, 3, 3, 5),
        spares=(1, 2),
        late_founders=0.3,
        requests_per_s=20.0,
        faults_per_s=6.0,
        weights="lose-disk=2 edit-servers=2 change=6 renew=4 bounce=6 halt=1 crash=1 start=3 blip=4 isolate=1 heal=3 "
        "disk=1 snapshot=1",
    ),
    # New and wiped servers join by themselves. Operators only remove servers.
    "auto-join": Profile(
        seconds=70.0,
        servers=(1, 3, 3, 5),
        spares=(2,),
        requests_per_s=2.0,
        limits={"auto_join": True},
        faults_per_s=0.5,
        ambushes=(("new-membership", "cut"), ("new-membership", "kill")),
        weights="lose-disk=2 remove=2 ambush=2 bounce=3 halt=3 crash=1 start=8 isolate=2 blip=2 heal=8 transfer=1 "
        "snapshot=3 network=1",
    ),
    # Leaders add servers that may not even be running, and stay leader long enough to notice.
    "newcomers": Profile(
        servers=(1, 3),
        spares=(2,),
        faults_per_s=1.5,
        weights="change=6 crash=2 start=1 disk=2 blip=2 network=1 heal=1",
    ),
    # Leadership transfers to servers that crash, are cut off, or get the request again later.
    "handovers": Profile(
        servers=(3, 3, 5),
        spares=(1,),
        faults_per_s=35.0,
        at_leader=0.5,
        ambushes=(("new-pre-candidate", "crown"),),
        weights="transfer=20 ambush=10 change=3 replay=20 bounce=14 hiccup=5 blip=5 network=3 heal=3 disk=2 reset=1",
    ),
    "crashes": Profile(
        weights="crash=4 start=8 crash-all=1 bounce=8 halt=8 disk=6 fail-disk=6 rot=3 stumble=4 fill-disk=2 "
        "lose-write=4 lose-segment=3 slow-apply=1 blip=2 strand=1 heal=1",
    ),
    "partitions": Profile(
        faults_per_s=20.0,
        weights="isolate=2 blip=6 bridge=2 ring=1 cut=4 heal=7 network=3 replay=3 reset=2 strand=2 resume=2",
    ),
    "late": Profile(
        servers=(3, 5),
        requests_per_s=10.0,
        faults_per_s=10.0,
        weights="replay=12 network=3 strand=2 resume=2 isolate=2 cut=2 heal=5 disk=1",
    ),
    "calm": Profile(faults_per_s=0.5, requests_per_s=220.0),
    # Few faults before the ending, so that the ending's faults hit a working leader.
    "short": Profile(
        seconds=2.0,
        servers=(5,),
        faults_per_s=1.0,
        weights="disk=2 network=1 hiccup=1",
    ),
    # Many elections. Each leader leaves uncommitted entries in a few logs.
    "elections": Profile(
        servers=(3, 5, 5),
        faults_per_s=20.0,
        at_leader=0.7,
        weights="blip=5 ambush=8 usurp=4 oversleep=3 cut=3 heal=5 bounce=5 hiccup=5 disk=3 network=2 replay=2",
    ),
    # Many messages at once, which are delayed, duplicated, reordered or lost.
    "traffic": Profile(
        seconds=8.0,
        requests_per_s=120.0,
        at_leader=0.5,
        weights="network=8 replay=8 reset=4 hiccup=6 blip=4 disk=4 slow-apply=3",
    ),
    # Few faults, but each at the worst moment, as in the Raft paper's Figure 8.
    "ambushes": Profile(
        seconds=6.0,
        servers=(3, 5),
        requests_per_s=60.0,
        faults_per_s=3.0,
        at_leader=1.0,
        ambushes=(("new-leader", "cut"), ("new-leader", "cut"), ("new-candidate", "cut")),
        weights="ambush=3 hiccup=2",
    ),
    # Servers start with foreign or empty disks while others have just restarted.
    "strangers": Profile(
        seconds=6.0,
        servers=(3,),
        weights="wrong-cluster=6 forge=6 wipe=3 clone=1 crash=4 start=3 bounce=6 isolate=3 heal=3",
    ),
    "disks": Profile(
        faults_per_s=20.0,
        at_leader=0.5,
        weights="disk=14 hiccup=6 blip=5 bounce=4 halt=5 fail-disk=5 slow-apply=3",
    ),
    # Logs are compacted while followers are behind, and servers crash while they take, send or install a snapshot.
    "snapshots": Profile(
        servers=(3, 3, 5),
        requests_per_s=60.0,
        at_leader=0.4,
        weights="snapshot=14 slow-snapshots=5 fail-snapshot=4 halt-snapshot=8 garble=4 isolate=3 blip=5 heal=7 "
        "bounce=6 halt=8 crash=2 start=5 fail-disk=3 disk=4 network=3 replay=3 reset=3 hiccup=2 rot=3 "
        "lose-write=1 strand=2 resume=2",
    ),
    # Snapshots that take long, and new leaders before they have arrived.
    "laggards": Profile(
        servers=(3, 5, 5),
        spares=(0, 1),
        requests_per_s=80.0,
        faults_per_s=8.0,
        weights="lag=12 overtake=10 slow-snapshots=5 snapshot=2 blip=3 bounce=3 halt-snapshot=3 garble=3 change=3 "
        "transfer=3 reset=2 network=3 heal=3 disk=1",
    ),
    # Clients repeat commands of unknown outcome, also at servers that were restored from a snapshot.
    "sessions": Profile(
        seconds=8.0,
        servers=(3, 3, 5),
        requests_per_s=80.0,
        has_sessions=True,
        limits=SESSION_LIMITS,
        at_leader=0.5,
        weights="snapshot=8 bounce=8 blip=8 usurp=3 transfer=4 hiccup=4 lag=4 heal=6 isolate=2 network=3 replay=2 "
        "disk=3 halt=3 slow-apply=2 crash=1 start=2",
    ),
    # Leases expire by the cluster's elapsed time, despite leader changes and wrong clocks.
    "leases": Profile(
        seconds=20.0,
        servers=(3, 3, 5),
        requests_per_s=3.0,
        burst=2,
        has_leases=True,
        faults_per_s=3.0,
        at_leader=0.6,
        weights="set-clock=4 blip=8 isolate=2 heal=6 transfer=4 snapshot=2",
    ),
    # No lease may expire early, even though servers crash, are paused, and receive snapshots.
    "lease-crashes": Profile(
        seconds=12.0,
        servers=(1, 3, 3, 5),
        requests_per_s=6.0,
        burst=2,
        has_leases=True,
        may_lose_time=True,
        faults_per_s=4.0,
        at_leader=0.5,
        weights="bounce=8 crash-all=1 start=6 hiccup=6 oversleep=2 blip=3 lag=3 snapshot=2 transfer=2 set-clock=1",
    ),
    # Disks are rolled back to older copies, so that servers vote twice and committed entries are lost.
    "rollbacks": Profile(
        seconds=8.0,
        servers=(2, 3, 3, 5),
        faults_per_s=4.0,
        at_leader=0.2,
        weights="copy-disks=6 roll-back=2 fork=3 bounce=4 blip=3 hiccup=2 snapshot=6 lag=2 transfer=2",
    ),
    # Snapshots take long or fail until the log is full. Then leaders refuse commands, and followers write no entries.
    "full-logs": Profile(
        servers=(3, 3, 5),
        requests_per_s=80.0,
        limits={"snapshot_log_bytes": 100, "snapshot_ratio": 0, "snapshot_log_limit": 1},
        at_leader=0.3,
        weights="fill-disk=3 slow-snapshots=10 fail-snapshot=12 garble=3 halt-snapshot=3 blip=6 bounce=5 usurp=3 "
        "transfer=3 hiccup=4 lag=4 heal=5 halt=3 crash=2 start=4 disk=2 network=2 replay=2 reset=2",
    ),
    # Leaders answer reads under a lease while cut off or paused. Servers restart with different leases and timeouts.
    "read-leases": Profile(
        seconds=10.0,
        servers=(3, 3, 5),
        spares=(0, 1),
        requests_per_s=60.0,
        burst=2,
        faults_per_s=2.5,
        at_leader=0.7,
        weights="configure=4 blip=10 oversleep=2 hiccup=2 transfer=4 change=2 bounce=1 network=1 replay=1 snapshot=1",
    ),
    # Commands are slow, so timed snapshots are frequent. Servers crash while these snapshots are awaiting a check.
    "replays": Profile(
        seconds=20.0,
        spares=(0, 1),
        requests_per_s=30.0,
        burst=2,
        limits={"max_replay_time": 20, "log_keep_entries": 50, "snapshot_log_bytes": 8000},
        faults_per_s=2.0,
        weights=_AROUND_TIMED_SNAPSHOTS,
        apply_ms=8,
    ),
    # Like "replays", but without checks. Servers adopt timed snapshots immediately, and so take many more.
    "quick-replays": Profile(
        servers=(1, 3, 3, 5),
        spares=(0, 1),
        requests_per_s=60.0,
        burst=2,
        limits={"max_replay_time": 20, "log_keep_entries": 50, "snapshot_log_bytes": 8000, "check_percent": 0},
        faults_per_s=5.0,
        weights=_AROUND_TIMED_SNAPSHOTS,
        apply_ms=8,
    ),
    # A single server with large records, and crashes in the middle of many of them.
    "one": Profile(
        servers=(1,),
        requests_per_s=150.0,
        burst=60,
        faults_per_s=6.0,
        weights="bounce=6 halt=10 stumble=3 disk=4 fail-disk=3 hiccup=2 slow-apply=2",
    ),
}


ALL = "all"
"""The pseudo-profile that cycles through all profiles by seed, except those in `ONLY_BY_NAME`."""

ONLY_BY_NAME = "auto-join", "quick-replays", "read-leases", "replays"
"""
The profiles that `ALL` leaves out.

Add every new profile here. Including it in `ALL` would give each seed a different run than in earlier releases.
"""


def profile_of(seed: int, profile: str = ALL) -> str:
    """Return the name of the profile that a seed uses."""
    names = sorted(PROFILES.keys() - ONLY_BY_NAME)
    return names[seed % len(names)] if profile == ALL else profile
