"""
The check's precision, on the programs in `programs/`. They are model-labelled.

`correct.txt` and `faulty.txt` were written from the manual alone, and the tricky ones against the check's heuristics.
The blind ones imitate public order books, ledgers, games and rate limiters, and were written without reading the check.
No rule was written for an unseen one, so those provide the manual's figure.
In a faulty program, `# FAULT` marks each line that a refusal may point to.
"""

import pathlib
import re

import pytest

ACROSS_FUNCTIONS = {
    "validator_in_a_helper_module_runs_after_a_change",
    "part_refuses_after_its_owner_has_changed",
    "student_is_dropped_before_a_records_method_refuses",
    "stock_part_is_changed_before_the_payment_check",
}
"""The faulty programs whose change and `raise` are in different functions. Only the simulation finds those."""

LEAVING_CHANGES = {
    "debit_comes_before_the_check_of_the_recipient",
    "loop_raises_after_earlier_items_have_changed",
    "offer_is_popped_before_the_owner_is_checked",
    "transfer_debits_before_it_checks_the_target",
    "group_booking_raises_halfway_through_its_loop",
    "reset_token_is_consumed_before_the_password_is_validated",
    "debit_in_if_not_then_raise",
}
"""The programs that are faulty only without a rollback."""

CHANGING_BEFORE_A_RAISE = {
    "change_is_undone_before_the_raise",
    "context_manager_restores_the_state_on_an_exception",
    "failed_change_is_undone_before_the_raise",
    "comment_keeps_changes_last_line",
}
"""The correct programs that are refused with a rollback, because their exceptions are meant to keep a change."""

IN_THE_GATE = {
    *("hearts_tricks", "lobby_teams", "multi_depot_fulfilment"),
    *("purchase_orders", "snakes_ladders", "stop_order_desk"),
}
"""The blind programs that needed a rule of their own. The others are `full`."""


def programs(file):
    text = (pathlib.Path(__file__).parent / "programs" / file).read_text()
    for name, program in re.findall(r"(?ms)^=== (\w+)\n(.*?)(?=^=== |\Z)", text):
        if name not in ACROSS_FUNCTIONS:
            files = dict(re.findall(r"(?ms)^--- (\S+)\n(.*?)(?=^--- |\Z)", program))
            is_full = file.startswith("blind") and name not in IN_THE_GATE
            yield pytest.param(name, files, id=name, marks=pytest.mark.full if is_full else pytest.mark.gate)


def faults_in(files):
    lines = ((path, *each) for path, text in files.items() for each in enumerate(text.splitlines(), 1))
    return {f"{path}:{number}" for path, number, line in lines if "# FAULT" in line}


@pytest.fixture(autouse=True)
def own_metrics(monkeypatch):
    """Keep the programs' metrics out of the process's registry, where their names would clash."""
    monkeypatch.setattr("prometheus_client.REGISTRY.register", lambda collector: None)


@pytest.mark.parametrize(("name", "files"), [*programs("correct.txt"), *programs("tricky_correct.txt")])
def test_a_correct_program_is_accepted(refusal, name, files):
    assert refusal(files, is_atomic=False) == []
    assert bool(refusal(files)) == (name in CHANGING_BEFORE_A_RAISE)


@pytest.mark.parametrize(("name", "files"), [*programs("faulty.txt"), *programs("tricky_faulty.txt")])
def test_a_faulty_program_is_refused_at_its_fault(refusal, name, files):
    faults = faults_in(files)
    assert faults & {line.partition(": ")[0] for line in refusal(files, is_atomic=False)}
    if name in LEAVING_CHANGES:
        assert refusal(files) == []
    else:
        assert faults & {line.partition(": ")[0] for line in refusal(files)}


@pytest.mark.parametrize(("name", "files"), [*programs("blind_correct.txt"), *programs("blind_unseen_correct.txt")])
def test_a_correct_blind_program_is_accepted(refusal, name, files):
    assert refusal(files) == []


@pytest.mark.parametrize(("name", "files"), [*programs("blind_faulty.txt")])
def test_a_faulty_blind_program_is_refused_at_its_fault(refusal, name, files):
    assert faults_in(files) & {line.partition(": ")[0] for line in refusal(files)}


@pytest.mark.parametrize(("name", "files"), [*programs("blind_unseen_faulty.txt")])
def test_a_faulty_unseen_program_is_refused_at_its_fault_unless_it_is_a_known_miss(refusal, name, files):
    is_found = bool(faults_in(files) & {line.partition(": ")[0] for line in refusal(files)})
    assert is_found == (name not in ("instant_runoff", "stop_order_book"))
