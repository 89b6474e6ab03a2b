"""No edit of a plain class or a model silently loses data, or fails only in a later command."""

import importlib
import re
import shutil
import sys

import pytest

from tests.support.projects import in_asyncio
from tests.support.typed_log import Log
from tests.typed.objects.edited import (
    ITEMS,
    NOTES,
    PRICE,
    TAX,
    VERSION,
    activate,
    digest_of,
    files,
    first_item,
    log_of,
    migrated,
    started,
)
from txraft.config.embedded import as_overrides
from txraft.core.levels import CURRENT
from txraft.errors import ConfigError, WrongVersion
from txraft.server.check_config import check_fit
from txraft.server.plan import make_plan
from txraft.typed.calls.methods import encode_call
from txraft.typed.calls.narrowing import narrow
from txraft.typed.lint.new_fields import require_equal_defaults
from txraft.typed.plugin import TypedPlugin
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.versions.stored_values import classes_of

pytestmark = pytest.mark.full

both_ways = pytest.mark.parametrize("replays", [False, True])


@pytest.fixture
def log(project):
    return log_of(project)


# -- deployments


@both_ways
@pytest.mark.parametrize(
    ("edits", "why"),
    [
        (TAX, r"`Item.tax` is new. Write `version = 2`"),
        ((PRICE, f"{PRICE}; self.tax = 7", *VERSION), r"`Item.tax` is new.*line `tax = 0`"),
        ((PRICE, f"{PRICE}; self.__tax = ''", *VERSION), 'line `__tax = ""`'),
        ((NOTES, f"{NOTES}; self.tags = []\n    tags = []", *VERSION), r"immutable.*`tags = None`"),
        ((NOTES, f"{NOTES}\n    def sell(self): self.sold = 1", *VERSION), r"`Item.sold` is new"),
        (("class Base: pass", "class Base:\n    def pay(self): self.paid = 1", *VERSION), r"`Cart.paid` is new"),
        ((PRICE, "pass", *VERSION), r"`Item.price` is no longer assigned"),
        ((PRICE, "self.cents = price", *VERSION), r"`Item.price` is no longer assigned, and `cents` is new"),
        (("visits", "views", *VERSION), r"`Cart.visits` is no longer assigned"),
        ((NOTES, "self.notes = {}", *VERSION), r"`Item.notes` starts as `dict` instead of `list`"),
        ((NOTES, "self.notes = deque()"), r"`Item.notes` starts as `deque` instead of `list`"),
        (("visits = 0", "pass"), r"`Cart.visits` has lost its default"),
        (("self.owner = owner", "self.owner = owner; self.closed = False"), r"now assigns `Cart.closed`"),
        ((NOTES, f"{NOTES}\n    def __setstate__(self, it): vars(self).update(it)"), r"`Item.__setstate__` is new"),
        (("Cart", "Basket", *VERSION), r"Basket.*migration"),
        (("Item", "Article", *VERSION), r"Item.*migration"),
        (("last: list", "last: deque", *VERSION), r"deque\[int\].*migration"),
        (("prices: dict", "prices: defaultdict", *VERSION), r"defaultdict\[int, int\].*migration"),
        (("prices: dict", "prices: SortedDict", *VERSION), r"SortedDict\[int, int\].*migration"),
        (("class User(BaseModel)", "@dataclass\nclass User", *VERSION), r"User.*migration"),
        (("@dataclass\nclass Note", "class Note(BaseModel)", *VERSION), r"Note.*migration"),
        (("@dataclass\nclass Note", "class Note", *VERSION), r"Note.*migration"),
        (("text: str", "label: str", *VERSION), r"`Tag.label` is new instead of `text`"),
        (("body: str", "title: str", *VERSION), r"`Note.title` is new instead of `body`"),
        (("age: int = 0", "age: int = 0\n    mail: str = ''"), r"version is still 1"),
        (("age: int = 0", "age: int = 0\n    mail: str", *VERSION), r"User.mail.*migration"),
        (("age: int = 0", "years: int = 0", *VERSION), r"User.age.*migration"),
        (("age: int = 0", "age: int = 1", *VERSION), r"User.age = 1.*migration"),
    ],
)
def test_an_edit_that_would_damage_stored_objects_is_refused(project, log, edits, why, replays):
    if replays and "now assigns" in why:
        pytest.skip("A replay gives each object the attribute, so only the leader's snapshot shows the fault.")
    with pytest.raises(WrongVersion, match=f"(?s){why}"):
        started(project, log, *edits, replays=replays)


