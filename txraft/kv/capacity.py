"""
The limit of the state, `kv_max_state_bytes`.

All servers must refuse the same writes. So the limit is part of the replicated state, and the leader puts the value of
its own raft.conf into the log. The machine compares it with `Keyspace.used_bytes` once, before each entry.
"""

from __future__ import annotations

from txraft.kv.values import Refused

DEFAULT_MAX_BYTES = 2 << 30
"""The limit of a new cluster. A cluster of an earlier version has none, until an operator sets one."""

OUT_OF_MEMORY = Refused(b"OOM command not allowed when used memory > 'maxmemory'.")
ABORTED_OUT_OF_MEMORY = Refused(b"EXECABORT Transaction discarded because of: " + OUT_OF_MEMORY.text)

_WARNING_PERCENT = 80


def hard_limit(max_bytes: int) -> int:
    """
    Return the size from which a script that has begun with a deletion can't add data either.

    Below it, such a script runs to its end, as in Redis. But scripts that delete a little and add more must stop, too.
    """
    return max_bytes + max_bytes // 8 + (1 << 20)


def problems(used_bytes: int, max_bytes: int) -> list[str]:
    """Return a sentence for `raftctl why` if the state is near its limit, or above it."""
    if not max_bytes or 100 * used_bytes < _WARNING_PERCENT * max_bytes:
        return []
    effect = "Writes that add data are refused" if used_bytes > max_bytes else "Above it, writes that add data fail"
    return [
        f"The state has {used_bytes} bytes, {100 * used_bytes // max_bytes} % of kv_max_state_bytes={max_bytes}. "
        f"{effect} with OOM. Delete keys, or raise the limit on all servers."
    ]
