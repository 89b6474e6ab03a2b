"""
The limit of the state, `kv_max_state_bytes`.

All servers must refuse the same writes. So the limit is part of the replicated state, and the leader puts the value of
its own raft.conf into the log, see `Upkeep`. The machine compares it with `Keyspace.used_bytes` once,
before each entry.
"""

from __future__ import annotations

from txraft.kv.store.values import Refused

DEFAULT_MAX_BYTES = 2 << 30
"""The limit of a new cluster. A cluster of an earlier version has none, until an operator sets one."""

OUT_OF_MEMORY = Refused(b"OOM command not allowed when used memory > 'maxmemory'.")
ABORTED_OUT_OF_MEMORY = Refused(b"EXECABORT Transaction discarded because of: " + OUT_OF_MEMORY.text)


def hard_limit(max_bytes: int) -> int:
    """
    Return the size from which a script can't add data, even if it has begun with a deletion or has `allow-oom`.

    Below it, such a script runs to its end, as in Redis. But scripts that delete a little and add more must stop, too.
    """
    return max_bytes + max_bytes // 8 + (1 << 20)
