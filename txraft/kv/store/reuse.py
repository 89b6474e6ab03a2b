"""
Runs most scripts in a reused Lua state, because creating a state costs ten times as much as a short script.

A script must behave exactly as it would in a new state, and have the same cost, because some servers have run other
scripts before, and others have just started. A reused state could differ in three ways:

| what | why no script can detect it |
|---|---|
| the libraries | A script that might modify one gets a new state; see `Metered.spares_libraries`. |
| the variables of the files in `lua/` | `lua/reuse.lua` resets them after each script. |
| the heap, with its old strings | It matters only from 16 MiB on. In a reused state, a script stops much earlier. |

So a run in a reused state is a *trial*: it is identical to the run in a new state, or to a prefix of that run. If the
trial is stopped, the script runs again in a new state, where the commands that it has already executed return their
recorded results. A trial is also stopped before it uses a table or function as a key, so that memory addresses can't
affect it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from txraft.kv.store.budget import Budget, OverBudget
from txraft.kv.store.interpreter import TIME_LIMIT, Commands, Interpreter
from txraft.kv.store.lua_states import CLocale, load
from txraft.kv.store.metering import CACHED_BYTES, metered

TRIAL_WORK = 1_000_000
"""The step limit of a trial, and so the most work that is done twice. Longer scripts gain little from reuse."""

TRIAL_BYTES = 4 * 1024 * 1024
"""The heap limit of a trial. The same script may need three times as much in a new state, for its stack and strings."""

_RETIRE_BYTES = 512 * 1024
"""
A Lua state whose heap has grown by this much is discarded instead of garbage-collected.

That includes every state whose stack has overflowed, in which Lua would allow deeper calls than in a new state.
"""

_NO_BUDGET = Budget()


class _Reusable(Interpreter):
    """A Lua state that is reused for the trial runs of successive scripts."""

    def __init__(self) -> None:
        super().__init__(_NO_BUDGET)
        self._prepare, self._reset = load(self._state, "reuse", b"txraft")(self._run, TRIAL_BYTES, _RETIRE_BYTES)
        self._prepared: set[bytes] = set()

    def begin(self, budget: Budget, source: bytes) -> bool:
        """Prepare the state for running `source` with `budget`. Return False if the script isn't valid Lua."""
        if source not in self._prepared:
            with CLocale():
                if not self._prepare(source, metered(source).source):
                    return False
            self._prepared.add(source)
        self._host.begin(budget)
        return True

    def reset(self) -> bool:
        """Clean up after a script has finished. Return whether the state can be used again."""
        self._host.begin(_NO_BUDGET)
        return bool(self._reset())


_idle: list[_Reusable] = []
"""
The pool of idle Lua states.

A state is taken out while it runs, so servers in different threads never share one, and a state that fails isn't
reused.
"""

_failed_trials: deque[bytes] = deque(maxlen=64)
"""The SHAs of recent scripts whose trial failed. They skip the trial next time, which affects only speed."""


class _Recording:
    """
    Wraps `Commands` to record a trial's results and replay them in the second run, so that each command runs once.

    :ivar withheld: the steps that are held back from the budget during the trial. They are restored while a command
        runs, so that no command is stopped halfway.
    :ivar is_stopped: a command has reached a limit of the full budget.
    """

    def __init__(self, commands: Commands, budget: Budget) -> None:
        self._commands, self._budget = commands, budget
        self.withheld = max(budget.work - TRIAL_WORK, 0)
        self.is_trial, self.is_stopped = True, False
        # For each command: the remaining steps before and after it, and its result.
        self._records: deque[tuple[float, float, object]] = deque()

    def execute(self, arguments: Sequence[bytes]) -> object:
        return self._result(self._commands.execute, arguments)

    def permits(self, arguments: Sequence[bytes]) -> object:
        return self._result(self._commands.permits, arguments)

    def _result(self, function: Callable[[Sequence[bytes]], object], arguments: Sequence[bytes]) -> object:
        budget = self._budget
        if self.is_trial:
            budget.work = before = budget.work + self.withheld
            try:
                result = function(arguments)
                self._records.append((before, budget.work, result))
            finally:
                budget.work -= self.withheld
                self.is_stopped = bool(budget.reached)
            return result
        if not self._records:
            return function(arguments)
        before, after, result = self._records.popleft()
        assert before == budget.work, "a script has done something else in a used state of Lua than in a new one"
        budget.work = after
        return result


def _can_reuse_state(source: bytes) -> bool:
    """
    Return whether a script may be tried in a reused state: it must be short, and unable to modify the libraries.

    It has to be short because it is metered and compiled before that work is charged to the budget.
    """
    if len(source) > CACHED_BYTES:
        return False
    rewritten = metered(source)
    return rewritten.spares_libraries and rewritten.work < TRIAL_WORK


def run_alone(
    budget: Budget, name: bytes, source: bytes, given: list[list[bytes]], commands: Commands
) -> tuple[bool, object]:
    """Run a script that has `budget` to itself, reusing a Lua state if possible. Behaves like `Interpreter.run`."""
    if name in _failed_trials or not _can_reuse_state(source):
        return Interpreter(budget).run(name, source, given, commands)
    work, recording = budget.work, _Recording(commands, budget)
    try:
        used = _idle.pop()
    except IndexError:
        used = _Reusable()
    try:
        if used.begin(budget, source):
            budget.work -= recording.withheld
            outcome = used.run(name, source, given, recording)
            budget.work += recording.withheld
            if used.reset():
                _idle.append(used)
            return outcome
    except OverBudget as error:
        if recording.is_stopped or error.limit == TIME_LIMIT:
            raise
    _failed_trials.append(name)
    budget.work, budget.reached, recording.is_trial = work, b"", False
    return Interpreter(budget).run(name, source, given, recording)
