"""Users' state machines in simulated clusters: every planted bug is caught, and the message says what differs."""

from __future__ import annotations

import json
import pathlib
import random
import re
import subprocess
import sys
from collections import OrderedDict, defaultdict
from types import SimpleNamespace
from typing import Any

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.support.processes import ROOT, environment
from txraft.errors import ConfigError
from txraft.testing import MachineBroken, StateDiverged, replay, simulate
from txraft.testing.checks.replicas import Chronicle, Question, Replica, require_restored, show, where_they_differ
from txraft.testing.faults.profiles import profile_of
from txraft.testing.running import command_line
from txraft.testing.shrinking import parse_script, script
from txraft.testing.simulation import Options, Simulation, run_options
from txraft.testing.workloads.machines import find_simulated

EXAMPLES = ROOT / "examples"


def caught(name: str, seeds: int = 12, **more: Any) -> MachineBroken:
    """Return the error for a machine of `broken_machines`."""
    with pytest.raises(MachineBroken) as found:
        simulate(f"tests.support.broken_machines:{name}", seeds=seeds, **more)
    return found.value


def diverged(name: str, **more: int) -> StateDiverged:
    error = caught(name, **more)
    assert isinstance(error, StateDiverged), error
    return error


@pytest.mark.full
def test_a_sound_machine_passes():
    totals = simulate("tests.support.broken_machines:sound", first_seed=2, seeds=4)
    assert (totals.seeds, totals.violations) == (4, 0)
    assert totals.outcomes["answered"] > 150


@pytest.mark.full
def test_kv_passes():
    totals = simulate("kv", seeds=20)
    assert totals.outcomes["answered"] > 1000


def test_random_numbers_are_caught_and_command_index_and_replicas_are_named():
    error = diverged("random_choice")
    assert error.command == b"pick"
    assert f"command b'pick' at index {error.index} gave" in str(error)
    for replica in error.replicas:
        assert re.fullmatch(r"s\d( after restart \d+)?", replica), replica
        assert re.search(rf"  '\w+' on {replica}$", str(error), re.MULTILINE)
    assert len(set(error.replicas)) == 2


def test_a_repeated_run_draws_the_same_random_numbers():
    """Otherwise a failure couldn't be repeated or shortened."""
    assert str(diverged("random_choice")) == str(diverged("random_choice"))


@pytest.mark.full
def test_the_order_of_a_set_is_caught_whatever_the_hash_seed_of_this_process():
    error = diverged("set_order")
    assert error.command == b"pick"
    assert re.fullmatch(r"a replica with PYTHONHASHSEED=[12] TZ=UTC[-+]1[13]", error.replicas[1])
    program = "from txraft.testing import simulate; simulate('tests.support.broken_machines:set_order', seeds=12)"
    for hash_seed in ("1", "2"):
        variables = environment(ROOT / "tests" / "testing") | {"PYTHONHASHSEED": hash_seed}
        run = subprocess.run([sys.executable, "-c", program], env=variables, capture_output=True, text=True)
        assert "StateDiverged" in run.stderr, run.stderr
        assert f"PYTHONHASHSEED={3 - int(hash_seed)}" in run.stderr


@pytest.mark.gate
def test_an_answer_that_depends_on_the_order_of_a_set_is_caught():
    assert "two replicas differ in an answer: query b'count'" in str(diverged("query_of_a_set"))


def test_a_state_that_differs_is_shown_where_it_differs():
    """Results are equal, states are not."""
    error = diverged("notes_random")
    assert f"at index {error.index} their snapshots first differ at chunk " in str(error)


@pytest.mark.full
@pytest.mark.parametrize("name", ["forgets_on_restore", "merges_on_restore", "snapshot_lives"])
def test_a_wrong_restore_is_caught(name):
    assert "restore() did not restore the whole state on " in str(caught(name))


@pytest.mark.gate
def test_a_wrong_prepared_restore_is_caught():
    assert "restoring() did not restore the whole state on " in str(caught("prepares"))
    assert "the state changed before finish()" in str(caught("prepares_hastily"))


@pytest.mark.gate
def test_an_incomplete_snapshot_is_caught_by_later_commands():
    error = diverged("snapshot_leaves_out")
    assert re.search("restored from the snapshot at index|after restart", str(error.replicas))


