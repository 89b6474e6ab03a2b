"""
Measures the source check's CPU time for a generated project, beside the time that its import and fingerprint take.

Each module has a record, a mixin with five commands and five queries, and the helpers that they call.
"""

from __future__ import annotations

import argparse
import importlib
import pathlib
import sys
import tempfile
import time

from txraft.source_check.check import require_safe
from txraft.typed.state_machine import TypedStateMachine

HEAD = """
import logging, time
from dataclasses import dataclass, field
from txraft import Machine, command, query
log = logging.getLogger(__name__)
LIMIT = 1000

@dataclass
class Order{module}:
    owner: str
    cents: int
    tags: set[str] = field(default_factory=set)

    def total(self, rate):
        return self.cents * rate // 100 + len(self.tags)
"""
HELPER = """
def validate_{number}(owner, cents, tags):
    if not owner or len(owner) > LIMIT:
        raise ValueError(f"{{owner!r}} is no name")
    if cents < 0:
        raise ValueError("a price is not negative")
    return sorted(each.strip().lower() for each in tags if each)
"""
METHODS = """
    @command
    def place_{module}_{number}(self, owner: str, cents: int, tags: list[str]) -> int:
        began = time.monotonic()
        order = Order{module}(owner, cents, set(validate_{number}(owner, cents, tags)))
        for other in self.orders_{module}.values():
            if other.owner == owner and other.total(20) > LIMIT:
                raise OverflowError(owner)
        self.orders_{module}[len(self.orders_{module})] = order
        log.info("placed in %s s", time.monotonic() - began)
        return order.total(20)

    @query
    def report_{module}_{number}(self, owner: str) -> dict[str, int]:
        totals = {{}}
        for order in self.orders_{module}.values():
            if order.owner == owner:
                for tag in sorted(order.tags):
                    totals[tag] = totals.get(tag, 0) + order.total(20)
        return totals
"""


def write_project(directory: pathlib.Path, module_count: int) -> int:
    """Write the project, whose class is `large.Shop`. Return its number of lines."""
    for module in range(module_count):
        text = HEAD + "".join(HELPER.replace("{number}", str(number)) for number in range(5))
        text += "\nclass Shop{module}(Machine):\n    orders_{module}: dict[int, Order{module}]\n"
        text += "".join(METHODS.replace("{number}", str(number)) for number in range(5))
        (directory / f"large_{module}.py").write_text(text.format(module=module))
    imports = "".join(f"import large_{module}\n" for module in range(module_count))
    bases = ", ".join(f"large_{module}.Shop{module}" for module in range(module_count))
    (directory / "large.py").write_text(f"{imports}class Shop({bases}):\n    pass\n")
    return sum(each.read_text().count("\n") for each in directory.glob("*.py"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--modules", type=int, default=20)
    module_count = parser.parse_args().modules
    with tempfile.TemporaryDirectory(dir=".") as directory:
        lines = write_project(pathlib.Path(directory), module_count)
        sys.path.insert(0, directory)
        began = time.process_time()
        machine = TypedStateMachine(importlib.import_module("large").Shop)
        loaded = time.process_time()
        assert require_safe(machine) == []
        check_s, load_s = time.process_time() - loaded, loaded - began
    print(f"{lines} lines, {10 * module_count} methods: {check_s:.2f} s, {check_s / load_s:.2f} of the load")


if __name__ == "__main__":
    main()
