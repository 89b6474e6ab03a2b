"""
Everyday Python gives the results of a plain object across a restart, or a message says where and what to write instead.

The tables are in `tests/support/idioms`.
"""

import re

import pytest

from tests.support.idioms import classes, types
from tests.support.idioms.running import run_all

PROGRAMS = {title: (source, told) for table in (classes, types) for title, source, told in table.programs()}
BATCHES = [[*PROGRAMS][first : first + 100] for first in range(0, len(PROGRAMS), 100)]

SELECTION = {
    "variables": [
        *("outside: ClassVar dict", "outside: count in a helper", "outside: generator", "outside: factory"),
        *("outside: imported variable", "outside: import in the command", "outside: silenced namesake"),
        *("outside: enum's method", "harmless: logger"),
        *("harmless: combined flags", "harmless: library's table", "harmless: silenced in its own module"),
    ],
    "constants": [
        *("constant: capitals", "constant: changed capitals", "constant: Final", "constant: Final[int], postponed"),
        *("constant: mutable Final[dict[str, int]]", "constant: mutable Final[P]", "constant: Final of attrs records"),
        *("constant: Final of an empty tuple of them", "constant: Annotated Final", "Final, field"),
    ],
    "advice": [
        *("advice: TC003: attribute", "advice: TC003: method beside a part", "TYPE_CHECKING, field"),
        *("advice: attrs machine", "advice: frozen dataclass machine", "advice: PLR6301: static query"),
        "advice: frozen base class",
        *("advice: query as a property", "ChainMap, field", "Self in a record, result", "range as Sequence, argument"),
    ],
    "records": [
        *("__init_subclass__, attribute", "registered subclass, field", "dataclass exception, result"),
        *("generic base, attribute", "generic base, computed, result", "computed and Final, result", "deque, field"),
    ],
}


def faults_in(titles, directory):
    for title, outcome in run_all({title: PROGRAMS[title][0] for title in titles}, directory).items():
        if (told := PROGRAMS[title][1]) is None:
            is_right = outcome.results == outcome.expected and not outcome.told
        else:
            # The advice follows a semicolon.
            is_right = any(re.search(told, each) and "; " in each for each in outcome.told)
            is_right &= sum("has changed" in each for each in outcome.told) <= 1
        if not is_right:
            yield f"{title}: expected {told or outcome.expected}, but got {outcome.told or outcome.results}"


@pytest.mark.gate
@pytest.mark.parametrize("subject", SELECTION)
def test_a_selection_of_idioms_works_or_gets_advice(subject, tmp_path):
    assert [*faults_in(SELECTION[subject], tmp_path)] == []


@pytest.mark.full
@pytest.mark.parametrize("number", range(len(BATCHES)))
def test_each_idiom_works_or_gets_advice(number, tmp_path):
    assert [*faults_in(BATCHES[number], tmp_path)] == []
