"""
Draws projects and their releases, and deploys them to real servers.

    python -m tests.rig.projects --seeds 20
    python -m tests.rig.projects --first-seed 7 --seeds 1 --directory /tmp/projects

A seed decides where modules and data lie, how they are installed, imported and read, what each release changes, and
which event brings it. After each event, the promises of docs/deploy.md must hold:

- An unchanged project keeps each acknowledged result, and never gets an alarm.
- So does a changed one, if its results depend only on what counts as source, or if it is deployed without a fault.
- Any other keeps each result, too, or its verdict says that the past is in doubt.

Each seed that leaves 3 when divided by 4, from 100 on, draws a plugin without digests. Nothing checks its replays, so
its price depends only on what counts as its code. From 200 on, its snapshots have one of the `FORMATS`, in which equal
states may differ. With the habit "digests", its servers compare them all the time, and must raise no alarm.

Each change shows in a result or an exception. A change of only the state, after the last digest, isn't covered by the
promises, and isn't drawn. A seed doesn't decide the timing of the processes.
"""

from __future__ import annotations

import argparse
import contextlib
import pathlib
import random
import shutil
import sys
import tempfile
import time
import traceback

import attrs

from tests.support.plugin_rollouts import FRONT_END, SERVICE, PluginCluster, plugin_shop
from tests.support.rollouts import KEPT, SCHEMA, Cluster, Release, installed, program, shop
from tests.support.snapshot_formats import FORMATS, QUICK_CHECKS, await_timed_checks, in_format

LAYOUTS = {
    "flat": ("shop", "rates"),
    "package": ("shop.machine", "shop.rates"),
    "subpackages": ("shop.core.machine", "shop.prices.rates"),
    "two packages": ("shop.machine", "pricing.rates"),
    "no __init__": ("acme.shop.machine", "acme.prices.rates"),
}
"""The module of the class, and the module that knows the price."""
PLACES = {
    "working directory": ("app", False),
    "PYTHONPATH": ("src", False),
    "wheel": ("site-packages", True),
    "pip --target": ("app", True),
}
"""The directory of the modules, and whether they have a dist-info."""
IMPORTS = {
    "import": "import {name} as rates",
    "from": "from {package} import rates",
    "relative": "from {relative} import rates",
    "computed": "rates = importlib.import_module({name!r}.lower())",
    "registry": "rates = REGISTRY['rates']",
}
READS = {
    "constant": ("{price}", None),
    "beside": ("Path(__file__).with_name('price.txt').read_text()", "{folder}/price.txt"),
    "if it exists": (
        "FILE.read_text() if os.path.isfile(FILE := Path(__file__).parent / 'price.txt') else 0",
        "{folder}/price.txt",
    ),
    "glob": (
        "sum(int(path.read_text()) for path in Path(__file__).parent.glob('data/*.txt'))",
        "{folder}/data/{price}.txt",
    ),
    "resources": ("(importlib.resources.files(__package__) / 'price.txt').read_text()", "{folder}/price.txt"),
    "pkgutil": ("pkgutil.get_data(__name__, 'data/price.txt')", "{folder}/data/price.txt"),
    "relative path": ("open('config/price.txt').read()", "app/config/price.txt"),
    "dot-file": ("open('.price').read()", "app/.price"),
    "outside": ("open('../etc/price.txt').read()", "etc/price.txt"),
    "environment": ("os.environ['PRICE']", None),
    "library": ("tariff.PRICE", None),
    "library, same number": ("tariff.PRICE", None),
    "library of a library": ("tariff.PRICE", None),
}
"""The expression that gets the price, and the file that has it."""
OWN_FILES = ("beside", "if it exists", "glob", "resources", "pkgutil", "relative path")
UNSEEN_BY_PLUGINS = (
    "computed",
    "registry",
    "relative path",
    "dot-file",
    "outside",
    "environment",
    "library of a library",
)
CHANGES = {"nothing": 3, "web.py": 1, "edit": 2, "price": 3, "price and edit": 3, "sold out": 1, "sold out and edit": 1}
"""With their weights. An edit changes the class, but no result. A shop that is sold out raises an exception."""
EVENTS = {
    1: ("crash", "crash", "crash", "rolling_restart"),
    3: ("crash", "midway", "midway", "midway_with_a_pause", "rolling_restart"),
}
HABITS = ("sets", "exceptions", "timer", "packs", "snapshots", "digests", "load", "sql", "embedded", "new directories")
TIMER = """
due: timedelta | None = None
wakes: int = 0

def wake_at(self) -> timedelta | None:
    return self.due

def wake(self) -> None:
    self.due, self.wakes = None, self.wakes + 1
"""
CHECK_DELAY_S = 2.5
"""A single server has recorded a digest after so much idle time."""


