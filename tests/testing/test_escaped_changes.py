"""The simulation reports a failed command whose changes the rollback has missed."""

from __future__ import annotations

import pytest

from txraft.admin.cli.raftctl import main
from txraft.testing import MachineBroken, replay, simulate
from txraft.testing.shrinking import script
from txraft.testing.simulation import Options, Simulation

pytestmark = pytest.mark.gate

LIBRARY = """
import functools

def decorator(change):
    def decorate(method):
        @functools.wraps(method)
        def wrapper(self):
            change(self.uses)
            return method(self)
        return wrapper
    return decorate

counted = decorator(lambda uses: uses.update(ann=uses["ann"] + 1))
rotated = decorator(lambda uses: uses.update({(oldest := next(iter(uses))): uses.pop(oldest)}))
"""

MACHINES = """
from usage_library import counted, rotated
from txraft import Machine, command, keep_changes

class Login(Machine):
    uses: dict[str, int] = {"ann": 0, "bob": 0}

class Counted(Login):
    @command
    @counted
    def attempt(self) -> None:
        raise ValueError("wrong password")  # is undone

class Rotated(Login):
    @command
    @rotated
    def attempt(self) -> None:
        raise ValueError("wrong password")

class Keeping(Login):
    @command
    def attempt(self) -> None:
        self.uses["ann"] += 1
        keep_changes()
        raise ValueError("wrong password")

class Mixed(Keeping):
    @command
    @counted
    def reset(self) -> None:
        raise ValueError("wrong password")
"""

FOUND = "changed the state and then raised an exception: ValueError: wrong password, raised "
SEED = 5


@pytest.fixture(autouse=True, scope="module")
def project(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        for folder, name, source in (("site-packages", "usage_library", LIBRARY), ("project", "escaping", MACHINES)):
            directory = tmp_path_factory.mktemp(name) / folder
            directory.mkdir()
            (directory / f"{name}.py").write_text(source)
            patch.syspath_prepend(directory)
        yield


def run(name, **options):
    return simulate(f"escaping:{name}", seeds=1, first_seed=SEED, **options)


@pytest.mark.parametrize("options", [{}, {"strict": False}])
def test_a_librarys_decorator_that_writes_to_the_state_fails_the_run_despite_a_comment(options):
    with pytest.raises(MachineBroken, match=rf"(?s)Counted.attempt {FOUND}.*escaping.py:\d+.*library's decorator"):
        run("Counted", **options)


def test_a_changed_order_of_a_dict_fails_the_run():
    with pytest.raises(MachineBroken, match=f"Rotated.attempt {FOUND}"):
        run("Rotated")


def test_keep_changes_excuses_only_the_command_that_calls_it():
    assert run("Keeping").seeds == 1
    with pytest.raises(MachineBroken, match=f"Mixed.reset {FOUND}"):
        run("Mixed")


def test_raftctl_reports_all_seeds_as_one_kind_of_failure(capsys):
    assert main(["simulate", "--machine", "escaping:Counted", "--first-seed=5", "--seeds=2", "--jobs=1"]) == 1
    out = capsys.readouterr().out
    assert f"VIOLATED by seed 5: MachineBroken: Counted.attempt {FOUND}" in out and "also by 1 more seeds: 6" in out


def test_a_script_fails_for_it_whatever_it_was_written_for(tmp_path):
    options, path = Options.expand(0, machine="escaping:Counted"), tmp_path / "script.txt"
    path.write_text(script(options, Simulation(options).schedule[:10], "StateDiverged: a bug that is fixed by now"))
    with pytest.raises(MachineBroken, match=FOUND):
        replay(path)
