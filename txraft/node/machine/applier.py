"""Applies committed entries in time slices, so that a long backlog of commands doesn't delay heartbeats."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from twisted.internet.interfaces import IReactorTime

from txraft.core.log import EntryKind, EntryRun
from txraft.core.raft import Raft
from txraft.errors import DatabaseFailed, WrongVersion
from txraft.node.diagnosis.replay_watch import ReplayWatch
from txraft.node.extension import Diversion
from txraft.node.local_server import Restriction
from txraft.node.machine.state import State
from txraft.node.requests.proposals import Proposals
from txraft.util.replay import replay

MAX_CHUNK = 4096
"""The maximum number of commands in one call to the state machine. A slow machine gets fewer."""

FIRST_CHUNK = 16
"""The size of the first batch, while the machine's speed is unknown. Also the maximum growth factor between batches."""

_CHECK = EntryKind.CHECK


class Applier:
    """
    Applies committed entries to the state, and delivers the results to the pending proposals.

    It measures how fast entries are applied, to determine how many fit into one time slice.

    :ivar is_paused: whether the time slice of this reactor turn is used up.
    :ivar watch: records which entries are being replayed after startup, in case one of them kills the process. None if
        there is no replay, or it is over.
    """

    def __init__(
        self,
        state: State,
        proposals: Proposals,
        clock: IReactorTime,
        slice_s: float,
        on_applied: Callable[[Raft, EntryRun], bool | None] = lambda raft, run: None,
        restrictions: Sequence[Restriction] = (),
    ) -> None:
        """
        :param slice_s: the approximate length of a time slice, in seconds.
        :param on_applied: called after each run of entries, before its results are delivered. It returns True to pause
            applying after that run.
        :param restrictions: `LocalServer.restrictions`. While it isn't empty, no command's result is delivered.
        """
        self._on_applied = on_applied
        self._restrictions = restrictions
        self._state = state
        self._proposals = proposals
        self._clock = clock
        self._slice_s = slice_s
        self._chunk = FIRST_CHUNK
        self.is_paused = False
        self.command_count = 0
        """How many commands were applied since `take_measurements`."""
        self._busy_s = 0.0
        self.watch: ReplayWatch | None = None

    @property
    def total_s(self) -> float:
        """How many seconds all commands since the start have taken."""
        return self._proposals.meters.applying.sum_s

    def take_measurements(self) -> tuple[int, float]:
        """Return how many commands were applied since the last call, and how many seconds they took."""
        measured = (self.command_count, self._busy_s)
        self.command_count = 0
        self._busy_s = 0.0
        return measured

    def apply_until(self, raft: Raft, index: int, deadline: float, diversion: Diversion | None = None) -> None:
        """
        Apply entries up to `index`. Stop at `deadline`, but apply at least one run of entries.

        Once a call has reached its deadline, further calls do nothing until the next reactor turn, because a turn may
        have several flushes.

        :param deadline: in seconds of the node's clock.
        :raises FatalError: see `State.apply`.
        """
        while raft.applied_index < index and not self.is_paused:
            stop_index = min(index, raft.applied_index + self._chunk) + 1
            if stops := self._state.stops:
                stop_index = min(stop_index, stops[0] + 1)
            if (watch := self.watch) is None:
                self._apply_chunk(raft, stop_index, deadline, diversion)
                continue
            stop_index = watch.stop_index(raft.applied_index + 1, stop_index)
            watch.begin(raft.applied_index + 1, stop_index - 1)
            try:
                self._apply_chunk(raft, stop_index, deadline, diversion)
            finally:
                watch.end()
            if raft.applied_index >= watch.last_index:
                watch.close()
                self.watch = None

    def _apply_chunk(self, raft: Raft, stop_index: int, deadline: float, diversion: Diversion | None) -> None:
        """Apply the entries before `stop_index`, and deliver their results. Stop early at `deadline`."""
        seconds_now = self._clock.seconds
        watch = self.watch
        count = 0
        seconds = 0.0

        def is_late() -> bool:
            return seconds_now() >= deadline

        for run in raft.log.runs(raft.applied_index + 1, stop_index):
            began = seconds_now()
            results = self._state.apply(run, is_late) if watch is None else self._replay(watch, run, is_late)
            is_cut = 0 < len(results) < len(run.commands)
            if is_cut:
                run = run.before(run.first_index + len(results))
            if results and run.kind is not _CHECK:
                count = len(results)
                seconds = seconds_now() - began
                self.command_count += count
                self._busy_s += seconds
                self._proposals.meters.applying.add(seconds)
                self._proposals.meters.commands_run += count
            raft.applied(run.last_index)
            if diversion is not None:
                diversion.on_applied()
            if self._restrictions and run.kind is not _CHECK:
                self._proposals.end(self._restrictions[0].why, kept_index=0)
            must_stop = self._on_applied(raft, run)
            # Call this even without results, because another leader's entry may have replaced one that a proposal is
            # waiting for.
            self._proposals.answer(run, results)
            if is_cut or must_stop or seconds_now() >= deadline:
                self.is_paused = True
                self._clock.callLater(0, self._resume)
                break
        if count:
            self._adapt(count, seconds)

    def _resume(self) -> None:
        self.is_paused = False

    def _replay(self, watch: ReplayWatch, run: EntryRun, is_late: Callable[[], bool]) -> Sequence[object]:
        last_index = run.last_index
        # A later leader may have replaced the end of the log with new entries.
        replay.is_on = last_index <= watch.last_index and run.term <= watch.last_term
        try:
            results = self._state.apply(run, is_late)
        except (WrongVersion, DatabaseFailed):
            # The class or the disk is at fault, not the entry.
            watch.close()
            raise
        except BaseException:
            watch.blame(run.first_index, last_index)
            raise
        finally:
            replay.is_on = False
        if last_index == watch.marked_index:
            watch.end()
        return results

    def _adapt(self, count: int, seconds: float) -> None:
        """Size the next batch so that applying it takes half a time slice, if `count` commands took `seconds`."""
        fitting = int(count * self._slice_s / 2 / seconds) if seconds > 0 else MAX_CHUNK
        self._chunk = max(1, min(fitting, self._chunk * FIRST_CHUNK, MAX_CHUNK))