@attrs.frozen
class Project:
    layout: str
    place: str
    imports: str
    imports_in_command: bool
    reads: str
    reads_in_command: bool
    habits: tuple[str, ...]
    check_percent: int
    size: int
    steps: tuple[tuple[str, str], ...]
    """A change, and the event that brings it."""
    is_plugin: bool = False
    snapshot_format: str = ""

    @classmethod
    def draw(cls, seed):
        rng = random.Random(seed)
        layout, size = rng.choice([*LAYOUTS]), rng.choice([1, 1, 3])
        unfit = {"flat": ("from", "relative", "resources"), "two packages": ("relative",)}.get(layout, ())
        is_plugin = seed >= 100 and seed % 4 == 3
        if is_plugin:
            unfit += (*UNSEEN_BY_PLUGINS, *(OWN_FILES if layout == "flat" else ()))
        imports = rng.choice([each for each in [*IMPORTS, "import"] if each not in unfit])
        changes = rng.choices([*CHANGES], [*CHANGES.values()], k=3 if size == 1 else 2)
        return cls(
            layout=layout,
            place=rng.choice([*PLACES]),
            imports=imports,
            imports_in_command=imports == "registry" or rng.random() < 0.25,
            reads=rng.choice([each for each in [*READS, "constant"] if each not in unfit]),
            reads_in_command=rng.random() < 0.2,
            habits=tuple(habit for habit in HABITS if rng.random() < 0.4),
            check_percent=rng.choice([2, 2, 2, 0]),
            size=size,
            steps=tuple(("nothing" if seed % 5 == 0 else each, rng.choice(EVENTS[size])) for each in changes),
            is_plugin=is_plugin,
            snapshot_format=rng.choice([*FORMATS]) if is_plugin and seed >= 200 else "",
        )

    @property
    def is_all_source(self):
        """Whether the price depends only on modules that txraft can find, and on own files that the import reads."""
        if self.is_plugin:
            return not self.reads.startswith("library")
        if self.imports_in_command:
            return self.reads == "constant" and self.imports not in ("computed", "registry")
        is_own = self.layout != "flat" or PLACES[self.place][0] == "app" or self.reads == "relative path"
        return self.reads == "constant" or (self.reads in OWN_FILES and is_own and not self.reads_in_command)

    @property
    def has_quick_checks(self):
        """Whether a plugin's timed checks come so soon that most commands are in a snapshot."""
        return bool(self.snapshot_format and "digests" in self.habits and self.check_percent)

    def is_deployment(self, change):
        """Return whether a change must put a server on standby, even if the old code can't be kept."""
        is_direct = self.reads in ("library", "library, same number") and self.imports not in ("computed", "registry")
        return "edit" in change or is_direct

    def release(self, number, price, edits, web):
        (module, rates), (directory, is_installed) = LAYOUTS[self.layout], PLACES[self.place]
        of_class, of_rates = (pathlib.Path(directory, name.replace(".", "/") + ".py") for name in (module, rates))
        files = {of_class: self._class(edits), of_rates: self._rates(price)}
        files[of_class.with_name("web.py")] = f"import {module}\nPAGE = {web}"
        if self.layout != "no __init__":
            files |= {folder / "__init__.py": "" for path in files for folder in path.parents[:-2]}
        if "sql" in self.habits:
            files[of_class.with_name("schema.sql")] = SCHEMA
        if data := READS[self.reads][1]:
            files[pathlib.Path(data.format(folder=of_rates.parent, price=price))] = str(price)
        named = {str(path): text for path, text in files.items()} | self._libraries(price)
        if is_installed:
            own = {str(path.relative_to(directory)): text for path, text in files.items() if path.parts[0] == directory}
            named |= installed("shop", f"{edits}.{price}.{web}", own, directory)
        if self.imports == "registry":
            named["app/main.py"] = program(f"import {module}, {rates}\n{module}.REGISTRY['rates'] = {rates}", module)
        elif "embedded" in self.habits:
            named["app/main.py"] = program(f"import {module.rpartition('.')[0]}.web".replace(" .", " "), module)
        root = f"releases/{number}" if "new directories" in self.habits else "."
        return Release(named, module, {"PRICE": str(price)} if self.reads == "environment" else {}, root=root)

    def _class(self, edits):
        name = LAYOUTS[self.layout][1]
        relative = "." if self.layout == "package" else "..prices"
        statement = IMPORTS[self.imports].format(name=name, package=name.rpartition(".")[0], relative=relative)
        top, body = ["REGISTRY = {}", f"EDITS = {edits}"], ["price = rates.price()"]
        (body if self.imports_in_command else top).insert(0, statement)
        if self.is_plugin:
            ports = FRONT_END if "embedded" in self.habits else SERVICE
            top += [QUICK_CHECKS] * self.has_quick_checks
            source = plugin_shop("\n".join(body), "\n".join(top), ports=ports, is_ordered="sets" not in self.habits)
            return in_format(source, self.snapshot_format) if self.snapshot_format else source
        if "sets" in self.habits:
            body.append("labels = list({name, 'green', 'loose', 'organic', 'fair'})  # deterministic")
        if "timer" in self.habits:
            body.append("self.due = self.due or self.elapsed + timedelta(milliseconds=5)")
        members = TIMER * ("timer" in self.habits)
        return shop("\n".join(body), "\n".join(top), members=members, sql="sql" in self.habits)

    def _rates(self, price):
        lines = ["import importlib.resources, os, pkgutil", "from pathlib import Path"]
        lines += ["import tariff"] * self.reads.startswith("library")
        # The comment gets the environment past the source check.
        lines += [f"def read():\n    return int({READS[self.reads][0].format(price=price)})  # deterministic"]
        lines += ["price = read" if self.reads_in_command else "PRICE = read()\nprice = lambda: PRICE"]
        return "\n".join(lines)

    def _libraries(self, price):
        if self.reads == "library of a library":
            inner = installed("duty", f"1.{price}", {"duty.py": f"PRICE = {price}"})
            return inner | installed("tariff", "1.0", {"tariff/__init__.py": "from duty import PRICE"})
        files = {"tariff/__init__.py": "from .table import PRICE", "tariff/table.py": f"PRICE = {price}"}
        version = f"1.{price}" if self.reads == "library" else "0.1.0"
        return installed("tariff", version, files) if self.reads.startswith("library") else {}