HELPER = "def fill(item, price): item.price = price\nclass Item:"


@both_ways
@pytest.mark.parametrize(
    "edits",
    [
        (*TAX, *VERSION),
        (NOTES, f"{NOTES}\n    def gross(self): return 2 * self.price"),
        (NOTES, "self.notes = list()"),
        (PRICE, "fill(self, price)", "class Item:", HELPER),
        (PRICE, "self.fill(price)", NOTES, f"{NOTES}\n    def fill(self, price): {PRICE}"),
        ("self.owner = owner", "super().__init__(owner)", ": pass", ":\n    def __init__(self, it): self.owner = it"),
        (NOTES, f"{NOTES}\n    def sell(self): self.sold = getattr(self, 'sold', 0) + 1", *VERSION),
        ("def close(self): self.closed = True", "pass"),
        ("class Item:", "class Item:\n    __slots__ = 'price', 'cart', 'notes'"),
        ("self.host", "self.server"),
        ("Mailer", "Sender"),
        ("name: str", "name: str = Field(min_length=5)"),
        ("age: int = 0", "age: int = 0\n    @field_validator('name')\n    def v(cls, name): raise ValueError"),
        ("name: str", "name: str\n    mail: str = ''", *VERSION),
        ('text: str = ""', "text: str = ''\n    size: int = 0", *VERSION),
    ],
)
def test_a_harmless_edit_is_accepted_and_the_old_code_reads_its_snapshot(project, log, edits, replays):
    replica = started(project, log, *edits, replays=replays)
    assert [*replica.machine.users[0].model_dump()] == [*type(replica.machine.users[0]).model_fields]
    assert replays or digest_of(replica) == log.digest
    log.chunks = replica.snapshot()
    assert first_item(started(project, log)).price == 3


@pytest.mark.parametrize("edits", [TAX, (PRICE, "self.cents = price"), (NOTES, "self.notes = {}"), ("Item", "Article")])
def test_any_edit_is_accepted_while_no_object_is_stored(project, edits):
    started(project, log_of(project, names=()), *edits)


def test_a_release_goes_back_to_its_old_methods_with_its_new_declarations(project, log):
    activate(log, started(project, log, *TAX, *VERSION))
    log.call(type(log.replica.machine).add, {"name": "cy"})
    log.chunks = log.replica.snapshot()
    with pytest.raises(WrongVersion, match=r"`Item.tax` is no longer assigned"):
        started(project, log, *VERSION)
    activate(log, back := started(project, log, *TAX[2:], *VERSION))
    assert [each.items[0].tax for each in back.machine.carts.values()] == [0, 0, 7]
    started(project, log, *TAX, *VERSION)


def test_the_advice_for_a_mutable_value_works(project, log):
    added = NOTES, f"{NOTES}; self.tags = []", *VERSION
    with pytest.raises(WrongVersion) as caught:
        started(project, log, *added)
    line, test = re.search(r"the line `(.*?)`.* finds `(.*?)`", str(caught.value)).groups()
    method = f"def tag(self):\n        if {test}: self.tags = []\n        self.tags.append(1)"
    replica = started(project, log, *added, "class Item:", f"class Item:\n    {line}\n    {method}")
    first_item(replica).tag()
    assert [each.items[0].tags for each in replica.machine.carts.values()] == [[1], None]


