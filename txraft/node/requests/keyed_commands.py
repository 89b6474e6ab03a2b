"""
Proposes commands with an idempotency key. `txraft.sessions.idempotency` defines how servers apply them.

Release 0.3 would stop at such an entry. So a server proposes one only if all members are known to run a later release.
For a forwarded entry, the leader checks that again, because the follower's membership may be outdated.

Release 0.4 would stop at an entry that has a hash of the values. A server omits that hash until `Upgrades.all_know`
allows it, so keys work throughout an upgrade.

The byte limit is enforced by the proposing server rather than by the replicated table, since stored results may differ
in length between servers. At that limit, the server proposes entries that aren't allowed to add a key. Such entries
still get the stored result for an existing key, and they drop expired keys.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
from twisted.python.failure import Failure

from txraft.core.levels import Feature
from txraft.core.log import EntryKind
from txraft.core.messages import Propose
from txraft.errors import Refusal, UpgradePending
from txraft.node.local_server import LocalServer
from txraft.node.requests.waiters import Waiter
from txraft.node.upgrades import Upgrades
from txraft.sessions.idempotency import LETTER, WITH_VALUES, KeyedCommand, KeyTable, TooManyKeys, hash_of


class KeyedCommands:
    """Submits one server's commands that have an idempotency key."""

    def __init__(
        self, server: LocalServer, table: KeyTable, upgrades: Upgrades, submit: Callable[[bytes, int, Waiter], None]
    ) -> None:
        """:param submit: see `RaftNode.submit_in_session`."""
        self._server = server
        self._table = table
        self._upgrades = upgrades
        self._submit = submit

    def submit(
        self, user: str, key: bytes, arguments: bytes, command: bytes, waiter: Waiter, values: bytes = b""
    ) -> None:
        """Propose a command that is applied at most once for this user and key. See `Host.submit_with_key`."""
        if not self._table.is_used and (behind := self._behind()):
            raise UpgradePending(f"idempotency keys need txraft 0.4 everywhere; upgrade or start {', '.join(behind)}")
        settings = self._server.settings
        has_space = self.has_space(user)
        max_keys = settings.max_idempotency_keys if has_space else 0
        values_hash = hash_of(values) if values and self._upgrades.all_know(Feature.VALUE_HASHES) else b""
        age_ms = settings.idempotency_age
        entry = KeyedCommand(user, hash_of(key), hash_of(arguments), age_ms, max_keys, command, values_hash)
        self._submit(entry.encode(), len(command), waiter if has_space else _AtLimit(self, entry, waiter))

    def has_key(self, user: str, key: bytes) -> bool:
        """Return whether this server's table has this idempotency key of the user. See `Host.has_key`."""
        return self._table.has(user, hash_of(key))

    def has_space(self, user: str) -> bool:
        """Return whether a user's keys take less than `max_idempotency_bytes`."""
        return self._table.size_of(user) < self._server.settings.max_idempotency_bytes

    def submit_again(self, entry: KeyedCommand, waiter: Waiter) -> None:
        """Retry a command whose new idempotency key was refused for lack of space, now with permission to add it."""
        entry = msgspec.structs.replace(entry, max_keys=self._server.settings.max_idempotency_keys)
        try:
            self._submit(entry.encode(), len(entry.command), waiter)
        except Refusal as refusal:
            waiter.errback(refusal)

    def _behind(self) -> list[str]:
        level = Feature.IDEMPOTENCY_KEYS
        return [] if self._upgrades.active_level >= level else self._upgrades.behind(level)

    def is_too_early(self, message: Propose) -> bool:
        """Return whether the leader must refuse another server's entries, because a member can't read one of them."""
        if self._upgrades.active_level >= Feature.VALUE_HASHES:
            return False
        letters = {entry[:1] for kind, run in message.runs if kind is EntryKind.SESSION for entry in run}
        if WITH_VALUES in letters:
            return not self._upgrades.all_know(Feature.VALUE_HASHES)
        return LETTER in letters and not self._table.is_used and bool(self._behind())

    def tick(self) -> None:
        """
        Once idempotency keys are in use, raise the feature level, so that releases which can't read them are refused.

        Call this after each tick.
        """
        level = Feature.VALUE_HASHES if self._table.has_values else Feature.IDEMPOTENCY_KEYS
        if self._table.is_used and self._upgrades.active_level < level:
            self._upgrades.found(level)


class _AtLimit(msgspec.Struct):
    """
    The waiter for a command whose user has no space for another idempotency key.

    The command was proposed without permission to add its key, but applying it drops expired keys. If that frees enough
    space, this waiter retries the command.
    """

    commands: KeyedCommands
    entry: KeyedCommand
    waiter: Waiter

    def callback(self, result: Any) -> None:
        is_refused = isinstance(result, Failure) and isinstance(result.value, TooManyKeys)
        if is_refused and self.commands.has_space(self.entry.user):
            self.commands.submit_again(self.entry, self.waiter)
        else:
            self.waiter.callback(result)

    def errback(self, error: Exception) -> None:
        self.waiter.errback(error)