def test_a_broken_invariant_is_caught():
    error = caught("is_full")
    assert "check() raised: AssertionError: the house is full" in str(error)
    assert re.search(r"command b'come \w+' at index \d+ on s\d", str(error))


def test_a_machine_that_raises_is_caught_with_the_command():
    # With an even seed, commands are applied one at a time.
    error = caught("raises", first_seed=2, seeds=1, profile="calm")
    assert re.search(r"LookupError: three is a crowd\n  command b'pick' at index \d+ on s\d", str(error))


@pytest.mark.gate
def test_a_machine_that_depends_on_batches_is_caught():
    assert "different batches" in str(diverged("depends_on_batches"))


def test_results_are_counted():
    assert "apply() must return one result for each command" in str(caught("one_result_too_few"))


def test_a_query_that_changes_the_state_is_caught():
    assert "a query changed the state: query b'count' after index" in str(caught("query_changes_state"))


def test_values_that_are_not_bytes_are_caught():
    assert "snapshot() returned list('text'); it must return a sequence of bytes" in str(caught("text_in_snapshot"))
    assert "command() must return bytes; it returned 'text'" in str(caught("draws_text"))


def test_a_failure_names_the_command_that_repeats_it():
    line = str(caught("raises")).splitlines()[-1].split(": ", 1)[1]
    seed = re.search(r"--seed (\d+)", line)
    assert seed is not None
    assert line == f"raftctl simulate --seed {seed[1]} --machine tests.support.broken_machines:raises"
    other = next(seed for seed in range(100) if profile_of(seed) != "calm")
    options = Options.expand(other, "calm", "m:p", (("m_a", "b c"),))
    assert command_line(options) == f"raftctl simulate --seed {other} --profile calm --machine m:p --option 'm_a=b c'"


def test_a_script_names_the_machine_and_its_options():
    options = Options.expand(1, "calm", "m:p", (("m_a", "b c"), ("m_b", "x=y")))
    assert parse_script(script(options, [], "why")) == (options, [])


@pytest.mark.gate
def test_the_same_seed_gives_the_same_run():
    options = Options.expand(3, machine="tests.support.broken_machines:sound")
    assert run_options(options).digest == run_options(options).digest


def test_a_machine_that_cannot_be_simulated_is_refused_with_the_reason(monkeypatch):
    with pytest.raises(ConfigError, match="state_machine=nothing is not installed; use coordinator, kv"):
        simulate("nothing")
    monkeypatch.setattr("tests.support.broken_machines.sound", find_simulated.__class__)
    with pytest.raises(ConfigError, match=r"tests\.support\.broken_machines:sound is not a plugin"):
        simulate("tests.support.broken_machines:sound")
    with pytest.raises(ConfigError, match="unknown key kv_prot"):
        simulate("kv", options={"kv_prot": "1"})
    with pytest.raises(
        ConfigError, match=r"tests\.support\.broken_machines:unable cannot be simulated, see ISimulatedPlugin"
    ):
        simulate("tests.support.broken_machines:unable")


@pytest.mark.gate
def test_lost_and_repeated_commands_and_stale_answers_are_found():
    """These checks never fail in a working cluster."""
    simulation = Simulation(Options.expand(0, machine="tests.support.broken_machines:sound"))
    workload = simulation.workload
    simulation.run()
    [machine] = {simulation.cluster.servers["s1"].machine}
    machine.position = (0, 0)
    with pytest.raises(AssertionError, match="an acknowledged command is lost"):
        workload.check_agreement({"s1": machine})
    entries = workload.chronicle.entries
    some = next(entry.what for entry in entries.values() if isinstance(entry.what, bytes))
    proposed = workload._proposed[some]
    workload._proposed[some] = 0
    with pytest.raises(AssertionError, match="a command was applied more often than it was proposed"):
        workload.check_history()
    workload._proposed[some] = proposed
    workload._stale.append(("query", "1", 2, 3))
    with pytest.raises(AssertionError, match="an answer is older than an earlier one"):
        workload.check_history()


