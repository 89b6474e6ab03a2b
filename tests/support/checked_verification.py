"""
A `Verification` that checks its invariants and rules after each event. A real server makes no such checks.

`show_code` gives it to all simulated deployments, and `tests.rig.verification` searches it.
"""

from __future__ import annotations

import functools
import inspect
from typing import NamedTuple

import attrs

from txraft.deploy.replicas.confirmation import Result
from txraft.deploy.rules.facts import Unconfirmed
from txraft.deploy.rules.recovery import OverrideReason
from txraft.deploy.verification import (
    LogMismatch,
    OwnReplay,
    Provenance,
    Verification,
    WarnOperator,
    WithholdDigest,
)

UNCERTAIN = OverrideReason.NO_EVIDENCE, OverrideReason.SAME_OUTCOMES
QUESTIONS = {"is_replay_check", "verdict", "worst_mismatch"}
EVENTS = [name for name, each in vars(Verification).items() if inspect.isfunction(each) and name[0] != "_"]
EVENTS = [name for name in EVENTS if name not in QUESTIONS]


class Step(NamedTuple):
    """An event with its arguments and its effects, and the records before it."""

    name: str
    arguments: tuple
    effects: list
    provenance: Provenance
    replay: OwnReplay


def require_invariants(verification, state):
    """Check what the records' docstrings state."""
    known, replay, comparison = verification.provenance, verification.replay, verification.comparison
    recent, unsettled = known.since_equivalent, replay.unsettled
    assert verification.is_confirmed == (not known.unconfirmed)
    assert verification.is_trusted == (not known.unconfirmed and not state.has_inactive_code)
    assert bool(known.unconfirmed) == bool(known.unconfirmed_index)
    assert bool(recent.cause) == bool(recent.first_index)
    assert not recent.cause or (recent.cause <= known.unconfirmed and recent.first_index >= known.unconfirmed_index)
    assert (known.unconfirmed is Unconfirmed.SKIPPED) == (recent.cause is Unconfirmed.SKIPPED)
    assert not replay.check_index or replay.check_index > state.origin
    assert recent.cause or replay.digest_mismatch is None, "an equivalent state differs from a digest"
    assert recent.cause or replay.wrong_replay is None, "an equivalent state has a wrong replay"
    assert not replay.wrong_replay or (
        replay.wrong_replay.is_of_state and replay.wrong_replay.last_index <= max(state.changed_index, state.origin)
    )
    assert replay.suspect_index or not replay.has_miscomputed
    assert not unsettled or unsettled.origin is None or replay.has_differed
    assert not unsettled or unsettled.origin is not None or unsettled.checkpoints is None
    assert not comparison.replaced or comparison.replaced.result is Result.DIFFERS
    assert not comparison.agreed_index or comparison.agreed_index > state.origin


def require_no_way_back(verification, step):
    before, replay = step.replay, verification.replay
    if step.name != "started":
        has_failed = step.name == "digest_compared" and step.arguments[0].problem and before.check_index
        assert replay.verified_index >= before.verified_index or has_failed
        assert replay.is_starting <= before.is_starting and replay.has_differed >= before.has_differed
        assert before.snapshot_delay or not replay.snapshot_delay


def _do_peers_count(step):
    """Return whether the digests that a check compares with can't stem from this server's own mistake."""
    own, _, _, refuses_peer_state = step.arguments
    return not refuses_peer_state or own.index <= step.replay.check_index


def way_to_confirmation(step, first_index):
    """Return why `step` may show that the entries from `first_index` on are right; None if it proves nothing."""
    match step.name, step.arguments:
        case "digest_compared", (_, found, *_) if found.result is Result.EQUAL and _do_peers_count(step):
            return "an equal digest"
        case "child_replayed", (_, equal_index, _) if equal_index:
            return "a child's equal digest"
        case "restored", _:
            return "a snapshot"
        case "activated", (_, None):
            return "no protection"
        case "activated", (_, code) if code.first_index <= first_index:
            return "an activation"
        case "overridden", _:
            return "an override"
        case "equivalent_state_accepted", _ if not 0 < step.provenance.since_equivalent.first_index <= first_index:
            return "an accepted equal digest"
    return None


def _has_shrunk(before, after):
    """Return whether a range (cause, first index) of doubtful entries has lost entries, or has a milder cause."""
    return bool(before[0]) and (after[0] < before[0] or after[1] > before[1])


