"""The rows for the options of a plugin's `propose` and `read`. The callers run inside the leader of three servers."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from benchmarks.support.calls import inside
from benchmarks.width.clusters import started
from benchmarks.width.pairs import Pairs, Row

CALLS = 2000


def verbs(verb: bytes, plain_verb: bytes, sizes: Sequence[int]) -> Pairs:
    """Compare two verbs of `bank_plugin.py`, with as many callers as each size."""
    with started(3, "state_machine=bank_plugin:plugin", "bank_port") as cluster:
        for size in sizes:
            ours, plain = (partial(inside, cluster.leader, each, CALLS, size) for each in (verb, plain_verb))
            yield cluster.side(ours), cluster.side(plain)


ROWS = [
    Row(verb.decode(), f"{CALLS:,} times a plugin's `{call}`, by n callers", baseline, 64, partial(verbs, verb, plain))
    for verb, call, plain, baseline in [
        (b"timeout", "propose(timeout=…)", b"loop", "without `timeout`"),
        (b"key", "propose(key=…)", b"loop", "without `key`"),
        (b"stale", "read(stale=True)", b"reads", "an ordinary `read`"),
    ]
]
