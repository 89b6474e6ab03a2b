"""
Searches all short sequences of the events of `Verification`, and checks its invariants and rules after each.

    python -m tests.rig.verification --depth 5

The class does no I/O, so a few numbers stand in for the server. An event is left out only where its caller can't send
it. The search is breadth-first, so a failure comes with a shortest sequence. It also reports in which ways a state that
inactive code had changed was trusted again, since none of them may get lost.
"""

from __future__ import annotations

import argparse
import copy
from types import SimpleNamespace

import attrs

from tests.support.checked_verification import CheckedVerification, way_to_confirmation
from txraft.deploy.replay.checksums import Checkpoints, Mismatch, Overlap
from txraft.deploy.replicas.confirmation import Confirmation, Result
from txraft.deploy.rules.facts import Unconfirmed
from txraft.deploy.rules.recovery import OverrideReason
from txraft.deploy.verification import BecameEquivalent, WarnOperator
from txraft.sessions.active_code import Activate
from txraft.sessions.comparisons import DigestReport

CHECKSUMS = SimpleNamespace(stops=[], stored=Checkpoints("cluster", 1, 2, {0: (0, 0), 2: (0, 1)}))
OWN_CHECK_INDEX = 2
COMPARISONS = {
    "equal": Confirmation(result=Result.EQUAL, is_equivalent=True, is_live=True),
    "in another order": Confirmation(result=Result.INCOMPARABLE, is_equivalent=True),
    "differs": Confirmation(result=Result.DIFFERS, parts=("total",)),
    "alone": Confirmation(),
}


def report(index, digest=b"before"):
    return DigestReport(index, "s1", 1, digests={"total": digest})


