"""
Selects the fixed seeds of the gate, so that together they reach every outcome and every row of the catalogue.

    python -m tests.rig.seeds

The first seeds of each profile reach all that is common. `seeds.toml` adds the seeds that reach the rest.

One more message or entry changes the whole course of a run, so a change of the node may cost those seeds their rare
outcomes. The gate then searches on, always in the same order, and only takes longer. This command searches for longer
than the gate does, and writes what it has found to `seeds.toml`.
"""

from __future__ import annotations

import argparse
import itertools
import multiprocessing
import os
import pathlib
import sys
import time
import tomllib
from collections.abc import Callable, Iterable, Sequence

from tests.rig.coverage import missing
from tests.rig.coverage.watch import observe_simulations
from txraft.testing.campaign import Totals, be_quiet
from txraft.testing.faults.profiles import PROFILES
from txraft.testing.simulation import Options, Report, run_options

COMMAND = "python -m tests.rig.seeds"
SELECTED = pathlib.Path(__file__).with_name("seeds.toml")

Seed = tuple[str, int]
"""A profile, and a number."""

FIRST = dict.fromkeys(PROFILES, 10) | {"calm": 3, "laggards": 6, "late": 25, "partitions": 25, "strangers": 30}
FIRST |= {"auto-join": 3, "quick-replays": 5, "read-leases": 6, "replays": 5}
"""How many first seeds of each profile run. Slow profiles have fewer, and those with the rarest outcomes have more."""

LIKELY = {
    "ignored: a leader is alive": ("strangers",),
    "pre-candidate RequestVoteResponse: term raised": ("late",),
    "AppendEntriesResponse: term raised": ("partitions",),
    "term raised": ("traffic", "partitions", "late"),
    "pre-candidate RequestVote:": ("late", "elections", "handovers"),
    "TimeoutNow": ("handovers",),
    "leader AppendEntriesResponse: ignored": ("handovers", "removals"),
    **dict.fromkeys(("M05", "M06", "M23"), ("handovers", "removals")),
    **dict.fromkeys(("S02", "S03"), ("laggards",)),
    "C14": ("sessions",),
    "D10": ("disks", "late", "partitions"),
    "T01": ("standard",),
}
"""
The profiles to search for an outcome that has these words in its name. The first row that fits counts.

Without one, all profiles are searched.
"""

ROUND = 8
"""The search tries so many seeds at a time. It doesn't depend on the cores, so that all hosts try the same seeds."""

Outcome = tuple[Report, float] | str
"""The report and the CPU time of a run, or why it has failed."""


class Campaign:
    """
    Runs the fixed seeds, and then further ones until nothing is missing.

    :ivar needed: the seeds beyond `FIRST` that were the first to reach something, and what they have reached.
    :ivar further: how many seeds the search has tried.
    """

    def __init__(self, run_all: Callable[[Sequence[Seed]], Iterable[Outcome]]) -> None:
        self.totals = Totals()
        self.failures: list[str] = []
        self.needed: dict[Seed, list[str]] = {}
        self.further = 0
        self._run_all = run_all
        self._tried: set[Seed] = set()

    @property
    def missing(self) -> list[str]:
        return missing(self.totals.reached)

    def run(self, selected: Sequence[Seed], limit: int) -> None:
        """Run the first and the selected seeds, and at most about `limit` further ones."""
        self._try([(profile, number) for profile in sorted(FIRST) for number in range(FIRST[profile])])
        self._try([seed for seed in selected if seed not in self._tried])
        while self.missing and self.further < limit and not self.failures:
            self._try([self._next_seed() for _ in range(ROUND)])

    def _next_seed(self) -> Seed:
        """The missing outcomes take turns, and so do the profiles of each."""
        names = self.missing
        turn, place = divmod(self.further, len(names))
        likely = [profiles for words, profiles in LIKELY.items() if words in names[place]]
        profiles = likely[0] if likely else sorted(PROFILES)
        profile = profiles[turn % len(profiles)]
        seed = next(seed for seed in zip(itertools.repeat(profile), itertools.count()) if seed not in self._tried)
        self._tried.add(seed)
        self.further += 1
        return seed

    def _try(self, seeds: Sequence[Seed]) -> None:
        self._tried.update(seeds)
        for (profile, number), outcome in zip(seeds, self._run_all(seeds), strict=True):
            if isinstance(outcome, str):
                self.failures.append(f"python -m tests.rig.simulate --profile {profile} --seed {number}: {outcome}")
                continue
            new = [name for name in self.missing if outcome[0].reached.get(name)]
            if new and number >= FIRST[profile]:
                self.needed[profile, number] = new
            self.totals.add(*outcome)


def _run(seed: Seed) -> Outcome:
    observe_simulations()
    profile, number = seed
    began = time.process_time()
    try:
        return run_options(Options.expand(number, profile)), time.process_time() - began
    except Exception as error:
        return f"{type(error).__name__}: {error}"


def run_campaign(limit: int) -> Campaign:
    """Run the fixed seeds on all cores, and at most about `limit` further ones."""
    with multiprocessing.get_context("spawn").Pool(os.cpu_count(), initializer=be_quiet) as pool:
        campaign = Campaign(lambda seeds: pool.imap(_run, seeds))
        campaign.run(read_seeds(SELECTED.read_text()), limit)
    return campaign


def read_seeds(text: str) -> list[Seed]:
    """Return the seeds of such a text as `seeds.toml` has, without those of profiles that are gone."""
    return [(profile, number) for profile, number in tomllib.loads(text)["seeds"] if profile in PROFILES]


def format_seeds(needed: dict[Seed, list[str]]) -> str:
    """Return the text of `seeds.toml`."""
    rows = [f'    ["{profile}", {number}],  # {"; ".join(names)}' for (profile, number), names in needed.items()]
    return "\n".join([f"# Seeds of the gate, with what they add. Written by `{COMMAND}`.", "seeds = [", *rows, "]\n"])


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=f"Select the seeds of the gate, and write them to {SELECTED.name}.")
    parser.add_argument("--limit", type=int, default=3000, help="how many further seeds to try at most")
    campaign = run_campaign(parser.parse_args(arguments).limit)
    if campaign.failures:
        print(*campaign.failures, f"These seeds have failed. {SELECTED.name} is unchanged.", sep="\n")
        return 1
    SELECTED.write_text(format_seeds(campaign.needed))
    print(f"{campaign.totals.seeds} seeds have run. The gate needs {sum(FIRST.values()) + len(campaign.needed)}.")
    for name in campaign.missing:
        print(f"No seed has reached {name!r}. Name a profile for it in LIKELY, or give a profile the fault it needs.")
    return 1 if campaign.missing else 0


if __name__ == "__main__":
    sys.exit(main())
