"""Background work for the kv machine: replicating its configured limits, and freeing the memory of deleted values."""

from __future__ import annotations

from twisted.application.service import Service
from twisted.internet.interfaces import IDelayedCall

from txraft import reason_codes
from txraft.errors import TxraftError
from txraft.frontend import USUAL_WAIT_S, Host, Reason
from txraft.kv.store.entries import pack_limit, pack_max_steps
from txraft.kv.store.machine import KeyValueMachine

INTERVAL_S = 0.1
WARNING_PERCENT = 80


class Upkeep(Service):
    """
    A service that frees deleted values, proposes the leader's configured limits, and reports on them in health checks.

    :param max_bytes: this server's `kv_max_state_bytes`, or None to keep the cluster's current limit.
    :param max_steps: the same for `kv_max_script_steps`.
    """

    def __init__(
        self, host: Host, machine: KeyValueMachine, max_bytes: int | None, max_steps: int | None = None
    ) -> None:
        self._host = host
        self._machine = machine
        self._max_bytes = max_bytes
        self._max_steps = max_steps
        self._clock = host.reactor
        self._call: IDelayedCall | None = None
        self._is_proposing = False
        host.add_check(self.reasons)

    def startService(self) -> None:
        super().startService()
        self._call = self._clock.callLater(0, self._work)

    def stopService(self) -> None:
        super().stopService()
        if self._call is not None and self._call.active():
            self._call.cancel()

    def _work(self) -> None:
        # Without writes, nothing else frees deleted values.
        self._call = self._clock.callLater(0 if self._machine.free_slice() else INTERVAL_S, self._work)
        if (command := self._limit_command()) and self._host.is_leader and not self._is_proposing:
            self._is_proposing = True
            # If the proposal fails, the next call of `_work` retries it.
            proposed = self._host.propose(command, forward=False)
            proposed.addErrback(lambda failure: failure.trap(TxraftError)).addBoth(self._proposed)

    def _proposed(self, outcome: object) -> object:
        self._is_proposing = False
        return outcome

    def _limit_command(self) -> bytes | None:
        """
        Return a command that sets the cluster's size or script limit to this server's configured value.

        Return None if neither limit needs to change.
        """
        if self._max_bytes is not None and self._bytes_differ():
            return pack_limit(self._max_bytes)
        if self._max_steps is not None and self._steps_differ():
            return pack_max_steps(self._max_steps)
        return None

    def _bytes_differ(self) -> bool:
        return self._machine.version >= 3 and self._max_bytes not in (None, self._machine.max_bytes)

    def _steps_differ(self) -> bool:
        return self._machine.version >= 4 and self._max_steps not in (None, self._machine.max_steps)

    def reasons(self) -> list[Reason]:
        """
        Return health reasons if the state is near its size limit, or if this server's limits aren't the cluster's.

        See `Host.add_check`.
        """
        used, limit = self._machine.used_bytes, self._machine.max_bytes
        found = []
        if limit and 100 * used >= WARNING_PERCENT * limit:
            when = "Writes" if used > limit else "Above the limit, writes"
            sentence = (
                f"The state has {used} bytes, {100 * used // limit} % of kv_max_state_bytes={limit}. {when} that add "
                "data are refused with OOM. Delete keys, or raise the limit on all servers."
            )
            found.append(Reason(reason_codes.STATE_LIMIT, sentence))
        if self._bytes_differ():
            found.append(_differs(reason_codes.STATE_LIMIT_DIFFERS, f"kv_max_state_bytes={self._max_bytes}", limit))
        if self._steps_differ():
            steps = self._machine.max_steps
            found.append(_differs(reason_codes.SCRIPT_LIMIT_DIFFERS, f"kv_max_script_steps={self._max_steps}", steps))
        return found


def _differs(code: str, setting: str, active: int) -> Reason:
    sentence = (
        f"This server has {setting}, but the cluster uses {active}. The leader's value applies, so set the same value "
        "on all servers."
    )
    return Reason(code, sentence, grace_s=USUAL_WAIT_S)
