"""
Runs most scripts in a used state of Lua, because a new state costs ten times as much as a short script.

A script must do exactly what it does in a new state, and at the same price: servers have run other scripts before,
and some have just started. A used state could differ in three ways:

| what | why no script can tell |
|---|---|
| the libraries | A script that might change one gets a new state, see `Metered.spares_libraries`. |
| the variables of the files in `lua/` | `lua/reuse.lua` resets them after each script. |
| the heap, with its old strings | It only counts from 16 MiB on. In a used state, a script is stopped long before. |

So the run in a used state is a *trial*, which is the beginning of the run in a new state, or all of it. If the trial is
stopped, the script runs again in a new state. There it gets the recorded results of the commands that it has executed.
A trial is also stopped before it uses a table or function as a key, so that no address can matter in it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from txraft.kv.store.budget import Budget, OverBudget
from txraft.kv.store.interpreter import TIME_LIMIT, Commands, Interpreter
from txraft.kv.store.lua_states import CLocale, load
from txraft.kv.store.metering import CACHED_BYTES, metered

TRIAL_WORK = 1_000_000
"""The most work that is done twice. Beside more, the time for a new state hardly matters."""

TRIAL_BYTES = 4 * 1024 * 1024
"""The largest heap in a trial. A new state may need up to three times as much, for its stack and strings."""

_RETIRE_BYTES = 512 * 1024
"""
A state whose heap has grown so much is dropped, instead of collecting its garbage.

That includes each state whose stack has overflowed. Lua would allow deeper calls in it than in a new state.
"""

_NO_BUDGET = Budget()


class _Reusable(Interpreter):
    """A state of Lua for one trial after another."""

    def __init__(self) -> None:
        super().__init__(_NO_BUDGET)
        self._prepare, self._reset = load(self._state, "reuse", b"txraft")(self._run, TRIAL_BYTES, _RETIRE_BYTES)
        self._prepared: set[bytes] = set()

    def begin(self, budget: Budget, source: bytes) -> bool:
        """Get ready for a script. Return False if it isn't valid Lua."""
        if source not in self._prepared:
            with CLocale():
                if not self._prepare(source, metered(source).source):
                    return False
            self._prepared.add(source)
        self._host.begin(budget)
        return True

    def reset(self) -> bool:
        """Forget the script, which has run to its end. Return whether the state can be used again."""
        self._host.begin(_NO_BUDGET)
        return bool(self._reset())


_idle: list[_Reusable] = []
"""A state is missing here while it runs. So servers in several threads never share one, and a failed one is lost."""

_heavy: deque[bytes] = deque(maxlen=64)
"""The names of the last scripts whose trial has failed. They get a new state at once, which only saves time."""


class _Recording:
    """
    `Commands` that are executed once, even if the script runs twice.

    :ivar withheld: the work that the budget lacks during the trial. Commands get all of it, so that none ends half-way.
    :ivar is_stopped: a command has reached a limit of the whole budget.
    """

    def __init__(self, commands: Commands, budget: Budget) -> None:
        self._commands, self._budget = commands, budget
        self.withheld = max(budget.work - TRIAL_WORK, 0)
        self.is_trial, self.is_stopped = True, False
        # For each command: the work that was left before it and after it, and its result.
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


def _suits_trial(source: bytes) -> bool:
    """Only a short script does, because it is metered and compiled before the budget has paid for that."""
    if len(source) > CACHED_BYTES:
        return False
    rewritten = metered(source)
    return rewritten.spares_libraries and rewritten.work < TRIAL_WORK


def run_alone(
    budget: Budget, name: bytes, source: bytes, given: list[list[bytes]], commands: Commands
) -> tuple[bool, object]:
    """Execute the only script that spends `budget`, as `Interpreter.run` does in a new state."""
    if name in _heavy or not _suits_trial(source):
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
    _heavy.append(name)
    budget.work, budget.reached, recording.is_trial = work, b"", False
    return Interpreter(budget).run(name, source, given, recording)
