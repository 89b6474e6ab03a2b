"""
Tracks the conditions under which a cluster may continue with an unconfirmed state: operator approval, or a timeout.

The decision itself is made by `rules.recovery.override_reason`.

`accept_changed_code` is a last resort, and doesn't skip the attempts to confirm the state. So a start that needs it may
replay the log several times: once in the server, and again in child processes.
"""

from __future__ import annotations

from txraft.deploy.rules import peer_codes, recovery
from txraft.deploy.rules.facts import Facts
from txraft.deploy.tracked_state import TrackedState
from txraft.node.local_server import LocalServer


class Override:
    """
    Holds the operator's permission to serve an unconfirmed state (`accept_changed_code`), and the time spent waiting
    for a server with a confirmed state.

    :ivar waited_s: for how long no server has answered clients, or `recovery.refuses_peer_state` has held.
    """

    def __init__(self, server: LocalServer, state: TrackedState) -> None:
        self.waited_s = 0.0
        self._server = server
        self._state = state
        self._accepted_code, _, entry = (server.settings.accept_changed_code or "").partition("@")
        self._accepted_entry = int(entry or 0)
        self._accepted_index = 0

    def start(self, last_index: int) -> None:
        """Limit `accept_changed_code` to the entries that are already in the log at startup."""
        self._accepted_index = last_index if self._server.settings.accept_changed_code else 0

    @property
    def is_accepted(self) -> bool:
        """Whether the operator has set `accept_changed_code` to this server's code fingerprint."""
        return self._accepted_code == self._state.code_id.fingerprint

    @property
    def may_accept(self) -> bool:
        """
        Whether `accept_changed_code` still applies: it has this server's fingerprint, and no command that arrived after
        startup has changed the state.
        """
        return max(1, self._state.changed_index) <= self._accepted_index and self.is_accepted

    @property
    def accepted_entry(self) -> int:
        """
        The log index in `accept_changed_code=CODE@INDEX`; 0 if the setting has no index, or is for different code.
        """
        return self._accepted_entry if self._accepted_entry and self.is_accepted else 0

    def tick(self, facts: Facts) -> bool:
        """
        Measure the current outage: add one tick to `waited_s` while no server answers clients. Once the cluster answers
        clients again, reset `waited_s`, expire `accept_changed_code`, and return True.
        """
        # Count the wait only while this server is up to date with a leader. A server that is paused or partitioned
        # can't tell whether another server is answering clients.
        if not facts.is_current:
            return False
        is_served = self._state.verification.is_trusted or peer_codes.is_served(facts)
        if is_served and not recovery.refuses_peer_state(facts):
            # New commands may arrive now, but `accept_changed_code` was meant only for the entries from before the
            # start.
            self._accepted_index = 0
            self.waited_s = 0.0
            return True
        self.waited_s += self._server.settings.tick_s
        return False
