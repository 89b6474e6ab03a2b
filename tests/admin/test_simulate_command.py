"""`raftctl simulate`: totals, the ledger, and saved failures."""

from __future__ import annotations

import contextlib
import io
import json
import pathlib
import platform
import re
import shlex
import shutil
import subprocess
import sys

import pytest

from tests.rig import simulate
from tests.rig.coverage import EVERYTHING, missing
from tests.support.processes import ROOT, environment
from tests.support.readme import blocks, command
from tests.support.seed_runs import run_seed
from txraft.admin.cli.raftctl import main
from txraft.core.follower import Follower
from txraft.testing.campaign import ledger_totals
from txraft.testing.shrinking import failure_of, parse_script
from txraft.testing.simulation import Simulation


@pytest.fixture(scope="module")
def two_seeds(tmp_path_factory) -> tuple[str, pathlib.Path]:
    """Return what `raftctl simulate --seeds 2` prints, and its ledger."""
    ledger = tmp_path_factory.mktemp("ledger") / "ledger.jsonl"
    with contextlib.redirect_stdout(io.StringIO()) as output:
        assert main(["simulate", "--seeds", "2", "--jobs", "1", "--ledger", str(ledger)]) == 0
    return output.getvalue(), ledger


@pytest.mark.full
def test_simulate_prints_totals_and_adds_them_to_a_ledger(two_seeds, tmp_path, capsys):
    ledger = pathlib.Path(shutil.copy(two_seeds[1], tmp_path))
    assert main(["simulate", "--seed", "2", "--jobs", "1", "--ledger", str(ledger)]) == 0
    output = capsys.readouterr().out
    assert "3 seeds" in output
    assert "per core-second" in output
    lines = [json.loads(line) for line in ledger.read_text().splitlines()]
    assert [(line["first_seed"], line["seeds"]) for line in lines] == [(0, 2), (2, 1)]
    assert lines[0]["python"].endswith(platform.python_version())
    totals = ledger_totals(ledger)
    assert (totals.seeds, totals.violations) == (3, 0)
    assert totals.events == sum(line["events"] for line in lines) > 3000
    assert totals.faults.total() > 50
    names = missing(totals.reached)
    assert 0 < len(names) < len(EVERYTHING)
    assert totals.reached.total() == sum(sum(line["reached"].values()) for line in lines)


@pytest.mark.gate
def test_the_ledger_names_the_seeds_that_failed(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "examples" / "lottery")
    ledger = tmp_path / "ledger.jsonl"
    assert main(["simulate", "--machine", "lottery:plugin", "--seed", "0", "--jobs", "1", "--ledger", str(ledger)]) == 1
    assert json.loads(ledger.read_text())["failed_seeds"] == {"0": "StateDiverged: two replicas differ in a result"}


@pytest.mark.gate
def test_our_own_simulation_names_what_was_never_reached(tmp_path, capsys):
    ledger = tmp_path / "ledger.jsonl"
    assert simulate.main(["--seeds", "1", "--jobs", "1", "--ledger", str(ledger)]) == 0
    output = capsys.readouterr().out
    names = missing(ledger_totals(ledger).reached)
    assert re.findall(r"^ *never +(.*)$", output, re.MULTILINE) == names
    assert f"{len(EVERYTHING) - len(names)} of {len(EVERYTHING)} outcomes and rows" in output


@pytest.mark.full
def test_the_documented_command_finds_no_violation(capsys):
    assert main(shlex.split(command("raftctl simulate --seeds"))[1:]) == 0
    assert "violations" in capsys.readouterr().out


def run_raftctl(line: str, cwd: pathlib.Path, *paths: pathlib.Path) -> subprocess.CompletedProcess[str]:
    """Run a shell line that begins with `raftctl`."""
    words = [sys.executable, "-m", "txraft.admin.cli.raftctl", *shlex.split(line)[1:]]
    return subprocess.run(words, cwd=cwd, env=environment(*paths), capture_output=True, text=True)


@pytest.mark.full
def test_the_counter_example_passes(tmp_path):
    ran = run_raftctl(command("raftctl simulate --machine counter"), tmp_path, ROOT / "examples" / "counter")
    assert ran.returncode == 0, ran.stdout + ran.stderr


@pytest.mark.full
def test_the_bank_example_passes():
    where, line = command("cd examples/bank && raftctl simulate").split(" && ")
    ran = run_raftctl(line, ROOT / where.removeprefix("cd "))
    assert ran.returncode == 0, ran.stdout + ran.stderr


@pytest.mark.full
def test_the_documented_bug_is_found_as_the_page_shows():
    """Names and numbers depend on the seed, and change with the simulation, so they aren't compared."""
    where, line = command("cd examples/lottery && raftctl simulate").split(" && ")
    ran = run_raftctl(line, ROOT / where.removeprefix("cd "))
    assert ran.returncode == 1, ran.stderr
    shown = blocks("text", "simulation.md")[0]
    found = ran.stdout[ran.stdout.index("VIOLATED") :].splitlines()
    assert [without_particulars(line) for line in found[:3]] == [
        without_particulars(line) for line in shown.splitlines()
    ]


