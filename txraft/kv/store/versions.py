"""
The versions of the key-value machine.

Servers replay old logs, and a cluster is upgraded one server at a time. So the effect of an entry must never change,
and a new command, limit or result requires a new version. One entry, `Op.UPGRADE`, activates a version once all members
support it. Earlier entries keep the earlier rules, so code whose behavior differs checks `Keyspace.version`.

| version | txraft | what it introduced |
|---|---|---|
| 1 | 0.1 | strings |
| 2 | 0.2 | hashes, sets, sorted sets, keys that expire, transactions, scripts |
| 3 | 0.3 | limits for the state and an entry, commands with `since=3`, the range of numbers, SINTER's order |
| 4 | 0.4 | 130 instead of 20 million steps for an entry, and `Op.MAX_STEPS` to lower them |
"""

from __future__ import annotations

from txraft.errors import WrongVersion

VERSION = 4
"""The newest version that this server knows."""


def check_version(version: int) -> None:
    """Raise `WrongVersion` if `version` is newer than the newest version that this server supports."""
    if version > VERSION:
        raise WrongVersion(
            f"the cluster uses version {version} of the key-value store, and this server has version {VERSION}. "
            "Install the version of txraft that the other servers have"
        )
