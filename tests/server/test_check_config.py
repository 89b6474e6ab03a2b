"""What `--check-config` says about the copy of an old class, about edits, and about changed keys."""

import asyncio
import re
import shutil

import pytest

from tests.support.plugin_rollouts import plugin_shop
from tests.support.projects import bank, in_asyncio
from txraft import load_backup
from txraft.admin.cli.raftctl import main
from txraft.config.embedded import as_overrides
from txraft.errors import ConfigError
from txraft.server.assembly import check_new_version
from txraft.server.check_config import check_fit
from txraft.server.plan import make_plan
from txraft.typed.plugin import TypedPlugin

pytestmark = pytest.mark.gate

MODELS = "import dataclasses\n@dataclasses.dataclass\nclass Owner:\n    name: str = ''\n"


def source(version, top="import models", migration=""):
    text = bank("import fees\nself.total += fees.FEE", top, version) + "    owners: list[models.Owner]\n"
    return text + (migration and f"    @migration\n    def convert(self, old: {migration}.Bank) -> None: pass\n")


@pytest.fixture
@in_asyncio
async def check(project, monkeypatch):
    """Version 2 is active, and only the log says so. Returns a function that checks these files."""
    monkeypatch.chdir(project.directory)
    project.write({"models.py": MODELS, "fees.py": "FEE = 1", "bank_v2.py": "", "my.conf": ""})
    project.write({"bank_v2.py": None})
    for version in (1, 2):
        machine = project.load("bank:Bank", {"bank.py": source(version)})
        async with project.serving(machine) as server:
            await server.call(machine.add, 1)
            while server.node.machine.active.schemas[""].version != version:
                await asyncio.sleep(0.01)
            await server.call(machine.add, 1)
            shutil.copytree(project.data_dir, project.directory / f"crashed-{version}")

    def check(files):
        plugin = TypedPlugin(project.load("bank:Bank", files))
        return " ".join(check_fit(make_plan("my.conf", ["data_dir=crashed-2"], plugin), plugin.build({})))

    return check


@pytest.mark.full
def test_the_active_version_and_the_wrong_module_are_named(project, check):
    assert check({}) == ""
    assert check({"fees.py": "FEE = 2"}).startswith("note: the code has changed (in fees), so starting it is a deploy")
    new = {"bank.py": source(3, "import bank_v2, models", "bank_v2")}
    note = check(new | {"bank_v2.py": source(2)})
    assert "version 2 is active, and bank_v2.Bank doesn't match its code: it imports the current fees, whose" in note
    assert "fees, whose copy is missing" in note
    with pytest.raises(
        ConfigError, match=r"Version 2 is active, and .* the current models, whose copy is missing"
    ) as caught:
        check({"fees.py": "FEE = 1", "models.py": MODELS.replace("name", "title")})
    assert "file of version 1" not in str(caught.value)
    assert all("`raftctl copy-code bank:Bank --config my.conf`" in each for each in (note, str(caught.value)))

    project.load("bank:Bank", {"bank.py": source(2), "models.py": MODELS, "bank_v2.py": None})
    assert main(["copy-code", "bank:Bank"]) == 0
    assert check(new | {"fees.py": "FEE = 2"}).startswith("note: version 2 is active, and this class has version 3.")
    assert "doesn't match its code: bank_v2.fees has changed." in check({"bank_v2/fees.py": "FEE = 3"})
    assert "doesn't match its code: the copy of fees is missing" in check({"bank_v2/fees.py": None})


@pytest.mark.full
@in_asyncio
async def test_a_start_after_a_crash_gives_advice_for_the_last_version(project, check):
    for later in sorted(project.directory.glob("crashed-2/snapshots/*"))[1:]:
        later.unlink()
    machine = project.load("bank:Bank", {"bank.py": source(1).replace("owners:", "renamed:")})
    async with project.serving(machine, data_dir="crashed-2") as server:
        assert "the cluster uses version 2" in str(await asyncio.wait_for(server.when_failed(), 60))


ENUM = "import enum\nclass Status(enum.Enum):\n    PAID = enum.auto()\n    SHIPPED = enum.auto()\n"
SHOP = """
import models
from txraft import Machine, command
from txraft.parts import Database

class Shop(Machine):
    db: Database = Database("CREATE TABLE orders (status INTEGER)")

    @command
    def ship(self) -> None:
        self.db.execute("INSERT INTO orders VALUES (?)", (models.Status.SHIPPED,))
"""


def warnings_about(project, files):
    plugin = TypedPlugin(project.load("shop:Shop", files))
    plan = make_plan(None, as_overrides({"data_dir": project.data_dir}), plugin)
    lines = [*check_fit(plan, plugin.build({})), *(f"warning: {each}" for each in check_new_version(plan))]
    return [line.removeprefix("warning: ").partition(". ")[0] for line in lines if line.startswith("warning: ")]


async def serve_once(project, machine, **settings):
    """Start a server, and return why it has stopped; empty if it has run the command `ship`."""
    async with project.serving(machine, **settings) as server:
        call, failure = (asyncio.ensure_future(each) for each in (server.call(machine.ship), server.when_failed()))
        await asyncio.wait([call, failure], timeout=60, return_when=asyncio.FIRST_COMPLETED)
        return str(await asyncio.wait_for(failure, 60)) if not call.done() or call.exception() else ""


