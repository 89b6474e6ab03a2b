"""What surrounds the rules: the message, who checks, and what happens if the check can't work."""

import sys

import pytest

from txraft import Machine
from txraft.errors import UnsafeCode
from txraft.source_check.check import require_safe
from txraft.source_check.interpreter import Interpreter
from txraft.testing import Cluster, InMemory, simulate
from txraft.typed.state_machine import TypedStateMachine

SHOP = """import time
from txraft import Machine, command
SEEN = []
class MAIN(Machine):
    at: float
    @command
    def stamp(self):
        self.at = time.time()
    @command
    def count(self):
        SEEN.append(1)
        return len(SEEN)
"""
PRICES = [1.0]
STUB = """
class MAIN:
    count = 0
    def apply(self, first_index, commands, time_ms):
        self.count += len(commands)
        return [self.count] * len(commands)
    def snapshot(self):
        return []
"""
MIGRATED = """import time, old
from txraft import Machine, command, migration
class MAIN(Machine):
    version = 2
    at: float
    @command
    def clear(self):
        self.at = 0
    @migration
    def from_version_1(self, old: old.MAIN):
        self.at = {}
"""


def message_of(check):
    with pytest.raises(UnsafeCode) as raised:
        check()
    return str(raised.value)


def test_one_refusal_lists_all_findings_with_the_rescue_first(refusal):
    assert refusal({"app.py": SHOP}) == [
        "app.py:11: MAIN.count changes SEEN, which isn't part of the state, so a restart forgets the change. If a "
        "cluster runs this code, stop no server before you have saved the data: see "
        "docs/typed-machine.md#constants-and-other-variables. Then declare it as an attribute of the machine, instead "
        "of a ClassVar or a global",
        "app.py:8: MAIN.stamp uses time.time, which differs between servers; use self.now",
        "Correct the code, or add the comment `# deterministic` to a line that is right as it is. See "
        "docs/source-check.md",
    ]


def test_the_test_doubles_raise_a_servers_error_and_a_plain_object_none(load):
    shop = load({"app.py": SHOP})
    cluster = Cluster(machine=lambda: TypedStateMachine(shop))
    checks = lambda: InMemory(shop), cluster.start, lambda: simulate("app:MAIN")
    assert {*map(message_of, checks)} == {message_of(lambda: require_safe(TypedStateMachine(shop)))}
    assert shop().count() == 1


def test_active_code_must_start_before_its_correction(load):
    machine = TypedStateMachine(load({"app.py": SHOP}))
    assert "start the server, and only then deploy" in message_of(lambda: require_safe(machine, lambda: True))


def test_an_active_stub_gets_no_advice_to_deploy_because_that_takes_a_snapshot(load):
    machine = load({"app.py": STUB})()
    assert "deploy" not in message_of(lambda: require_safe(machine, lambda: True))


def test_the_class_before_a_migration_is_not_judged(refusal):
    assert refusal({"app.py": MIGRATED.format("old.at"), "old.py": SHOP}) == []


def test_a_migration_is_judged(refusal):
    [found, _] = refusal({"app.py": MIGRATED.format("time.time()"), "old.py": SHOP})
    assert found.startswith("app.py:11: MAIN.from_version_1 uses time.time")


def test_each_change_of_a_variable_is_listed_so_that_one_round_of_comments_suffices(refusal):
    found = refusal({"app.py": SHOP.replace("self.at = time.time()", "SEEN.append(2)")})
    assert [line.partition(" changes")[0] for line in found[:-1]] == ["app.py:8: MAIN.stamp", "app.py:11: MAIN.count"]


def test_a_double_from_a_test_is_not_followed(load, monkeypatch):
    shop = load({"app.py": SHOP.replace("time.time()", "price()").replace("SEEN.append(1)", "") + "price = float"})
    monkeypatch.setattr("app.price", lambda: PRICES.pop())
    InMemory(shop)


def test_a_lazy_object_stays_lazy(refusal):
    lazy = "class Lazy:\n    __class__ = __bool__ = property(lambda self: 1 / 0)\nSETTINGS = Lazy()\n"
    assert len(refusal({"app.py": SHOP.replace("time.time()", "SETTINGS.fee") + lazy})) == 2


def test_the_check_imports_nothing_of_the_users(refusal):
    assert refusal({"app.py": SHOP.replace("self.at = time.time()", "import debugging"), "debugging.py": "1 / 0"})
    assert "debugging" not in sys.modules


def test_a_class_without_source_starts_with_a_warning():
    space = {"__name__": "typed_in"}
    exec(SHOP, space)
    assert issubclass(space["MAIN"], Machine)
    [warning] = require_safe(TypedStateMachine(space["MAIN"]))
    assert "wasn't checked: OSError: the module typed_in has no source file" in warning


def test_a_failure_of_the_check_is_a_warning(load, monkeypatch):
    monkeypatch.setattr(Interpreter, "evaluate", lambda *_: 1 / 0)
    [warning] = require_safe(TypedStateMachine(load({"app.py": SHOP})))
    assert "wasn't checked: ZeroDivisionError" in warning