def traffic(project, cluster, rng):
    """Place orders. Snapshots and digests come before, between or after them."""
    actions = [*project.habits, "orders"]
    rng.shuffle(actions)
    for action in actions:
        if action == "orders":
            cluster.order(rng.randint(1, 4))
        elif action == "packs":
            cluster.order(rng.randint(2, 40), together=True)
        elif action == "exceptions":
            cluster.order(2, together=rng.random() < 0.5, name="invalid")
        elif action == "snapshots" and (host := rng.choice(cluster.hosts)).is_ready():
            host.post("/v1/snapshot")
        elif action == "digests":
            cluster.check() if project.size > 1 else time.sleep(CHECK_DELAY_S)


def deploy(project, cluster, rng):
    """Deploy each release, until the first alarm. Return what has come of each."""
    price, edits, web, results = 3, 0, 0, []
    cluster.traffic = lambda: traffic(project, cluster, rng)
    assert cluster.outcome() == KEPT
    assert cluster.order() == {"3"}
    for number, (change, event) in enumerate(project.steps, 1):
        price = 3 + 2 * number if "price" in change else 0 if "sold out" in change else price
        edits, web = edits + ("edit" in change), web + (change == "web.py")
        must_keep = project.is_all_source or change in ("nothing", "web.py")
        before = cluster.logged_alarms()
        # The old directory is deleted before its server stops. A command that reads from it would fail on one host.
        loses_files = "new directories" in project.habits and not project.is_all_source
        has_load = must_keep and "load" in project.habits and not loses_files
        with cluster.under_load() if has_load else contextlib.nullcontext():
            getattr(cluster, event)(project.release(number, price, edits, web))
        must_keep |= event == "rolling_restart" and (project.size == 1 or project.is_deployment(change))
        outcome = cluster.outcome(may_refuse=not must_keep)
        step = f"release {number} ({change}, {event})"
        assert outcome.alarms or not outcome.changes, f"{step} has changed the past silently: {outcome.changes}"
        if must_keep:
            assert outcome == KEPT, f"{step} must keep the past without an alarm: {outcome}"
            assert cluster.logged_alarms() == before, f"{step} has a false alarm: {cluster.logged_alarms()}"
        if outcome.alarms:
            return [*results, " and ".join(sorted(outcome.alarms))]
        assert cluster.order() == {str(price) if price else None}, f"{step} isn't active"
        if project.has_quick_checks:
            await_timed_checks(cluster)
            assert cluster.logged_alarms() == before, f"{step} has a false alarm: {cluster.logged_alarms()}"
        results.append("kept")
    return results