class Server:
    """
    Sends the events as a server does, and is the `AppliedState` of its `Verification`.

    :ivar has_differed: whether the active code's replay has differed from this server's own records, and no peer with
        the original results has been found since.
    :ivar has_calls: whether there are checksums of calls to compare. `BecameEquivalent` drops them.
    :ivar ways: the ways in which a changed state was confirmed. `sent`: the events so far. Copies share both sets.
    :ivar is_reported: whether the health shows a warning. It stays until the next start.
    """

    checksums = CHECKSUMS

    def __init__(self, has_inactive_code, own_report):
        self.index = self.origin = self.changed_index = 0
        self.has_inactive_code, self.activations, self.has_differed = has_inactive_code, [Activate("", {}, 1)], False
        self.verification = CheckedVerification(self)
        self.is_reported, self.has_calls, self.ways, self.sent = False, False, set(), set()
        self.send("code_changed")
        self.send(
            "started",
            (1, OWN_CHECK_INDEX),
            own_report,
            own_report.index if own_report else 0,
            True,
            1,
            0 if own_report else 1,
        )

    def copy(self):
        other = copy.copy(self)
        other.verification = verification = copy.copy(self.verification)
        verification._state = other
        for name in ("provenance", "replay", "comparison"):
            setattr(verification, name, attrs.evolve(getattr(verification, name)))
        if snapshot_delay := verification.replay.snapshot_delay:
            verification.replay.snapshot_delay = attrs.evolve(snapshot_delay)
        return other

    def key(self):
        own = self.index, self.origin, self.changed_index, self.has_inactive_code, bool(self.activations)
        records = self.verification.provenance, self.verification.replay, self.verification.comparison
        return repr((own, self.has_differed, self.is_reported, self.has_calls, records))

    def send(self, name, *arguments):
        effects = getattr(self.verification, name)(*arguments) or []
        step = self.verification.last_step
        if step.provenance.unconfirmed is Unconfirmed.SOURCE and not self.verification.provenance.unconfirmed:
            self.ways.add(way_to_confirmation(step, step.provenance.unconfirmed_index))
        self.has_calls &= not any(isinstance(each, BecameEquivalent) for each in effects)
        self.sent.add(name)
        self.is_reported |= any(isinstance(each, WarnOperator) for each in effects)
        self.has_differed &= (name, arguments) != ("peers_consulted", (True,))
        is_known = self.verification.replay.unsettled or self.is_reported
        assert is_known or not self.has_differed, "a differing replay leaves no trace"

    def steps(self):
        """Yield each possible next step, as a method's name and its arguments."""
        verification = self.verification
        known, replay = verification.provenance, verification.replay
        yield from [("command", Unconfirmed.SOURCE), ("restore",), ("tick",)]
        if verification.code_differs:
            yield "send", "difference_replaced"
        if verification.comparison.has_passed:
            yield "send", "comparison_expired"
        if self.has_inactive_code:
            yield "command", Unconfirmed.SKIPPED
        yield from (
            ("activate", is_own, is_retroactive) for is_own in (True, False) for is_retroactive in (True, False)
        )
        if self.activations:
            yield ("unprotect",)
        yield from self._checks()
        if replay.is_starting:
            yield "send", "start_ended"
        if self.changed_index and not replay.suspect_index:
            yield "send", "added", self.index
        if replay.is_starting and self.has_calls:
            yield from [("checksums_differ", True), ("checksums_differ", False)]
        if verification.index_to_verify:
            yield from (("peer_checksums", outcome) for outcome in ("agree", "differ", "are wrong"))
        if verification.needs_witnesses:
            yield from (("send", "copy_allowed", is_random) for is_random in (True, False))
        if replay.suspect_index and verification.is_trusted and self.activations:
            yield ("contradict",)
        if replay.unsettled:
            yield from (("send", "peers_consulted", each) for each in [None, *[True, False] * (not known.unconfirmed)])
        if known.unconfirmed:
            yield "send", "equivalent_state_accepted"
            yield from (("child", outcome) for outcome in ("is equal", "tolerates", "raises", "returns"))
        if Unconfirmed.NONE < known.unconfirmed < Unconfirmed.SKIPPED:
            yield "send", "overridden", self.index
            yield from (("send", "activation_claimed", self.index, each) for each in OverrideReason)

    def _checks(self):
        verification = self.verification
        is_own = verification.replay.check_index == self.index + 1
        yield from [("pass_check", False), *[("pass_check", True)] * verification.is_trusted]
        for is_missed in [False, *[True] * verification.may_have_missed_check]:
            if is_own or is_missed or verification.provenance.unconfirmed:
                for name in COMPARISONS:
                    yield from (("check", name, is_missed, is_changed) for is_changed in [False, *[True] * is_own])
                yield "fail_check", is_missed
                if verification.replay.wrong_replay:
                    yield "check", "equal", is_missed, False, True

    def command(self, cause):
        self.changed_index = self.index = self.index + 1
        self.has_calls = True
        if self.has_inactive_code:
            self.send("applied_unconfirmed", self.index, cause)

    def tick(self):
        self.send("standby_ticked", False, True)
        self.send("progressed", self.index, True)
        self.send("snapshot_delay_ticked", self.index, 2, {})

    def restore(self):
        self.origin = self.index = self.index + 1
        self.changed_index = 0
        self.send("restored")

    def activate(self, is_own, is_retroactive):
        self.index += 1
        first_index = (self.changed_index or self.index) if is_retroactive else self.index
        self.activations = [Activate("", {}, first_index)]
        self.send("activated", self.index, self.activations[0])
        self._use_code(not is_own)
        if self.has_inactive_code and first_index <= self.changed_index:
            self.send("applied_unconfirmed", first_index, Unconfirmed.SOURCE)

    def unprotect(self):
        self.index += 1
        self.activations = []
        self.send("activated", self.index, None)
        self._use_code(False)

    def _use_code(self, is_inactive):
        self.has_inactive_code = is_inactive
        self.send("code_changed")

    def pass_check(self, has_agreed):
        """Apply a check without pausing at it."""
        self.index += 1
        self.send("advanced_to", self.index)
        if has_agreed:
            self.send("snapshots_compared", False, self.index)
            self.send("reports_agreed", 2, self.index, ("s2",))
            self.send("majority_agreed", self.index, True)
            self.send("leader_elected", 2, True, self.index)

    def check(self, name, is_missed, is_changed, refuses_peer_state=False):
        """`is_changed`: the digest differs from this server's own report on the same check, before its restart."""
        self.index += 1
        if is_missed:
            self.send("missed_check_reached", self.index)
        self.has_differed |= is_changed and self.verification.provenance.unconfirmed <= Unconfirmed.DIGEST
        if name == "differs" and not (is_missed or is_changed) and self.verification.replay.check_index == self.index:
            # The old report would match, unless it is ignored because of a quarantine. That is a report in itself.
            self.is_reported = True
        own = report(self.index, b"after" if is_changed else b"before")
        found = attrs.evolve(COMPARISONS[name], index=self.index)
        self.send("digest_compared", own, found, self.index, refuses_peer_state)

    def contradict(self):
        """Apply a check without pausing at it, and find that the witnesses have a different digest."""
        self.pass_check(False)
        self.has_differed = True
        self.send("witnesses_differed", attrs.evolve(COMPARISONS["differs"], index=self.index), self.index)

    def fail_check(self, is_missed):
        """Pause at a check, whose digest then fails."""
        self.index += 1
        if is_missed:
            self.send("missed_check_reached", self.index)
        own = DigestReport(self.index, "s1", 1, problem="its child was killed")
        self.send("digest_compared", own, Confirmation(self.index, Result.FAILED), self.index, False)

    def checksums_differ(self, is_of_exceptions):
        self.has_differed |= self.verification.provenance.unconfirmed <= Unconfirmed.DIGEST
        self.send("checksums_differed", Mismatch(is_of_exceptions, self.origin + 1, self.index))

    def peer_checksums(self, outcome):
        verification = self.verification
        is_due = self.activations and not verification.is_verifying and not verification.provenance.unconfirmed
        self.has_differed |= bool(is_due) and outcome != "agree"
        found = Mismatch(True, self.origin + 1, self.changed_index)
        overlap = Overlap(range(self.origin + 1, self.index + 1), found if outcome == "differ" else None)
        self.send("peer_checksums_compared", *(([], [found]) if outcome == "are wrong" else ([overlap], [])))

    def child(self, outcome):
        if outcome == "is equal":
            self.send("child_replayed", self.index, self.index, "")
        elif outcome == "tolerates":
            self.send("child_replayed", self.index, 0, "other results")
        else:
            self.has_differed = True
            self.send("child_differed", Mismatch(outcome == "raises", self.origin + 1, self.index))


def search(depth):
    """Return the number of distinct states, the ways in which a changed state was confirmed, and the events sent."""
    starts = [(is_inactive, own) for is_inactive in (False, True) for own in (None, report(OWN_CHECK_INDEX))]
    level = [(Server(*each), (f"start with inactive code: {each[0]}, own digest: {bool(each[1])}",)) for each in starts]
    seen, servers = set(), [server for server, _ in level]
    for _ in range(depth):
        level, before = [], level
        for server, path in before:
            for step in server.steps():
                other = server.copy()
                try:
                    getattr(other, step[0])(*step[1:])
                except AssertionError as error:
                    raise AssertionError(f"after {(*path, step)}: {error}") from error
                if (key := hash(other.key())) not in seen:
                    seen.add(key)
                    level.append((other, (*path, step)))
    return len(seen), {way for each in servers for way in each.ways}, {name for each in servers for name in each.sent}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--depth", type=int, default=5, help="the number of steps in a sequence")
    count, found, _ = search(parser.parse_args().depth)
    print(f"{count} states keep the rules. A changed state was confirmed by: {', '.join(sorted(found))}")
