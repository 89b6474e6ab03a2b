"""Python's tools see a rewritten function as the user wrote it."""

import inspect
import io
import pdb
import pickle
import subprocess
import sys
import traceback
from unittest import mock

import cloudpickle
import pytest

from tests.support.typed_log import Log
from txraft import Machine, command
from txraft.core.levels import CURRENT
from txraft.typed.calls.methods import encode_call
from txraft.user_code.fingerprint import code_of
from txraft.util.written import written_code


def fee(cents):
    return cents // 10 + len(str(cents))


class Till(Machine):
    cents: dict[str, int] = {"ann": 1}

    @command
    def add(self, name: str, cents: int = 1) -> dict[str, int | str]:
        """Add cents."""
        self.cents["ann"] -= fee(cents)
        self.cents[name] += cents
        return {name: it for name, it in locals().items() if name != "self"}

    @command
    def chain(self) -> None:
        (self.cents
            .copy()
            .pop("bob"))  # fmt: skip

    @command
    def insist(self) -> None:
        self.cents["bob"] = 2
        assert len(self.cents) == 1

    @command
    def debug(self) -> None:
        self.cents["ann"] += 1
        DEBUGGER.set_trace()
        self.cents["ann"] += 1
        self.cents["ann"] += 1


DEBUGGER = None


def places_of(error):
    frames = traceback.extract_tb(error.__traceback__)
    return [(each.name, each.line) for each in frames if each.filename == __file__][-1:]


@pytest.mark.parametrize(
    ("name", "arguments", "line"), [("add", ["bob"], "self.cents[name] += cents"), ("chain", [], '.pop("bob"))')]
)
def test_a_traceback_has_the_written_line(name, arguments, line):
    with pytest.raises(KeyError) as raised:
        getattr(Till(), name)(*arguments)
    [(function, text)] = places_of(raised.value)
    assert function == name and text.startswith(line)


def test_a_function_keeps_its_source_its_signature_and_its_variables():
    before = code_of(Till).fingerprint
    assert Till().add("ann") == {"name": "ann", "cents": 1}
    assert Till.add.__code__ is not written_code(Till.add)
    assert inspect.getsource(Till.add) == inspect.getsource(written_code(Till.add))
    assert (Till.add.__doc__, str(inspect.signature(Till.add))) == (
        "Add cents.",
        "(self, name: str, cents: int = 1) -> dict[str, int | str]",
    )
    assert code_of(Till).fingerprint == before


def test_pytest_explains_an_assertion_in_a_command():
    till = Till()
    with pytest.raises(AssertionError, match="assert 2 == 1"):
        till.insist()
    assert till.cents == {"ann": 1} and Till.insist.__code__ is not written_code(Till.insist)


def test_a_patched_helper_is_called():
    till = Till()
    with mock.patch(f"{__name__}.fee", return_value=5) as patched, pytest.raises(KeyError):
        till.add("ann")
        till.add("bob")
    assert (till.cents, patched.call_count) == ({"ann": -3}, 2)


def test_a_patched_built_in_function_may_change_the_state():
    till = Till()
    with mock.patch(f"{__name__}.len", lambda _: till.cents.pop("ann"), create=True), pytest.raises(KeyError):
        till.add("bob")
    assert till.cents == {"ann": 1}


def test_a_debugger_steps_through_the_written_lines(monkeypatch):
    script, output = "p self.cents\nnext\np self.cents\nnext\np self.cents\ncontinue\n", io.StringIO()
    monkeypatch.setitem(globals(), "DEBUGGER", pdb.Pdb(stdin=io.StringIO(script), stdout=output, nosigint=True))
    log, before = Log.of_level(CURRENT, Till), sys.gettrace()
    try:
        log.append(encode_call(Till.debug, (), {}))
    finally:
        sys.settrace(before)
    shown = [line[-2] for line in output.getvalue().splitlines() if line.endswith("}")]
    # From Python 3.13 on, the debugger stops in the line of `set_trace`.
    assert shown == (["2", "2", "3"] if sys.version_info >= (3, 13) else ["2", "3", "4"])


PROGRAM = """\
import sys
from dataclasses import dataclass
from txraft import Machine, command

@dataclass
class Row:
    n: int = 0

def double(rows):
    if rows:
        rows += rows
    return rows

class Sheet(Machine):
    rows: list[Row]

    @command
    def add(self, count: int) -> None:
        if count > 1:
            self.rows = double(self.rows)
        for row in self.rows:
            row.n += count
        self.rows.append(
            Row(count)
        )
        if count > 5:
            raise KeyError

    @command
    def never(self) -> None:
        try:
            self.rows.clear()
        finally:
            self.rows = []

    @command
    def last(self, count: int) -> None:
        while count:
            count -= 1
            if count == 7:
                break

sheet = Sheet() if sys.argv[1] == "rewritten" else object.__new__(Sheet)
vars(sheet)["rows"] = []
sheet.add(1), sheet.add(2), sheet.last(2)
assert hasattr(sys.modules.get("txraft.typed.undo.barriers"), "item") == (sys.argv[1] == "rewritten")
"""


@pytest.mark.full
def test_coverage_reports_the_same_lines_and_branches(tmp_path):
    def report(how):
        for arguments in (["run", "--branch", "--include=sheet.py", "sheet.py", how], ["report", "--show-missing"]):
            done = subprocess.run([sys.executable, "-m", "coverage", *arguments], cwd=tmp_path, capture_output=True)
            assert done.returncode == 0, done.stderr
        return done.stdout.decode()

    (tmp_path / "sheet.py").write_text(PROGRAM)
    assert report("rewritten") == (written := report("written"))
    assert "10->12, 27, 31-34, 41" in written


@pytest.mark.gate
def test_cloudpickle_copies_a_rewritten_class_to_another_process():
    def add(items):
        items.append(1)

    class Local(Machine):
        items: list[int]

        @command
        def fail(self) -> None:
            add(self.items)
            raise KeyError

    with pytest.raises(KeyError):
        Local().fail()
    assert add.__code__ is not written_code(add)
    pickle.loads(cloudpickle.dumps(add))(items := [])
    program = """if True:
        import pickle, sys
        machine = pickle.load(sys.stdin.buffer)()
        try:
            machine.fail()
        except KeyError:
            print(machine.items)
    """
    done = subprocess.run([sys.executable, "-c", program], input=cloudpickle.dumps(Local), capture_output=True)
    assert (items, done.stdout) == ([1], b"[]\n"), done.stderr
