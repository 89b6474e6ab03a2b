"""
Proposes commands with an idempotency key. `txraft.sessions.idempotency` has what the servers do with them.

Release 0.3 would stop at such an entry. So a server proposes one only if all members are known to have a later release.
The leader checks that again for a forwarded one, because another server's membership may be old.

The limit in bytes is this server's decision, since answers may differ in length between servers. At that limit, it
appends entries that take no new key. They still get the answer to a key that exists, and they drop expired keys.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
from twisted.python.failure import Failure

from txraft.core.levels import Level
from txraft.core.log import EntryKind
from txraft.core.messages import Propose
from txraft.errors import Refusal, UpgradePending
from txraft.node.local_server import LocalServer
from txraft.node.peer_versions import Upgrades
from txraft.node.requests.pending import Waiter
from txraft.sessions.idempotency import LETTER, KeyedCommand, KeyTable, TooManyKeys, hash_of


class KeyedCommands:
    """One server's way to the idempotency keys."""

    def __init__(
        self, server: LocalServer, table: KeyTable, upgrades: Upgrades, submit: Callable[[bytes, int, Waiter], None]
    ) -> None:
        """:param submit: see `RaftNode.submit_in_session`."""
        self._server, self._table, self._upgrades, self._submit = server, table, upgrades, submit

    def submit(self, user: str, key: bytes, arguments: bytes, command: bytes, waiter: Waiter) -> None:
        """See `Host.submit_with_key`."""
        if not self._table.is_used and (behind := self._behind()):
            raise UpgradePending(f"idempotency keys need txraft 0.4 everywhere; upgrade or start {', '.join(behind)}")
        settings = self._server.settings
        has_space = self.has_space(user)
        max_keys = settings.max_idempotency_keys if has_space else 0
        entry = KeyedCommand(user, hash_of(key), hash_of(arguments), settings.idempotency_age, max_keys, command)
        self._submit(entry.encode(), len(command), waiter if has_space else _AtLimit(self, entry, waiter))

    def has_key(self, user: str, key: bytes) -> bool:
        """See `Host.has_key`."""
        return self._table.has(user, hash_of(key))

    def has_space(self, user: str) -> bool:
        """Return whether a user's keys take less than `max_idempotency_bytes`."""
        return self._table.size_of(user) < self._server.settings.max_idempotency_bytes

    def submit_again(self, entry: KeyedCommand, waiter: Waiter) -> None:
        """Let an entry take a new key after all."""
        entry = msgspec.structs.replace(entry, max_keys=self._server.settings.max_idempotency_keys)
        try:
            self._submit(entry.encode(), len(entry.command), waiter)
        except Refusal as refusal:
            waiter.errback(refusal)

    def _behind(self) -> list[str]:
        return [] if self._upgrades.active_level >= Level.V0_4 else self._upgrades.behind(Level.V0_4)

    def is_too_early(self, message: Propose) -> bool:
        """Return whether the leader must refuse another server's entries, because a member can't read one of them."""
        if self._table.is_used:
            return False
        entries = (entry for kind, run in message.runs if kind is EntryKind.SESSION for entry in run)
        return any(entry[:1] == LETTER for entry in entries) and bool(self._behind())

    def tick(self) -> None:
        """Keep release 0.3 out of a cluster that has had a key. Call this after each tick."""
        if self._table.is_used and self._upgrades.active_level < Level.V0_4:
            self._upgrades.found(Level.V0_4)


class _AtLimit(msgspec.Struct):
    """Waits for an entry that takes no new key. If that entry has dropped enough keys, the command gets its turn."""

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
