"""Tracks which code computes a server's state, and passes the events of the log to its `Verification`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

from txraft.deploy.replay.checksums import ResultChecksums
from txraft.deploy.rules import own_code
from txraft.deploy.rules.facts import Unconfirmed
from txraft.deploy.verification import BecameEquivalent, Effect, Verification
from txraft.errors import MachineError
from txraft.interfaces import IStateMachine
from txraft.node.machine.state import State
from txraft.seams import Snapshot
from txraft.sessions.active_code import Activate, CodeId
from txraft.sessions.comparisons import Point
from txraft.sessions.results import NotKeepable
from txraft.sessions.table import SessionTable
from txraft.user_code.fingerprint import Code
from txraft.util.extra_records import extra_records


class TrackedState(State):
    """
    A server's state, with a record of which code has computed it. Clients may see only what the active code computes,
    which is the version of the user's code that the log prescribes.

    :ivar code: the user's code that applies the next entry; None if the machine is built into txraft, or has no source.
    :ivar has_inactive_code: whether `code` differs from the active code.
    :ivar verification: whether the state is correct. The hooks below pass it the events of the log.
    :ivar provenance: the record of `verification` that says from which entry on the state may be wrong.
    :ivar activations: each version of the code that has been active since the restored snapshot, oldest first.
    :ivar ignored: the kinds of difference from the active code to ignore. Set only for a replay in a child process.
    :ivar checksums: the checksums of the results of applied calls.
    :ivar on_results: if set, it is called with the first index and the results of each batch of commands.
    """

    def __init__(
        self,
        machine: IStateMachine,
        sessions: SessionTable | None = None,
        code: Code | None = None,
        on_failure: Callable[[MachineError], None] | None = None,
    ) -> None:
        """
        Wrap `machine`, whose source is identified by `code`. If the machine has its own `code` attribute, that is used
        instead. Machines of `txraft.typed` have one, since a migration changes their code at run time.

        :param on_failure: called when a plugin with inactive code raises an exception. Later commands are then skipped,
            until this code is active and a snapshot has repaired the state. With None, the exception propagates.
        """
        super().__init__(machine, sessions)
        self.code = self._code = code
        self.activations = list[Activate]()
        self.ignored: Collection[Unconfirmed] = ()
        self.on_results: Callable[[int, Sequence[object]], None] | None = None
        self._on_failure = on_failure
        self._difference = Unconfirmed.NONE
        """How `code` differs from the active code."""
        self._compared: tuple[Code | None, Activate | None] = None, None
        self.has_inactive_code = False
        self.verification = Verification(self)
        self.provenance = self.verification.provenance
        self.extras.defer_table_check()
        self.checksums = ResultChecksums(self.extras.outcomes)
        self.stops = self.checksums.stops
        self._update_code()

    # -- this server's code

    def use_code(self, code: Code) -> None:
        """
        Set which code this server runs, instead of the constructor's `code`. Call this before any entry is applied.
        """
        self._code = code
        self._update_code()

    @property
    def code_id(self) -> CodeId:
        """The hashes and versions that identify this server's code, in a form comparable with the active code's."""
        return own_code.id_of(self.code, self._comparisons.code)

    @property
    def has_users_code(self) -> bool:
        """Whether commands run the user's code, whose replay may differ because it can read the host's environment."""
        typed = self.extras.running_class
        return self.code is not None or (typed is not None and not typed.__module__.startswith("txraft."))

    @property
    def has_inactive_plugin(self) -> bool:
        """
        Whether this server runs a plugin whose code differs from the cluster's active code.

        This needs special handling because, unlike with a typed class, txraft knows neither how a plugin's `apply` can
        fail nor the format of its snapshots.
        """
        return self.has_inactive_code and self.extras.running_class is None

    @property
    def writes_no_snapshots(self) -> bool:
        """
        Whether this server must get its snapshots from the leader: its code isn't the active code, and either its state
        may be wrong, or the active code may be unable to read its snapshots.
        """
        return self.has_inactive_plugin or (self.has_inactive_code and not self.verification.is_confirmed)

    @property
    def has_new_versions(self) -> bool:
        """Whether the user's class, or one of its parts, declares a different `version` here than the cluster uses."""
        own = self.extras.class_versions
        return bool(own) and self.extras.versions() not in ({}, own)

    def lacks_versions_of(self, code: Activate | None) -> bool:
        """
        Return whether the state still has to be upgraded to the `version` that both the log entry `code` and this
        server's class declare.
        """
        return code is not None and code.versions == self.extras.class_versions and self.has_new_versions

    @property
    def awaits_versions(self) -> bool:
        """
        Whether a deployment is between its two log entries: the first has made this server's code the active code, and
        the second will upgrade the state to the class's new `version`.
        """
        return not self.has_inactive_code and self.lacks_versions_of(self._comparisons.code)

    @property
    def keeps_writes(self) -> bool:
        """
        Whether writes to newly added attributes are being buffered, to take effect with the class's new `version`.

        A snapshot would lose these writes, so none may be taken while this is true.
        """
        active = self._comparisons.code
        return active is not None and active.keeps_writes and self.lacks_versions_of(active)

    def _update_code(self) -> None:
        """Compare this server's code with the active code. Call this whenever either may have changed."""
        own = self.extras.code
        active = self._comparisons.code
        additions = self.extras.txraft_additions
        self.code = own if isinstance(own, Code) else self._code
        if self._compared[0] is not self.code or self._compared[1] is not active:
            self._compared = self.code, active
            self._difference = own_code.difference_from(active, self.code_id, self.ignored)
            self.has_inactive_code = bool(self._difference)
            self.verification.code_changed()
            self.run(extra_records.set, own_code.extra_records_under(active))
        if self.verification.is_trusted:
            self.failure = None
        if additions is None:
            return
        additions.collects_writes = self.has_inactive_code and own_code.collects_writes(active)
        additions.keeps_writes = self.keeps_writes
        if additions.is_protected is (active is None):
            self.run(additions.protect, active is not None)

    # -- confirmation

    @property
    def position(self) -> tuple[int, int]:
        """An opaque value for change detection. It changes whenever the machine's state may have changed."""
        return self.origin, self.changed_index

    def agreed_index(self, server_id: str) -> int:
        """Return the last check at which a server's digest agreed with a majority's; 0 if there was none."""
        findings = self._comparisons.last
        return findings.agreed.get(server_id, Point()).index if findings is not None else 0

    def is_confirmed_by(self, snapshot_index: int) -> bool:
        """
        Return whether restoring the snapshot that ends at `snapshot_index` would replace this unconfirmed state with a
        confirmed one.
        """
        return own_code.is_confirmed_by(snapshot_index, self.provenance.unconfirmed_index, self.origin)

    def execute(self, effects: Iterable[Effect]) -> None:
        """Execute the effects of an event on the state itself. `Deployments.execute` handles the others."""
        for effect in effects:
            if isinstance(effect, BecameEquivalent):
                self.checksums.forget(self.changed_index, effect.index)
                if not self.keeps_writes:
                    self._drop_writes()
        self._update_code()

    def _drop_writes(self) -> None:
        if (additions := self.extras.txraft_additions) is not None and additions.is_protected:
            self.run(additions.drop_writes)

    # -- hooks that `State` calls

    def restored(self, snapshot: Snapshot) -> None:
        super().restored(snapshot)
        active = self._comparisons.code
        additions = self.extras.txraft_additions
        self.activations = [] if active is None else [active]
        self._drop_writes()
        self.execute(self.verification.restored())
        self.checksums.restored(self.origin)
        if additions and own_code.may_lack_writes(active, self.has_inactive_code, additions.lacked_fields):
            self.verification.applied_unconfirmed(self.origin, Unconfirmed.SOURCE)

    def pack_result(self, result: object, is_portable: bool) -> object:
        # Imported lazily, since txraft's own state machines don't need this module.
        from txraft.deploy.switch.result_codec import CannotTravel, encode_result

        try:
            return encode_result(result, is_portable)
        except CannotTravel as error:
            raise NotKeepable(f"its result can't be stored: {error}") from None

    def unpack_result(self, answer: Any) -> object:
        from txraft.deploy.switch.result_codec import CannotTravel, decode_result

        try:
            return decode_result(answer, self.code)
        except CannotTravel as error:
            raise NotKeepable(f"this server's code can't read its stored result: {error}") from None

    def _apply_commands(
        self, first_index: int, commands: Sequence[bytes], time_ms: int, is_late: Callable[[], bool] | None = None
    ) -> Sequence[object]:
        results = super()._apply_commands(first_index, commands, time_ms, is_late)
        if self.on_results is not None:
            self.on_results(first_index, results)
        return results

    def _before_change(self, first_index: int) -> None:
        if self.has_inactive_code:
            self.verification.applied_unconfirmed(first_index, self._difference)

    def _after_commands(self, first_index: int) -> None:
        had_inactive_code = self.has_inactive_code
        if self.code is not None:
            self._update_code()
        # The entry that switches a typed machine to another class runs no command. So inactive code has applied a
        # command only if the code was inactive both before and after.
        if had_inactive_code and self.has_inactive_code:
            self.verification.applied_unconfirmed(first_index, self._difference)

    def _skip(self, first_index: int, error: MachineError) -> None:
        if self.failure is None:
            if self._on_failure is None or not self.has_inactive_plugin:
                raise error
            self.failure = error
            self._on_failure(error)
        self.verification.applied_unconfirmed(first_index, Unconfirmed.SKIPPED)

    def _apply_check(self, at: Point, data: bytes) -> None:
        before = self._comparisons.code
        super()._apply_check(at, data)
        if (active := self._comparisons.code) is not before and active is not None:
            self._on_activation(at.index, active)
        elif active is not before:
            # Protection was turned off, so every server's state is trusted from now on. A state that has skipped
            # commands would never be repaired, so raise its failure.
            self.activations = []
            self.execute(self.verification.activated(at.index, None))
            if self.failure is not None:
                raise self.failure
        if active is not before or ((last := self._comparisons.last) and last.current.at.index == at.index):
            self.checksums.add_checkpoint(at.index)

    def _on_activation(self, index: int, code: Activate) -> None:
        """
        Re-evaluate whether the state is confirmed, now that entry `index` has made `code` the active code. An
        activation can be retroactive, so entries that were already applied may turn out to be correct or wrong.
        """
        is_first = not self.activations
        if not is_first and self.extras.txraft_files is not None:
            self.extras.txraft_files.on_switch(self.activations[-1].modules, code.modules)
        self.activations.append(code)
        self.execute(self.verification.activated(index, code))
        found = own_code.unconfirmed_by(code, index, is_first, self._difference, self.origin, self.changed_index)
        if found.cause:
            self.verification.applied_unconfirmed(found.first_index, found.cause)
