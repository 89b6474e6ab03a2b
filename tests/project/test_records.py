"""Only the three modules about records ask a library what one is, so that each feature takes the same classes."""

import re
from pathlib import Path

import pytest

import txraft

ROOT = Path(txraft.__file__).parent
ASKS = re.compile(
    r"dataclasses\.(is_dataclass|fields)\b|from dataclasses import .*\b(is_dataclass|fields)\b"
    r"""|__dataclass_(fields|params)__|__attrs_attrs__|["'.]__(attrs_)?post_init__["'(),]"""
)
# Other packages use these for classes of their own.
ALSO_ASKS = re.compile(r"\b(attrs|structs)\.(has|fields|fields_dict)\(")


@pytest.mark.gate
def test_only_the_modules_about_records_know_what_a_record_is():
    sources = {path.relative_to(ROOT).as_posix(): path.read_text() for path in ROOT.rglob("*.py")}
    asking = {
        name
        for name, text in sources.items()
        if ASKS.search(text) or (name.startswith(("typed/", "parts/", "api/")) and ALSO_ASKS.search(text))
    }
    assert asking == {"util/fields.py", "util/records.py", "typed/values/records.py"}