def without_particulars(line: str) -> str:
    return re.sub(
        r"b'round \d+: \w+' on s\d( after restart \d+)?", "NAME on SERVER", re.sub(r"(index|seed) \d+", r"\1 N", line)
    )


@pytest.mark.full
def test_the_corrected_example_passes():
    ran = run_raftctl("raftctl simulate --machine lottery_mended:plugin --seeds 20", ROOT / "examples" / "lottery")
    assert ran.returncode == 0, ran.stdout + ran.stderr


@pytest.mark.full
def test_the_examples_test_passes():
    lottery = ROOT / "examples" / "lottery"
    words = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "test_lottery.py"]
    ran = subprocess.run(words, cwd=lottery, env=environment(lottery), capture_output=True, text=True)
    assert "1 passed" in ran.stdout, ran.stdout + ran.stderr


@pytest.mark.full
def test_several_processes_give_the_same_totals_as_one(two_seeds, tmp_path):
    assert main(["simulate", "--seeds", "2", "--jobs", "2", "--ledger", str(tmp_path / "ledger")]) == 0
    totals = []
    for ledger in (two_seeds[1], tmp_path / "ledger"):
        found = ledger_totals(ledger)
        totals.append((found.events, found.faults, found.outcomes, found.reached))
    assert totals[0] == totals[1]


@pytest.mark.full
def test_a_violation_is_printed_and_saved_as_a_script(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(Follower, "_match_index", property(lambda self: self.proved_index))
    arguments = ["--profile", "full-logs", "--seeds", "6", "--jobs", "1", "--scripts", str(tmp_path / "scripts")]
    assert main(["simulate", *arguments]) == 1
    output = capsys.readouterr().out
    assert output.count("VIOLATED by seed") == 1
    assert re.search(r"also by \d+ more seeds: \d", output)
    scripts = sorted((tmp_path / "scripts").glob("*.txt"))
    assert scripts
    options, schedule = parse_script(scripts[0].read_text())
    assert failure_of(options, schedule) is not None
    name = f"full_logs_{options.seed}"
    assert scripts[0].name == f"{name}.txt"
    test_path = scripts[0].with_name(f"test_{name}.py")
    assert f"test: pytest {test_path}" in output
    for runner in ("pytest", "unittest"):
        ran = run_test(test_path, runner)
        assert ran.returncode == 0, "without the planted bug: " + ran.stdout + ran.stderr


def run_test(path: pathlib.Path, runner: str, *paths: pathlib.Path) -> subprocess.CompletedProcess[str]:
    words = [sys.executable, "-m", runner, path.name]
    return subprocess.run(words, cwd=path.parent, env=environment(*paths), capture_output=True, text=True)


@pytest.mark.full
def test_a_bug_in_a_state_machine_is_saved_as_a_test(tmp_path):
    lottery = ROOT / "examples" / "lottery"
    line = f"raftctl simulate --machine lottery:plugin --seeds 2 --scripts {tmp_path}"
    assert run_raftctl(line, lottery).returncode == 1
    [script] = tmp_path.glob("*.txt")
    options, schedule = parse_script(script.read_text())
    assert options.machine == "lottery:plugin"
    assert len(schedule) < 12
    ran = run_test(script.with_name(f"test_{script.stem}.py"), "pytest", lottery)
    assert "two replicas differ in a result: command b'draw' at index" in ran.stdout, ran.stdout + ran.stderr


def test_a_machine_that_cannot_be_simulated_is_refused_in_one_line(capsys):
    for arguments, said in (
        (["nothing"], "raftctl: state_machine=nothing is not installed; use "),
        (["no.such:thing"], "raftctl: state_machine=no.such:thing can't be imported: "),
        (
            ["tests.support.broken_machines:unable"],
            "raftctl: state_machine: tests.support.broken_machines:unable cannot be simulated, see ISim",
        ),
        (["kv", "--option", "kv_prot=1"], "raftctl: unknown key kv_prot"),
    ):
        assert main(["simulate", "--machine", *arguments]) == 1
        error = capsys.readouterr().err
        assert error.startswith(said), error
        assert error.count("\n") == 1, error


@pytest.mark.full
def test_a_run_without_an_observer_is_the_same_run_and_has_the_rows_of_its_checks(monkeypatch):
    observed = run_seed(1, "calm")
    monkeypatch.setattr(Simulation, "make_observer", None)
    plain = run_seed(1, "calm")
    assert plain.digest == observed.digest
    assert plain.reached.items() < observed.reached.items()


def test_contradictory_or_unknown_options_are_usage_errors(capsys):
    for arguments in (["--seeds", "many"], ["--profile", "none"], ["--seed", "1", "--minutes", "1"], ["--option", "a"]):
        with pytest.raises(SystemExit) as ended:
            main(["simulate", *arguments])
        assert ended.value.code == 2