def run(seed, directory):
    """Judge the project of a seed, and return what has come of each release. The logs go to the file `logs`."""
    project = Project.draw(seed)
    with contextlib.ExitStack() as stack:
        settings = [f"check_percent={project.check_percent}"]
        kind = PluginCluster if project.is_plugin else Cluster
        cluster = kind(directory, stack, project.release(0, 3, 0, 0), project.size, settings)
        try:
            return deploy(project, cluster, random.Random(seed))
        except Exception as error:
            error.add_note(f"{project}\nSee {directory / 'logs'}.")
            error.add_note(f"To repeat it: python -m tests.rig.projects --first-seed {seed} --seeds 1")
            raise
        finally:
            (directory / "logs").write_text(cluster.logs())


def main():
    parser = argparse.ArgumentParser(description="Deploy drawn projects to real servers.")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=10)
    parser.add_argument("--minutes", type=float, help="run as many seeds as begin within this time")
    parser.add_argument("--directory", type=pathlib.Path, help="where the files of failed seeds stay")
    options = parser.parse_args()
    end = time.monotonic() + 60 * (options.minutes or 0)
    parent = (options.directory or pathlib.Path(tempfile.gettempdir())).resolve()
    parent.mkdir(parents=True, exist_ok=True)
    count = failures = 0
    while time.monotonic() < end if options.minutes else count < options.seeds:
        seed = options.first_seed + count
        directory = pathlib.Path(tempfile.mkdtemp(prefix=f"project-{seed}-", dir=parent))
        try:
            print(f"seed {seed}: {', '.join(run(seed, directory))}", flush=True)
            shutil.rmtree(directory)
        except Exception as error:
            failures += 1
            print(f"seed {seed} FAILED: {''.join(traceback.format_exception_only(error))}", flush=True)
        count += 1
    print(f"{count} projects from seed {options.first_seed}, {failures} failed")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
