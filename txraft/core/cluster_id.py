"""
Cluster ids. They keep servers of different clusters apart. See `docs/identity.md`.

An id is `NAME.NUMBER.SUFFIX`; the last two parts are its epoch. A new cluster's id is a digest of the data directories
in its first entry. A restore takes SUFFIX from the id of its new data directory. A recovery keeps NAME, counts NUMBER
up, and draws SUFFIX.

Releases before 0.3 derived NAME from raft.conf, and the first leader drew the epoch. Their servers may have NAME alone.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from functools import lru_cache

_EPOCH = re.compile(r"(.*)\.(\d+)\.[0-9a-f]{8}", re.DOTALL)


@lru_cache(maxsize=64)
def _parsed(cluster_id: str) -> re.Match[str] | None:
    """Split a cluster id of the form `NAME.NUMBER.SUFFIX`, or return None. Cached, since each reactor turn needs it."""
    return _EPOCH.fullmatch(cluster_id)


def name_of(cluster_id: str) -> str:
    """Return the NAME of a cluster id `NAME.NUMBER.SUFFIX`. It stays the same when the cluster is recovered."""
    found = _parsed(cluster_id)
    return found[1] if found else cluster_id


def has_epoch(cluster_id: str) -> bool:
    """
    Return whether a cluster id has the full form `NAME.NUMBER.SUFFIX`. Before release 0.3, it could be NAME alone.
    """
    return _parsed(cluster_id) is not None


def recoveries(cluster_id: str) -> int:
    """Return how often the cluster has been recovered; 0 if the id has no epoch."""
    found = _parsed(cluster_id)
    return int(found[2]) if found else 0


def of_directories(incarnations: Iterable[tuple[str, int]]) -> str:
    """Derive a new cluster's id from its initial members, given as pairs of server id and data directory id."""
    text = "\n".join(f"{server_id} {incarnation}" for server_id, incarnation in sorted(incarnations))
    digest = hashlib.blake2b(text.encode(), digest_size=20).hexdigest()
    return f"{digest[:32]}.0.{digest[32:]}"


def first_epoch(name: str, random_bits: int) -> str:
    """Return the id of a cluster that was never recovered. Only the lowest 32 of `random_bits` are used."""
    return f"{name}.0.{random_bits & 0xFFFFFFFF:08x}"


def is_restored_to(cluster_id: str, incarnation: int) -> bool:
    """Return whether `raftctl restore` has made this cluster in the data directory with this id."""
    return cluster_id == first_epoch(name_of(cluster_id), incarnation)


def next_epoch(cluster_id: str, random_bits: int) -> str:
    """Return the id that a cluster has after a recovery. Only the lowest 32 of `random_bits` are used."""
    return f"{name_of(cluster_id)}.{recoveries(cluster_id) + 1}.{random_bits & 0xFFFFFFFF:08x}"


def may_be_one(cluster_id: str, other_id: str) -> bool:
    """Return whether two ids can mean the same cluster. An empty id matches any, and a bare NAME any `NAME.*`."""
    if not cluster_id or not other_id:
        return True
    if has_epoch(cluster_id) and has_epoch(other_id):
        return cluster_id == other_id
    return name_of(cluster_id) == name_of(other_id)
