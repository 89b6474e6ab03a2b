"""
The schedule of a simulated run: all faults and client requests with their times, generated before the run starts.

A schedule can be written as text, with one action per line: the time in ms, the kind of action, and its arguments. So a
failing run can be shortened to the few lines that matter, and saved.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import attrs

from txraft.testing.faults.profiles import Profile
from txraft.testing.world.network import NetworkFaults

NETWORKS = {
    "good": NetworkFaults(),
    "lossy": NetworkFaults(drop=0.1, duplicate=0.1, max_delay_s=0.005, reorders=True),
    "terrible": NetworkFaults(drop=0.3, duplicate=0.2, max_delay_s=0.05, reorders=True),
    "slow": NetworkFaults(min_delay_s=0.02, max_delay_s=0.1),
    # Most frames are fast, but some are delayed by an election timeout or two.
    "heavy": NetworkFaults(max_delay_s=0.002, late=0.05, max_late_s=0.4, reorders=True),
    # No frame is lost, but many are reordered.
    "shuffled": NetworkFaults(max_delay_s=0.03, reorders=True),
}
"""Network conditions, by their names in a schedule."""

DISKS = {"fast": 0.001, "slow": 0.05, "crawling": 0.4, "stalled": 3.0, "dead": 1e6}
"""The maximum duration of a write in seconds, for each disk speed that a schedule can name."""

KEEPS = ("some", "none", "all")
"""Which unsynced data survives a crash. See `FakeDisk.crash`."""

ROLES = ("leader", "follower")
"""Names that a schedule can use instead of a server's id. They are resolved when the action runs."""


@attrs.frozen
class Action:
    """One line of a schedule: at `at_ms`, do `kind` with the arguments `words`. `parse` reads what `str` returns."""

    at_ms: int
    kind: str
    words: tuple[str, ...] = ()

    def __str__(self) -> str:
        return " ".join([str(self.at_ms), self.kind, *self.words])

    @classmethod
    def parse(cls, line: str) -> Action:
        """
        Parse one line of a schedule.

        :raises ValueError: the line isn't an action.
        """
        at_ms, kind, *words = line.split()
        return cls(int(at_ms), kind, tuple(words))


def parse_schedule(text: str) -> list[Action]:
    """Parse a schedule from its text form. Empty lines and `#` comments are skipped."""
    lines = (line.strip() for line in text.splitlines())
    return [Action.parse(line) for line in lines if line and not line.startswith("#")]


DrawRequest = Callable[[random.Random], tuple[str, ...]]


def draw(rng: random.Random, profile: Profile, ids: Sequence[str], draw_request: DrawRequest) -> list[Action]:
    """
    Return a random schedule for these servers, sorted by time.

    :param draw_request: returns the words of a random client request.
    """
    end_ms = int(profile.seconds * 1000)
    actions = [*_draw_requests(rng, profile, end_ms, draw_request), *_draw_faults(rng, profile, end_ms, ids)]
    return sorted(actions, key=lambda action: action.at_ms)


def _times(rng: random.Random, per_s: float, end_ms: int) -> Iterable[int]:
    at_ms = 0.0
    while (at_ms := at_ms + rng.expovariate(per_s) * 1000) < end_ms:
        yield int(at_ms)


def _draw_requests(rng: random.Random, profile: Profile, end_ms: int, draw_request: DrawRequest) -> Iterable[Action]:
    for at_ms in _times(rng, profile.requests_per_s / (profile.burst / 2 + 0.5), end_ms):
        for _ in range(rng.randint(1, profile.burst)):
            yield Action(at_ms, "client", (_draw_asked(rng), *draw_request(rng)))


def _draw_asked(rng: random.Random) -> str:
    """Pick a request's target: usually `leader-N`, since two servers may claim to lead, and otherwise `any-N`."""
    return f"leader-{rng.randrange(2)}" if rng.random() < 0.85 else f"any-{rng.randrange(5)}"


def _draw_faults(rng: random.Random, profile: Profile, end_ms: int, ids: Sequence[str]) -> Iterable[Action]:
    kinds, weights = zip(*profile.weights.items(), strict=True)
    for at_ms in _times(rng, profile.faults_per_s, end_ms):
        kind = rng.choices(kinds, weights)[0]
        target = rng.choice(ids) if rng.random() >= profile.at_leader else rng.choices(ROLES, (3, 1))[0]
        yield Action(at_ms, kind, _draw_words(rng, profile, kind, target, ids))


