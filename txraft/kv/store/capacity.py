"""
The limit on the state's size, `kv_max_state_bytes`.

All servers must refuse the same writes. So the limit is part of the replicated state, and the leader puts the value
from its own raft.conf into the log; see `Upkeep`. The machine compares the limit with `Keyspace.used_bytes` once,
before each entry.
"""

from __future__ import annotations

from txraft.kv.store.values import Refused

DEFAULT_MAX_BYTES = 2 << 30
"""The size limit of a new cluster. A cluster created by an earlier version has no limit until an operator sets one."""

OUT_OF_MEMORY = Refused(b"OOM command not allowed when used memory > 'maxmemory'.")
ABORTED_OUT_OF_MEMORY = Refused(b"EXECABORT Transaction discarded because of: " + OUT_OF_MEMORY.text)


def hard_limit(max_bytes: int) -> int:
    """
    Return the state size at which a script can't add data, even if it started with a deletion or has `allow-oom`.

    Below this size, such a script runs to completion, as in Redis. The hard limit exists to stop scripts that delete a
    little and then add more.
    """
    return max_bytes + max_bytes // 8 + (1 << 20)