class ReplicaTests(SynchronousTestCase):
    def replica(self, splits: bool) -> tuple[Replica, list[int]]:
        find = find_simulated("tests.support.broken_machines:sound", {})
        machine = find.build({})
        sizes: list[int] = []
        apply = machine.apply

        def counting(first_index, commands, time_ms):
            sizes.append(len(commands))
            return apply(first_index, commands, time_ms)

        machine.apply = counting
        return Replica(lambda: machine, find.check, Chronicle(splits), "s1", 1), sizes

    def test_commands_go_one_at_a_time_or_in_batches_of_all_sizes(self) -> None:
        commands = [b"come ann"] * 200
        one_by_one, sizes = self.replica(splits=False)
        answers = one_by_one.apply(5, commands, 0)
        self.assertEqual(sizes, [1] * 200)
        self.assertEqual([answer.index for answer in answers], list(range(5, 205)))
        batches, sizes = self.replica(splits=True)
        self.assertEqual([answer.index for answer in batches.apply(5, commands, 0)], list(range(5, 205)))
        self.assertTrue({1, 2, 3, 4} <= set(sizes))
        self.assertEqual(sum(sizes), 200)

    def test_the_module_random_is_restored(self) -> None:
        before = random.getstate()
        replica, _ = self.replica(splits=False)
        replica.apply(1, [b"pick"], 0)
        self.assertEqual(random.getstate(), before)

    def test_large_snapshots_are_compared_at_some_indexes(self) -> None:
        chronicle = Chronicle(splits=False)
        for index in range(1, 100):
            chronicle.check_result("s1", (index, 1), b"c", 0, "r")
            if chronicle.wants_snapshot(index):
                chronicle.check_snapshot("s1", (index, 1), (b"x" * 10 * 1024,))
        looked = [index for (index, _), entry in chronicle.entries.items() if entry.chunks is not None]
        self.assertTrue(4 < len(looked) < 9, looked)
        self.assertEqual(looked, [index for index in range(1, 100) if chronicle.wants_snapshot(index)])


def test_equal_results_are_shown_as_equal_texts():
    assert show({"b", "a"}) == show({"a", "b"}) == "set([\"'a'\", \"'b'\"])"
    assert show(object()) == show(object())
    assert show([1, ("a", b"b")]) != show([1, ("a", b"c")])
    assert show([1]) != show((1,))


ONLY_ORDER = "Only the order differs"
SOLD, REORDERED = {"bob": "A1", "ann": "it's (B, 2"}, {"ann": "it's (B, 2", "bob": "A1"}


def message_on_results(one, other):
    chronicle = Chronicle(splits=False)
    chronicle.check_result("s1", (1, 1), b"sell", 0, show(one))
    with pytest.raises(StateDiverged) as found:
        chronicle.check_result("s2", (1, 1), b"sell", 0, show(other))
    return str(found.value)


@pytest.mark.parametrize(
    "wrap",
    [
        dict,
        list,
        OrderedDict,
        ",".join,
        lambda sold: defaultdict(str, sold),
        lambda sold: [1, {"rows": (sold, None)}],
        lambda sold: SimpleNamespace(sold=sold),
        lambda sold: SimpleNamespace(free={*(8 * len(seat) for seat in sold.values())}),
        lambda sold: json.dumps(sold).encode(),
        lambda sold: {"first": "x" * 1000, **sold},
    ],
)
def test_results_that_differ_only_in_their_order_are_explained(wrap):
    assert ONLY_ORDER in message_on_results(wrap(SOLD), wrap(REORDERED))


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ({"ann": 1, "bob": 2}, {"ann": 2, "bob": 1}),
        ({"free": [1, 2], "sold": [3]}, {"free": [1, 3], "sold": [2]}),
        ({"a": "w, x", "b": "y, z"}, {"a": "w, z", "b": "y, x"}),
        ([1, 1, 2], [1, 2, 2]),
        ([1], (1,)),
        ("ann", " ann"),
        (1200, 2100),
    ],
)
def test_other_differences_are_not_blamed_on_the_order(one, other):
    assert ONLY_ORDER not in message_on_results(one, other)


def test_long_results_are_shown_where_they_differ():
    _, one, other = message_on_results([*range(500), "ann"], [*range(500), "bob"]).splitlines()
    assert one.endswith("499, 'ann') on s1") and other.endswith("499, 'bob') on s2")