_TARGET, _LENGTH = object(), object()
_ERRORS = ("EIO", "ENOSPC")
_SNAPSHOT_CALLS = ("create", "pwrite", "pread", "fsync", "rename", "fsync_directory", "readdir", "unlink")
_WORDS: dict[str, tuple[Any, ...]] = {
    "crash": (_TARGET, KEEPS),
    "crash-all": (KEEPS,),
    "bounce": (_TARGET, KEEPS, _LENGTH),
    "halt": (_TARGET, KEEPS, range(1, 13)),
    "stumble": (_TARGET, KEEPS, range(1, 41)),
    "blip": (_TARGET, ("both", "out", "in"), _LENGTH),
    "usurp": (_LENGTH,),
    "strand": (("pause", "stall", "cut"),),
    "clock": (_TARGET, (0.8, 1.0, 1.25)),
    "slow-apply": (_TARGET, (0, 0, 5, 100, 500)),
    "fail-disk": (_TARGET, ("pwrite", "fdatasync", "fsync", "rename"), _ERRORS),
    "slow-snapshots": (_TARGET, (0, 1, 5, 20, 100)),
    "fail-snapshot": (_TARGET, _SNAPSHOT_CALLS, _ERRORS, range(1, 4)),
    "halt-snapshot": (_TARGET, KEEPS, range(1, 13)),
    "garble": (_TARGET, range(1 << 16), range(1, 13)),
    **dict.fromkeys(("hiccup", "oversleep", "fork", "configure"), (_TARGET, _LENGTH)),
    **dict.fromkeys(("heal", "reset", "replay", "copy-disks"), ()),
}
"""
The argument templates of simple faults, by kind.

Each argument is the target server, the fault's duration in ms, or a sequence of values to choose from.
"""


def _draw_words(rng: random.Random, profile: Profile, kind: str, target: str, ids: Sequence[str]) -> tuple[str, ...]:
    # Log-uniform from 20 ms to 1 s, because election timeouts range from 50 ms to 2 s.
    length_ms = str(int(10 ** rng.uniform(1.3, 3.0)))
    match kind:
        case "ambush":
            return (*rng.choice(profile.ambushes), length_ms, str(rng.randint(1, 3)))
        case "cut" | "clone":
            return (target, rng.choice(ids)) if rng.random() < 0.5 else (rng.choice(ids), target)
        case "network":
            return (_mostly(rng, NETWORKS, "good"),)
        case "disk":
            return (target, _mostly(rng, DISKS, "fast"))
        case "fill-disk":
            # Up to 20 s, because a leader with a full disk transfers leadership only after `NO_SPACE_TIMEOUTS`.
            return (target, str(int(10 ** rng.uniform(1.3, 4.3))))
        case "change":
            return (_draw_asked(rng), *_draw_change(rng, ids))
        case "transfer" | "renew" | "remove":
            return (_draw_asked(rng), rng.choice(ids))
        case "edit-servers":
            listed = ids if rng.random() < 0.6 else sorted(rng.sample(ids, rng.randint(1, len(ids))))
            return (rng.choice(("all", "all", target)), ",".join(listed))
        case "lag":
            return (target, str(int(10 ** rng.uniform(2.3, 3.3))))
        case "overtake":
            return rng.choice((("cut", "3"), ("bounce", "1.3"), ("bounce", "1.3"), ("bounce", "1.6"), ("wait", "10")))
        case _:
            known = {_TARGET: target, _LENGTH: length_ms}
            return tuple(known.get(word) or str(rng.choice(word)) for word in _WORDS.get(kind, (_TARGET,)))


def _draw_change(rng: random.Random, ids: Sequence[str]) -> tuple[str, ...]:
    """
    Return the words of a random membership change, as `parse_change` reads them.

    Most changes name one or two servers, and add more than they remove. A few are invalid.
    """
    named = rng.sample(ids, min(len(ids), rng.choice((1, 1, 1, 2, 2, 3))))
    change = tuple(rng.choices("+-~", (5, 3, 1))[0] + server_id for server_id in named)
    server_id, other_id = rng.choice(ids), rng.choice(ids)
    moved = f"@{server_id}={server_id}/{rng.randint(1, 3)}"
    kinds = ("change", "move", "both", "all go", "twice", "of another", "nowhere", "nothing")
    match rng.choices(kinds, (75, 6, 4, 3, 1, 2, 5, 4))[0]:
        case "move":
            return (moved,)
        case "both":
            return (*change, moved)
        case "all go":
            return tuple(f"-{server_id}" for server_id in ids)
        case "twice":
            return (*change, *change)
        case "of another":
            # Two servers with the same address. If the other one isn't a member yet, nobody can notice that.
            return (moved, moved.replace(f"@{server_id}", f"@{other_id}"))
        case "nowhere":
            return (f"@{server_id}=",)
        case "nothing":
            return ()
        case _:
            return change


def _mostly(rng: random.Random, names: Iterable[str], best: str) -> str:
    """Return `best` half of the time, so that clients get some answers, and otherwise a random one of `names`."""
    return best if rng.random() < 0.5 else rng.choice(sorted(names))
