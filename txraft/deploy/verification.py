"""Decides whether this server's state is correct, and if not, why not. This module does no I/O."""

from __future__ import annotations

from typing import Protocol

import attrs

from txraft.deploy.replicas.confirmation import Confirmation, Result
from txraft.deploy.rules.facts import Unconfirmed
from txraft.deploy.rules.own_code import UnconfirmedRange
from txraft.sessions.active_code import Activate

# -- the records


@attrs.define
class Provenance:
    """
    From which entry on the state may be wrong, and why.

    :ivar unconfirmed: why the state may differ from what the active code computes; `NONE` if it is confirmed.
    :ivar unconfirmed_index: the first entry that may have been applied wrongly; 0 if the state is confirmed.
    :ivar unequal: the same, but counted from the last time that the state was `==` to a confirmed one. That ignores the
        order of dicts, which a command can observe, so it confirms the state only as a last resort.
    """

    unconfirmed: Unconfirmed = Unconfirmed.NONE
    unconfirmed_index: int = 0
    unequal: UnconfirmedRange = attrs.Factory(UnconfirmedRange)


# -- the effects


@attrs.frozen
class BecameEqual:
    """The state is right up to entry `index`. Drop the checksums and buffered writes that inactive code has left."""

    index: int


@attrs.frozen
class TakeSnapshot:
    """Take a snapshot now if one is due, because the next command may make the state unconfirmed again."""


@attrs.frozen
class WithholdDigest:
    """Don't report the hashes that `found` hasn't confirmed, since each digest in the log may confirm other servers."""

    found: Confirmation


Effect = BecameEqual | TakeSnapshot | WithholdDigest


class AppliedState(Protocol):
    """What `Verification` reads of the `TrackedState` that it judges."""

    origin: int
    changed_index: int
    has_inactive_code: bool


class Verification:
    """
    Holds all that is known about the correctness of one server's state. Only its events change that.

    :ivar is_trusted: whether the state is confirmed, and this server runs the active code.
    """

    def __init__(self, state: AppliedState) -> None:
        self.provenance = Provenance()
        self.is_trusted = True
        self._state = state

    # -- events of the log

    def code_changed(self) -> None:
        """This server's code or the active code has changed."""
        self.is_trusted = not (self._state.has_inactive_code or self.provenance.unconfirmed)

    def applied_unconfirmed(self, first_index: int, cause: Unconfirmed) -> None:
        """The entries from `first_index` on may have a different effect here than under the active code."""
        known = self.provenance
        known.unconfirmed = max(known.unconfirmed, cause)
        known.unconfirmed_index = min(known.unconfirmed_index or first_index, first_index)
        known.unequal = known.unequal.including(first_index, cause)
        self.is_trusted = False

    def restored(self) -> list[Effect]:
        """A snapshot has replaced the state. Only confirmed states are written to snapshots."""
        self.provenance.unequal = UnconfirmedRange()
        return self._confirm(self._state.origin)

    def activated(self, index: int, code: Activate | None) -> list[Effect]:
        """Entry `index` has made `code` the active code, perhaps retroactively. None: it has turned protection off."""
        if code is None or code.covers(self.provenance.unconfirmed_index):
            return self._confirm(index)
        return self._mark_equal(index) if code.covers(self.provenance.unequal.first_index) else []

    # -- evidence

    def digest_compared(self, found: Confirmation, applied_index: int) -> list[Effect]:
        """This server has paused at a check, and has compared its digest with those in the log."""
        if found.result is Result.DIFFERS:
            self.applied_unconfirmed(found.index, Unconfirmed.DIGEST)
        if not self.provenance.unconfirmed:
            return []
        if found.result is Result.EQUAL:
            return [*self._confirm(applied_index), TakeSnapshot()]
        return [*(self._mark_equal(applied_index) if found.is_equal else ()), WithholdDigest(found)]

    def child_matched(self, index: int) -> list[Effect]:
        """A child process has replayed the log up to `index` with the active code, and has computed the same digest."""
        return self._confirm(index)

    # -- last resorts

    def equal_state_accepted(self) -> list[Effect]:
        """No server can provide the exact state, so an `==` one is accepted (`recovery.accepts_equal_state`)."""
        self._accept_equal()
        return []

    def overridden(self, index: int) -> list[Effect]:
        """An `OverrideReason` lets this leader keep its state at entry `index`."""
        return self._confirm(index)

    # -- the only ways in which a state becomes confirmed

    def _confirm(self, index: int) -> list[Effect]:
        effects = self._mark_equal(index)
        self._accept_equal()
        return effects

    def _mark_equal(self, index: int) -> list[Effect]:
        if self.provenance.unequal.cause is Unconfirmed.SKIPPED:
            # Even if the digests are equal, the sessions are missing the results of the skipped commands.
            return []
        self.provenance.unequal = UnconfirmedRange()
        return [BecameEqual(index)]

    def _accept_equal(self) -> None:
        known = self.provenance
        known.unconfirmed, known.unconfirmed_index = known.unequal
        self.is_trusted = not (self._state.has_inactive_code or known.unconfirmed)