def require_evidence_for_trust(verification, step):
    """A state that may be wrong is trusted again only in one of the ways of `way_to_confirmation`."""
    before, known = step.provenance, verification.provenance
    was_recent, recent = before.since_equivalent, known.since_equivalent
    if step.name == "applied_unconfirmed":
        assert 0 < recent.first_index <= step.arguments[0] and recent.cause >= step.arguments[1]
    if _has_shrunk((before.unconfirmed, before.unconfirmed_index), (known.unconfirmed, known.unconfirmed_index)):
        assert way_to_confirmation(step, before.unconfirmed_index), "confirmed without evidence"
    if _has_shrunk(was_recent, recent):
        is_equivalent = step.name == "digest_compared" and step.arguments[1].is_equivalent and _do_peers_count(step)
        assert is_equivalent or way_to_confirmation(step, was_recent.first_index), "equivalent without evidence"
        assert was_recent.cause is not Unconfirmed.SKIPPED or step.name == "restored", "skipped commands are forgiven"
    if step.name == "digest_compared" and known.unconfirmed and way_to_confirmation(step, 0) is None:
        assert any(isinstance(each, WithholdDigest) for each in step.effects), "an unconfirmed digest is reported"


def require_no_forgotten_mismatch(verification, state, step):
    """A replay that has differed is repaired or reported."""
    before, unsettled = step.replay.unsettled, verification.replay.unsettled
    if step.name == "child_differed" or any(isinstance(each, LogMismatch) for each in step.effects):
        assert unsettled, "a mismatch isn't recorded"
    if before and not unsettled:
        is_reported = any(isinstance(each, WarnOperator) and each.mismatch == before.mismatch for each in step.effects)
        is_replaced = before.origin != state.origin and verification.is_confirmed
        is_repaired = is_replaced and (step.name, step.arguments) == ("peers_consulted", (True,))
        assert is_reported or is_repaired, "a mismatch is forgotten"
    has_warned = any(isinstance(each, WarnOperator) for each in step.effects)
    if step.name == "overridden" or (step.name == "activation_claimed" and step.arguments[1] in UNCERTAIN):
        assert has_warned, "an override is silent"
    if before and (step.name, step.arguments) == ("peers_consulted", (False,)):
        assert has_warned, "no peer has the original results, and nobody is warned"
    is_rejected = "checksums" in step.name and any(each.mismatch.is_of_state for each in step.effects)
    if is_rejected and state.changed_index and state.activations:
        assert verification.replay.wrong_replay, "a wrong replay isn't recorded"
    if step.name == "peers_consulted" and unsettled and verification.is_trusted:
        assert unsettled.origin != state.origin, "a wrong replay is served without a warning"


def require_no_forgiven_process(verification, state, step):
    """A snapshot repairs a state, but not the process that has computed it wrongly."""
    before, replay = step.replay, verification.replay
    was_active = step.provenance.unconfirmed <= Unconfirmed.DIGEST
    if replay.digest_mismatch and not before.digest_mismatch and was_active and state.activations:
        assert verification.needs_witnesses, "a differing digest of the active code proves no wrong replay"
    if replay.has_miscomputed and not before.has_miscomputed:
        assert replay.digest_mismatch, "checksums alone have convicted a process"
    if before.has_miscomputed and not replay.has_miscomputed:
        assert (step.name, step.arguments) == ("copy_allowed", (True,)), "a wrong process is forgiven"
    if before.suspect_index and not replay.suspect_index and step.name != "copy_allowed":
        assert step.name == "majority_agreed" and step.arguments[0] > before.suspect_index, "a suspect isn't checked"
    if step.name == "restored" and before.has_miscomputed and before.wrong_replay and was_active:
        assert verification.is_confirmed == before.may_copy, "a snapshot ignores the rules' decision"
    if replay.wrong_replay and not before.wrong_replay:
        assert not replay.may_copy, "the permission for an earlier wrong replay counts"


class CheckedVerification(Verification):
    """:ivar last_step: the last event that a caller has sent."""

    last_step = None
    _is_in_event = False


def _checked(event):
    @functools.wraps(event)
    def checked(self, *arguments):
        if self._is_in_event:
            return event(self, *arguments)
        before = attrs.evolve(self.provenance), attrs.evolve(self.replay)
        self._is_in_event = True
        effects = event(self, *arguments)
        self._is_in_event = False
        step = self.last_step = Step(event.__name__, arguments, effects or [], *before)
        require_invariants(self, self._state)
        require_no_way_back(self, step)
        require_evidence_for_trust(self, step)
        require_no_forgotten_mismatch(self, self._state, step)
        require_no_forgiven_process(self, self._state, step)
        return effects

    return checked


for _name in EVENTS:
    setattr(CheckedVerification, _name, _checked(getattr(Verification, _name)))
