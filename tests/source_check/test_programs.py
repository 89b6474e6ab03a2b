"""
The check's precision, on the programs in `programs/`. They are model-labelled.

`correct.txt` and `faulty.txt` were written from the manual alone, and the tricky ones against the check's heuristics.
In a faulty program, `# FAULT` marks each line that a refusal may point to.
"""

import pathlib
import re

import pytest

pytestmark = pytest.mark.gate

ACROSS_FUNCTIONS = {
    "validator_in_a_helper_module_runs_after_a_change",
    "part_refuses_after_its_owner_has_changed",
    "student_is_dropped_before_a_records_method_refuses",
    "stock_part_is_changed_before_the_payment_check",
}
"""The faulty programs whose change and `raise` are in different functions. Only the simulation finds those."""


def programs(file):
    text = (pathlib.Path(__file__).parent / "programs" / file).read_text()
    for name, program in re.findall(r"(?ms)^=== (\w+)\n(.*?)(?=^=== |\Z)", text):
        if name not in ACROSS_FUNCTIONS:
            yield pytest.param(dict(re.findall(r"(?ms)^--- (\S+)\n(.*?)(?=^--- |\Z)", program)), id=name)


@pytest.fixture(autouse=True)
def own_metrics(monkeypatch):
    """Keep the programs' metrics out of the process's registry, where their names would clash."""
    monkeypatch.setattr("prometheus_client.REGISTRY.register", lambda collector: None)


@pytest.mark.parametrize("files", [*programs("correct.txt"), *programs("tricky_correct.txt")])
def test_a_correct_program_is_accepted(refusal, files):
    assert refusal(files) == []


@pytest.mark.parametrize("files", [*programs("faulty.txt"), *programs("tricky_faulty.txt")])
def test_a_faulty_program_is_refused_at_its_fault(refusal, files):
    faults = {
        f"{pathlib.Path(name).name}:{number}"
        for name, text in files.items()
        for number, line in enumerate(text.splitlines(), 1)
        if "# FAULT" in line
    }
    assert faults & {line.partition(": ")[0] for line in refusal(files)}