def test_answers_and_snapshots_that_differ_only_in_their_order_are_explained():
    before, after = ((json.dumps(each).encode(),) for each in (SOLD, REORDERED))
    chronicle = Chronicle(splits=False)
    chronicle.check_result("s1", (1, 1), b"sell", 0, "")
    chronicle.check_snapshot("s1", (1, 1), before)
    with pytest.raises(StateDiverged, match=ONLY_ORDER):
        chronicle.check_snapshot("s2", (1, 1), after)
    with pytest.raises(StateDiverged, match=ONLY_ORDER):
        chronicle.fail_answer(Question((1, 1), b"sold", show(SOLD), "s1"), "s2", show(REORDERED))
    with pytest.raises(MachineBroken, match=ONLY_ORDER):
        require_restored("restore()", "s1", before, after)
    states = [after, before]
    machine = SimpleNamespace(snapshot=lambda: states[-1], query=lambda request: states.pop())
    with pytest.raises(MachineBroken, match=f"(?s)a query changed the state.*{ONLY_ORDER}"):
        Replica(lambda: machine, print, chronicle, "s1", 0).query(b"sold")


def test_the_first_difference_of_two_snapshots_is_found():
    assert where_they_differ((b"same", b"abc"), (b"same", b"abd")) == ("chunk 1, byte 2", "b'abc'", "b'abd'")
    assert where_they_differ((b"a",), (b"a", b"b")) == ("chunk 1", "nothing", "b'b'")
    place, one, other = where_they_differ((b"x" * 1000 + b"1" * 500,), (b"x" * 1000 + b"2" * 500,))
    assert place == "chunk 0, byte 1000"
    assert "1111" in one
    assert "2222" in other
    assert max(len(one), len(other)) < 260


def run_test_file(path: pathlib.Path, runner: str, *paths: pathlib.Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", runner, path.name if runner == "pytest" else path.stem]
    variables = environment(path.parent, *paths)
    return subprocess.run(command, cwd=path.parent, env=variables, capture_output=True, text=True)


FIVE_LINES = """\
from txraft.testing import simulate


def test_bank():
    simulate("tests.support.broken_machines:{name}", seeds=1)
"""

FOR_TRIAL = """\
from twisted.trial.unittest import SynchronousTestCase
from txraft.testing import simulate


class Tests(SynchronousTestCase):
    def test_bank(self):
        simulate("tests.support.broken_machines:{name}", seeds=1)
"""


@pytest.mark.full
@pytest.mark.parametrize(("runner", "text"), [("pytest", FIVE_LINES), ("twisted.trial", FOR_TRIAL)])
def test_a_short_test_passes_and_fails(tmp_path, runner, text):
    """This includes trial, which fails a test for each logged error. Simulated disk failures must not be logged."""
    path = tmp_path / "test_bank.py"
    for name, status in (("sound", 0), ("random_choice", 1)):
        path.write_text(text.format(name=name))
        result = run_test_file(path, runner, ROOT / "tests" / "testing")
        assert result.returncode == status, result.stdout + result.stderr
    assert "two replicas differ in a result: command b'pick' at index" in result.stdout
    assert "raftctl simulate --seed" in result.stdout


def test_the_command_that_repeats_a_run_lacks_the_keys_of_the_service(monkeypatch):
    monkeypatch.setattr("tests.support.broken_machines.Plugin.service_keys", {"guests_pin"}, raising=False)
    message = str(caught("random_choice", options={"guests_pin": "hunter2", "guests_most": "5"}))
    assert "--option guests_most=5" in message and "hunter2" not in message


@pytest.mark.gate
def test_replay_runs_a_script(tmp_path):
    path = tmp_path / "script.txt"
    path.write_text(script(Options.expand(1, machine="tests.support.broken_machines:sound"), [], "why"))
    replay(path)
    simulation = Simulation(Options.expand(2, "calm", "tests.support.broken_machines:raises"))
    path.write_text(script(simulation.options, simulation.schedule, "why"))
    with pytest.raises(MachineBroken):
        replay(path)


@pytest.mark.gate
@pytest.mark.parametrize("seed", [43, 68])
def test_replicas_with_different_histories_after_a_disks_rollback_are_not_the_machines_fault(seed):
    simulation = Simulation(Options.expand(seed, "rollbacks", "tests.support.migrating.bank_v1:Bank"))
    simulation.run()
    assert simulation.cluster.record.histories.is_forked