FIRST = {"shop.py": SHOP + "    fee: int = 5\n", "models.py": ENUM}
COPY = {"shop_v1.py": FIRST["shop.py"].replace("import models", "import models_v1 as models"), "models_v1.py": ENUM}
MIGRATION = "    version = 2\n    @migration\n    def convert(self, old: shop_v1.Shop) -> None: pass\n"
UNSOUND = {
    "the new initial value of `Shop.fee = 7`": {"shop.py": SHOP + "    fee: int = 7\n"},
    "Shop.convert doesn't refer to that enum": {
        "shop.py": f"import shop_v1\nfrom txraft import migration\n{FIRST['shop.py']}{MIGRATION}",
        "models.py": ENUM.replace("    PAID", "    OPEN = enum.auto()\n    PAID"),
    },
}


@pytest.mark.full
@in_asyncio
@pytest.mark.parametrize("text", UNSOUND, ids=["setting", "migration"])
async def test_an_unsound_edit_is_refused_by_the_check_and_the_server_but_not_in_a_restore(project, text):
    pytest.importorskip("apsw")
    first = {"shop.py": FIRST["shop.py"].replace("import models", "import models as models"), "models.py": ENUM}
    assert await serve_once(project, project.load("shop:Shop", first)) == ""
    [backup] = sorted(project.data_dir.glob("snapshots/*"))[-1:]
    backup = shutil.copy(backup, project.directory)

    async def require_refusal(files):
        with pytest.raises(ConfigError, match=re.escape(text)):
            warnings_about(project, files)
        assert text in await serve_once(project, project.load("shop:Shop"))

    def restore():
        shutil.rmtree(project.data_dir)
        assert main(["restore", backup, "--data-dir", str(project.data_dir), "--server-id", project.server_id]) == 0

    await require_refusal(COPY | UNSOUND[text])
    restore()
    assert warnings_about(project, {}) == []
    assert await serve_once(project, project.load("shop:Shop")) == ""

    restore()
    assert await serve_once(project, project.load("shop:Shop", first)) == ""
    await require_refusal(UNSOUND[text])


NOTES = """
from dataclasses import dataclass
from txraft import Machine, command

@dataclass
class Note:
    text: str = ""

class Shop(Machine):
    notes: list

    @command
    def ship(self) -> None:
        self.notes.append(Note("fragile"))
"""


@in_asyncio
async def test_a_renamed_field_is_refused_in_a_deployment_but_not_in_a_backup(project):
    assert await serve_once(project, project.load("shop:Shop", {"shop.py": NOTES})) == ""
    text = "`Note.body` is new instead of `text`, and would have its default in each stored record"
    text += " (if the fields are unrelated, remove one and add the other in two releases)"
    with pytest.raises(ConfigError) as caught:
        warnings_about(project, {"shop.py": NOTES.replace("text", "body")})
    assert text in str(caught.value)
    assert load_backup(project.load("shop:Shop"), max(project.data_dir.glob("snapshots/*"))).notes[0].body == ""
    assert text in await serve_once(project, project.load("shop:Shop"))


@in_asyncio
async def test_an_edit_to_the_migration_of_the_active_version_is_named(project):
    old = bank("pass", "", 1).replace("Bank", "Shop")

    def with_migration(body):
        new = bank("pass", "import shop_v1", 2).replace("Bank", "Shop")
        return {"shop.py": f"{new}    @migration\n    def convert(self, old: shop_v1.Shop) -> None: {body}\n"}

    async def serve(files):
        machine = project.load("shop:Shop", files)
        async with project.serving(machine) as server:
            await server.call(machine.add, 1)

    await serve({"shop.py": bank("pass", "", 2).replace("Bank", "Shop"), "shop_v1.py": old})
    warning = (
        "Shop.convert is new or has changed, but won't be applied to the data, because version 2 is already active"
    )
    assert warnings_about(project, with_migration("self.total = 5")) == [warning]
    await serve({})
    assert warnings_about(project, with_migration('\n        "Reformatted."\n        self.total=(5)  # again')) == []
    assert warnings_about(project, with_migration("self.total = 6")) == [warning]


@in_asyncio
async def test_a_changed_key_is_named_without_its_values(project):
    source = plugin_shop(members='service_keys = {"shop_token"}', ports="")
    plugin, keys = project.load("shop:Shop", {"shop.py": source}), {"shop_fee": "105", "shop_token": "hunter2"}
    async with project.serving(plugin, **keys) as server:
        while server.node.sessions.comparisons.code is None:
            await asyncio.sleep(0.01)

    def check(**changes):
        overrides = as_overrides({"data_dir": project.data_dir, **keys, **changes})
        return check_fit(make_plan(None, overrides, plugin), plugin.build({}))

    assert check() == check(shop_token="hunter3") == check(shop_port=1) == []
    for name, value in ("shop_fee", "100"), ("shop_fee", None), ("shop_debug", "100"):
        [note] = check(**{name: value})
        assert f"the key {name} has changed" in note and "deployment" in note and "service_keys" in note
        assert "10" not in note
    plugin.service_keys = {"shop_token", "shop_fee"}
    assert check() == [
        "note: the key shop_fee was added to service_keys, so it won't count as code after this deployment"
    ]
