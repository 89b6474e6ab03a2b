"""What the soak remembers between its runs: the last result of each case."""

from __future__ import annotations

import contextlib
import json
import pathlib
from collections.abc import Iterable

PASSED, FAILED, SKIPPED, NOT_RUN = "passed", "failed", "skipped", "not run"


class Results:
    """The results of one stage, in a file with a line of JSON each. A line is appended as soon as its case ends."""

    def __init__(self, path: pathlib.Path) -> None:
        self.path = path

    def record(self, case: str, outcome: str, detail: str = "") -> None:
        """Store a result. `detail` says why the case was skipped, or how it has failed."""
        with self.path.open("a") as file:
            # The line feed comes first, so a torn line can't spoil the next one.
            file.write("\n" + json.dumps([case, outcome, detail]))

    def of(self, cases: Iterable[str]) -> dict[str, tuple[str, str]]:
        """Return the outcome and the detail of each case: first those that never ran, then the oldest results."""
        found = dict.fromkeys(cases, (NOT_RUN, ""))
        for line in self.path.read_text().splitlines() if self.path.exists() else ():
            with contextlib.suppress(ValueError):
                case, outcome, detail = json.loads(line)
                if before := found.pop(case, None):
                    # Only a pass ends a failure.
                    found[case] = before if (before[0], outcome) == (FAILED, SKIPPED) else (outcome, detail)
        return found
