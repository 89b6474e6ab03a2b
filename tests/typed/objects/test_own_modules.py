"""A snapshot may name the classes of the user's packages, however they are installed, but not those of a library."""

import json
import sys

import pytest

from tests.support.processes import run
from tests.support.rollouts import installed

pytestmark = pytest.mark.full

MACHINE = """
from typing import Any
from txraft import Machine, command
import shop.carts, vendor
from shop_models import KINDS

class Note: pass

class Shop(Machine):
    things: list[Any]

    @command
    def ping(self) -> None: ...
"""
PROBE = """
import json, shop.carts, shop_models, vendor
from txraft.core.levels import CURRENT
from txraft.typed.state_machine import TypedStateMachine

def survives(kind):
    replica, other = TypedStateMachine(Shop), TypedStateMachine(Shop)
    replica.apply(1, [replica.versions_entry(CURRENT)], 0)
    replica.machine.things.append(kind())
    try:
        other.restore(replica.snapshot())
    except ValueError as error:
        return str(error).rpartition("; ")[2]
    return type(other.machine.things[0]) is kind

print(json.dumps([*map(survives, (Note, shop.carts.Cart.Line, shop_models.Tag, vendor.Pool))]))
"""


@pytest.mark.parametrize("is_script", [False, True])
def test_the_classes_of_a_wheel_or_a_script_are_stored(tmp_path, is_script):
    own = {"shop/__init__.py": "", "shop/machine.py": MACHINE, "shop/carts.py": "class Cart:\n    class Line: pass"}
    own["shop_models.py"] = "class Tag: pass\nKINDS = [Tag]"
    files = {f"app/{name}": text for name, text in own.items()} if is_script else installed("shop", "1", own)
    files |= installed("vendor", "1", {"vendor.py": "class Pool: pass"})
    files["app/main.py"] = (MACHINE if is_script else "from shop.machine import Note, Shop") + PROBE
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    done = run(["env", f"PYTHONPATH={tmp_path / 'site-packages'}", sys.executable, "main.py"], tmp_path / "app")
    assert done.returncode == 0, done.stderr
    *stored, of_library = json.loads(done.stdout)
    assert stored == [True] * 3 and "belongs to a library" in of_library