def test_a_backup_is_refused_only_if_its_objects_would_fail(project, log):
    started(project, log, *TAX, is_restore=True)
    started(project, log, PRICE, "pass", is_restore=True)
    for edit in (PRICE, f"{PRICE}; self.tax = 7"), (NOTES, "self.notes = {}"):
        with pytest.raises(WrongVersion, match=r"`Item\."):
            started(project, log, *edit, is_restore=True)


@both_ways
def test_a_model_gains_a_private_attribute(project, log, replays):
    replica = started(project, log, "age: int = 0", "age: int = 0\n    _seen: int = 4", replays=replays)
    assert replica.machine.users[0]._seen == 4


@pytest.mark.parametrize("after", ["age: int = 0", 'text: str = ""', 'body: str = ""'])
def test_a_new_field_may_not_have_a_random_default(project, log, after):
    maker = "field" if after.startswith("body") else "Field"
    edits = after, f"{after}\n    id: uuid.UUID = {maker}(default_factory=uuid.uuid4)", *VERSION
    shop = project.load("shop:Shop", files(*edits, "import dataclass", "import dataclass, field; import uuid"))
    with pytest.raises(WrongVersion, match=r"\.id is new"):
        require_equal_defaults(shop, log.replica.active.schemas)


def test_a_newer_client_keeps_a_field_unset(project, log):
    shop = project.load("shop:Shop", files("age: int = 0", "age: int = 0\n    mail: str = ''", *VERSION))
    log.append(narrow(shop.add, encode_call(shop.add, ({"name": "cy"},), {}), log.replica.active_methods()))
    assert log.replica.machine.users[-1].model_dump(exclude_unset=True) == {"name": "cy"}


# -- what may be stored


@both_ways
def test_a_class_moves_beside_a_namesake_and_keeps_its_name_until_the_switch(project, replays):
    other = "from .items", "from . import stock\nfrom .items"
    log = log_of(project, *other, more={"shop/stock.py": ITEMS})
    goods = {"shop/goods.py": ITEMS}
    moved = started(project, log, *other, ".items import", ".goods import", more=goods, replays=replays)
    assert type(first_item(moved)).__module__ == "shop.goods" and digest_of(moved) == log.digest
    log.chunks = moved.snapshot()
    assert type(first_item(started(project, log, *other))).__module__ == "shop.items"


def test_a_stored_object_never_becomes_a_namesake_of_its_deleted_class(project):
    log = log_of(project, "from .items", "from . import stock\nfrom .items", more={"shop/stock.py": ITEMS})
    with pytest.raises(WrongVersion, match=r"shop\.items:Item"):
        started(project, log, ".items import", ".stock import")


def test_a_stored_record_never_becomes_a_namesake_of_its_renamed_class(project):
    def edits(name):
        own = f"{record.format(name)}class Shop(Machine):\n    slip: Any = {name}()"
        return "class Shop(Machine):", own, "class Item:", f"{record.format('Slip')}class Item:"

    record = "from dataclasses import dataclass\n@dataclass\nclass {}:\n    cents: int = 5\n"
    log = log_of(project, *edits("Slip"))
    with pytest.raises(WrongVersion, match="has a Slip, and Shop has no such class"):
        started(project, log, *edits("Memo"))


def test_a_module_that_only_the_program_has_imported_is_not_recorded(project):
    edits = "from typing", "from lib import rules\nfrom typing"
    more = {"lib/__init__.py": "", "lib/rules.py": "class Rule: pass", "lib/web.py": "class Page: pass"}
    shop = project.load("shop:Shop", files(*edits) | more)
    importlib.import_module("lib.web")
    assert [name for name in classes_of(shop) if name.startswith("lib")] == ["lib.rules:Rule"]


