"""The table of reasons agrees with the manual and with the source."""

import pathlib
import re

from txraft.reason_codes import MEANINGS, Meaning, meaning_of

ROOT = pathlib.Path(__file__).parents[2]


def source() -> str:
    return "".join(path.read_text() for path in ROOT.glob("txraft/**/*.py"))


def test_the_manual_explains_each_code_once_and_no_other():
    page = (ROOT / "docs/reasons.md").read_text()
    first_cells = " ".join(re.findall(r"^\|([^|]*)\|", page, re.MULTILINE))
    assert sorted(re.findall(r"`(\w+)`", first_cells)) == sorted(MEANINGS)


def test_the_source_uses_each_code():
    assert {name.lower() for name in re.findall(r"reason_codes\.([A-Z_]+)\b", source())} == {*MEANINGS}


def test_no_reason_has_a_bare_string_as_its_code():
    assert re.findall(r'\b(?:Reason|_waits|_differs)\(\s*"\w+"', source()) == []


def test_a_users_code_has_no_special_meaning():
    assert meaning_of("any_code") == Meaning()