def test_a_standby_stores_no_class_that_the_active_code_is_missing(project, log):
    replica = started(project, log, "class Item:", "class Gift: pass\nclass Item:")
    first_item(replica).notes.append(sys.modules["shop.items"].Gift())
    with pytest.raises(ValueError, match="the active code doesn't have its class"):
        replica.snapshot()
    activate(log, replica)


def test_the_old_code_skips_a_new_field_with_a_new_class(project, log):
    old = "class User(BaseModel)", "@dataclass\nclass Stock:\n    size: int = 0\nclass User(BaseModel)"
    old += "Cart, User", "Cart, Stock, User", "    last:", "    stock: Stock = Stock()\n    last:"
    field = "size: int = 0\n    pool: Pool = field(default_factory=Pool)"
    new = "size: int = 0", field, "import dataclass", "import dataclass, field\nclass Pool: pass", *VERSION
    log = log_of(project, *old)
    log.chunks = started(project, log, *old, *new).snapshot()
    assert vars(started(project, log, *old).machine.stock) == {"size": 0}


def test_a_class_that_only_a_function_imports_is_never_stored(project):
    lazy = "def visit(self)", "def load(self): from . import late; return late.Item(1, None)\n    def visit(self)"
    log = log_of(project, *lazy, more={"shop/late.py": ITEMS})
    first_item(log.replica).notes.append(log.replica.machine.carts["ann"].load())
    with pytest.raises(ValueError, match=r"import shop\.late at the top"):
        log.replica.snapshot()
    # A process that has imported that module earlier must record the same classes.
    project.forget()
    __import__("shop.late")
    assert log.replayed(sys.modules["shop"].Shop).next_upgrade(CURRENT, True) is None


NOTEBOOK = """
from typing import Any
from txraft import Machine, command
import pages

class Outer:
    class Inner:
        def __init__(self): self.page = pages.Page()

class Notebook(Machine):
    notes: dict[str, Any]

    @command
    def add(self) -> None:
        self.notes["it"] = Outer.Inner()
"""


@pytest.mark.parametrize(("level", "problem"), [(CURRENT, ""), (CURRENT - 1, "raise the class's `version`")])
def test_a_plain_object_under_any_is_stored_once_commands_are_transactions(project, level, problem):
    notebook = project.load("notebook:Notebook", {"notebook.py": NOTEBOOK, "pages.py": "class Page: pass"})
    (log := Log.of_level(level, notebook)).call(notebook.add)
    if problem:
        with pytest.raises(ValueError, match=problem):
            log.replica.snapshot()
        return
    (replica := TypedStateMachine(notebook)).restore(log.replica.snapshot())
    assert type(replica.machine.notes["it"].page) is sys.modules["pages"].Page


# -- migrations


CARTS = "self.carts, self.ranks, self.recent = old.carts, old.ranks, old.recent"
IN_PLACE = "for it in old.carts.values(): {}\n        " + CARTS
ALL = "carts", "ranks", "recent"
CENTS = PRICE, "self.cents = 100 * price"


@pytest.mark.parametrize(
    ("edits", "body", "drop", "expected"),
    [
        (TAX, "pass", (), {"price": 3, "tax": 0}),
        ((".items import", ".goods import"), "pass", (), {"price": 3}),
        (CENTS, IN_PLACE.format("[i] = it.items; i.cents = 100 * i.price; del i.price"), ALL, {"cents": 300}),
        ((NOTES, "self.notes = {}"), IN_PLACE.format("it.items[0].notes = {}"), ALL, {"price": 3, "notes": {}}),
        (("owner", "name"), IN_PLACE.format("it.name = it.owner; del it.owner"), (), {"price": 3}),
        (("Item", "Article"), IN_PLACE.format("it.items = [models.Article(3, it)]"), ALL, {"price": 3}),
    ],
)
def test_a_migration_keeps_cycles_and_shared_objects(project, log, edits, body, drop, expected):
    project.write({"shop/goods.py": ITEMS})
    assert migrated(project, log, *edits, body=body, drop=drop) == ""
    log.chunks = log.replica.snapshot()
    assert b"shop_v1" not in b"".join(log.chunks)
    later = *edits, *VERSION, "version = 2", "version = 2\n    migrated_from = 1"
    for replica in log.replica, log.replayed(type(log.replica.machine)), started(project, log, *later):
        shop, attributes = replica.machine, {**vars(first_item(replica))}
        assert attributes.pop("cart") is shop.carts["ann"] is shop.ranks[-1] is shop.recent[0]
        assert attributes == {"notes": []} | expected
        kinds = map(type, (shop.carts["ann"], shop.carts["ann"].tag, shop.users[0], first_item(replica)))
        assert {each.__module__.partition(".")[0] for each in kinds} == {"shop"}
        assert ([*shop.ranks], shop.recent.maxlen, shop.users[0].model_fields_set) == ([-2, -1], 2, {"name"})


@pytest.mark.parametrize(
    ("edits", "body", "drop", "problem"),
    [
        (CENTS, "pass", (), "`Item.price` is no longer assigned.*name the attribute in `drop`"),
        (CENTS, CARTS, ALL, "`Item.price` is no longer assigned.*convert it in Shop.convert"),
        ((PRICE, f"{PRICE}; self.tax = 7"), CARTS, ALL, "`Item.tax` is new"),
        ((NOTES, "self.notes = {}"), CARTS, ALL, "`Item.notes` starts as `dict`"),
        (("Item", "Article"), "pass", (), "has no class Item"),
        (("owner", "name"), "pass", (), "would lose old.carts"),
        (("text: str", "label: str"), "pass", (), "doesn't fit shop.models.Tag"),
        (("@dataclass\nclass Note", "class Note(BaseModel)"), "pass", (), "doesn't fit shop.models.Note"),
        (("@dataclass\nclass Note", "class Note"), "pass", (), "doesn't fit shop.models.Note"),
        (("class User(BaseModel)", "@dataclass\nclass User"), "pass", (), "would lose old.users"),
        (("last: list", "last: deque"), "pass", (), "would lose old.last"),
    ],
)
def test_a_migration_fails_if_it_leaves_an_object_unconverted(project, log, edits, body, drop, problem):
    assert re.search(problem, migrated(project, log, *edits, body=body, drop=drop))


# -- `--check-config`


@in_asyncio
async def test_check_config_judges_the_objects_of_the_snapshot_and_of_the_log(project):
    shop = project.load("shop:Shop", files())
    async with project.serving(shop) as server:
        await server.call(shop.add, {"name": "ann"})
        shutil.copytree(project.data_dir, crashed := project.directory / "crashed")

    def check(data_dir, *edits):
        plugin = TypedPlugin(project.load("shop:Shop", files(*edits)))
        return check_fit(make_plan(None, as_overrides({"data_dir": data_dir}), plugin), plugin.build({}))

    for data_dir in crashed, project.data_dir:
        for edits in TAX, CENTS, ("Item", "Article"), (NOTES, "self.notes = {}"), ("text: str", "label: str"):
            with pytest.raises(ConfigError, match=r"Item|Tag"):
                check(data_dir, *edits)
        for edits in (*TAX, *VERSION), ("self.host", "self.server"), ("Mailer", "Sender"):
            assert all(line.startswith("note: ") for line in check(data_dir, *edits))


def test_a_changed_secret_default_is_refused_without_showing_it(project):
    def with_token(text):
        fields = f"age: int = 0\n    token: SecretStr = SecretStr('{text}')\n    site: HttpUrl = HttpUrl('http://a.b')"
        return "age: int = 0", fields, "import BaseModel,", "import BaseModel, HttpUrl, SecretStr,"

    log = log_of(project, *with_token("sesame"))
    started(project, log, *with_token("sesame"))
    with pytest.raises(WrongVersion, match=r"User\.token") as caught:
        started(project, log, *with_token("sesame 2"), *VERSION)
    assert "sesame" not in str(caught.value)
