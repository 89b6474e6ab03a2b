"""After each edit of a type, a stored value keeps its meaning, or the deployment is refused or warned of by name."""

import pytest

from tests.support.edits import EDITS
from tests.support.typed_log import Log
from txraft.core.levels import CURRENT, Feature, Level
from txraft.errors import WrongVersion
from txraft.typed.replica.chunks import heads
from txraft.typed.replica.offline_checks import require_fit
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.versions.migration import lineage_of
from txraft.typed.versions.stored_values import (
    MEANINGS,
    UNMIGRATED,
    recorded_in,
    require_same_meaning,
    warnings_on_stored_values,
)

SHOP = """\
from dataclasses import dataclass
from typing import Any
import models
from models import *
from txraft import Machine, command, migration, query
from txraft.parts import Database, Jobs
{top}

class Shop(Machine):
    version = {version}
    {attribute}

    @command
    def store(self) -> None:
        value = models.shared()
        {store}

    @query
    def has_it(self) -> bool:
        value = models.shared()
        return {compare}
{members}
"""
ROW = "@dataclass\nclass Row:\n    value: models.Edited"
SUBCLASS = "@dataclass\nclass Base:\n    pass\n\n@dataclass\nclass Sub(Base):\n    value: models.Edited"
TABLE = 'db: Database = Database("CREATE TABLE t (value)")', 'self.db.execute("INSERT INTO t VALUES (?)", (value,))'
OLD_PUT = "self.jobs.put(0); self.jobs._jobs[1].payload = value"  # Earlier revisions accept any payload.
PLACES = {
    "a row read with into": (ROW, *TABLE, 'self.db.execute("SELECT value FROM t", into=Row) == [Row(value)]'),
    "a row found by its value": ("", *TABLE, 'bool(self.db.execute("SELECT 1 FROM t WHERE value = ?", (value,)))'),
    "dict[str, Any]": ("", "kept: dict[str, Any]", "self.kept['it'] = value", "same(self.kept['it'], value)"),
    "a bare list": ("", "kept: list", "self.kept.append(value)", "same(self.kept[0], value)"),
    "a subclass": (SUBCLASS, "kept: list[Base]", "self.kept.append(Sub(value))", "same(self.kept[0].value, value)"),
    "Jobs[Any]": ("", "jobs: Jobs[Any]", OLD_PUT, "same(self.jobs._jobs[1].payload, value)"),
    "an annotated attribute": ("", "kept: list[models.Edited]", "self.kept.append(value)", "self.kept == [value]"),
}
SAME = "def same(stored, value):\n    return stored == value and repr(stored).count('=') == repr(value).count('=')\n"
IN_COLUMNS = {"enum", "flag", "literal", "union"}


def shop(place="dict[str, Any]", version=1, top="", members=""):
    classes, attribute, store, compare = PLACES[place]
    top = f"{top}\n{classes}\n{SAME}"
    return SHOP.format(top=top, version=version, attribute=attribute, store=store, compare=compare, members=members)


def stored_by(machine):
    log = Log(machine)
    log.call(machine.store)
    return log


def restored(machine, log):
    """Return a `Log` of this class that starts from a snapshot of `log`."""
    other = Log(machine)
    other.replica, other.entries = TypedStateMachine(machine), [*log.entries]
    other.replica.restore(log.replica.snapshot())
    return other


def deployed(machine, log):
    """Like `restored`, and then append what a leader with this class would."""
    log = restored(machine, log)
    assert (log.replica.class_refusal, log.replica.meaning_refusal) == ("", "")
    if (upgrade := next_upgrade(log)) is not None:
        log.append(upgrade)
    assert next_upgrade(log) is None
    return log


def edit_refusal(log, is_active=False, is_restore=False):
    try:
        log.replica.require_sound_edit(is_active, is_restore)
    except WrongVersion as error:
        return str(error)
    return ""


def next_upgrade(log):
    return log.replica.next_upgrade(Feature.EXACT_TYPED_STATE, True)


@pytest.fixture(autouse=True)
def with_sqlite():
    pytest.importorskip("apsw")


CASES = [(edit, place) for edit in EDITS for place in PLACES if "row" not in place or edit.family in IN_COLUMNS]


@pytest.mark.full
@pytest.mark.parametrize(("edit", "place"), CASES, ids=str)
def test_a_stored_value_keeps_its_meaning_unless_the_edit_is_named(project, edit, place):
    old = project.load("shop:Shop", {"shop.py": shop(place), "models.py": edit.old.source})
    log = stored_by(old)
    assert log.ask(old.has_it)
    snapshot, is_annotated = log.replica.snapshot(), place == "an annotated attribute"

    new = project.load("shop:Shop", {"shop.py": shop(place, 1 + is_annotated), "models.py": edit.new.source})
    log.replica = TypedStateMachine(new)
    try:
        # As `--check-config` does, judge the class before loading a value that it may be unable to read.
        require_fit(new, snapshot[0], [])
        schemas = heads.decode(snapshot[0]).in_force.schemas
        require_same_meaning(lineage_of(new), schemas)
        complaint = " ".join(warnings_on_stored_values(lineage_of(new), schemas))
    except WrongVersion as error:
        complaint = str(error)

    if not complaint:
        log.replica.restore(snapshot)
        complaint = edit_refusal(log)
    if complaint:
        assert "Edited" in complaint and (is_annotated or not edit.is_harmless)
    else:
        assert log.ask(new.has_it)


def enum(members, name="Edited", base="Enum"):
    lines = "".join(f"    {each if '=' in each else each + ' = auto()'}\n" for each in members.split())
    return f"from enum import *\nclass {name}({base}):\n{lines}def shared():\n    return {name}.PAID\n"


@pytest.fixture
def release(project):
    def load(models, *arguments, **named):
        return project.load("shop:Shop", {"shop.py": shop(*arguments, **named), "models.py": models})

    return load


def test_the_refusal_names_the_members_and_the_easy_remedy_first(release):
    log = stored_by(release(enum("OPEN PAID")))
    assert restored(release(enum("DRAFT OPEN PAID")), log).replica.meaning_refusal == (
        "stored values could change their meaning: the value of `Edited.OPEN` now belongs to `Edited.DRAFT`; the value "
        "of `Edited.PAID` now belongs to `Edited.OPEN`. It is enough to add new members at the end, or to keep the old "
        "values explicitly, and to keep a tuple's fields in their order. If an enum only holds settings, and nothing "
        "stores it, replace it with plain constants. Otherwise write a migration, which must "
        "convert the stored values itself: get the old class with `raftctl copy-code shop:Shop --config RAFT_CONF`; "
        "see docs/deploy.md#change-an-enum-or-a-named-tuple"
    )


@pytest.mark.parametrize(
    ("old", "new", "is_refused"),
    [
        ("OPEN PAID LOST", "OPEN LOST PAID", True),
        ("OPEN=1 PAID=2", "PAID=1", True),
        ("OPEN=1 PAID=2", "NEW=1 PAID=2 OPEN=3", True),
        ("LIMIT=10 PAID=2", "LIMIT=20 PAID=2", False),
        ("OPEN=1 PAID=2", "NEW=1 PAID=2 OPEN=1", False),
        ("OPEN=1 NEW=1 PAID=2", "OPEN=1 NEW=3 PAID=2", False),
        ("OPEN=(1,2) PAID=(3,4)", "OPEN=(3,4) PAID=(1,2)", False),
    ],
)
def test_only_a_value_that_passes_to_a_different_member_is_refused(release, old, new, is_refused):
    log = Log(release(enum(old)))
    assert bool(restored(release(enum(new)), log).replica.meaning_refusal) == is_refused


def test_a_snapshot_with_a_vanished_value_is_refused_by_name(release):
    log = stored_by(release(enum("OPEN PAID", base="StrEnum")))
    with pytest.raises(WrongVersion, match="the stored Edited 'paid' has no member any more"):
        restored(release(enum("OPEN PAID='settled'", base="StrEnum")), log)


def test_an_appended_flag_may_change_a_combination(release):
    log = stored_by(release(enum("OPEN PAID ALL=OPEN|PAID", base="Flag")))
    replica = restored(release(enum("OPEN PAID LOST ALL=OPEN|PAID|LOST", base="Flag")), log).replica
    assert (replica.meaning_refusal, [*replica.class_warnings()]) == ("", [])


@pytest.mark.parametrize(
    ("members", "is_refused"), [("DRAFT OPEN PAID LOST", True), ("PAID LOST", True), ("PAID OPEN OWED", False)]
)
def test_an_enum_with_a_new_name_is_compared_if_it_only_adds_or_removes_members(release, members, is_refused):
    log = stored_by(release(enum("OPEN PAID LOST"), "a row found by its value"))
    similar = "Invoice = Enum('Invoice', 'OPEN PAID VOID')"
    new = release(enum(members, "Status"), "a row found by its value", top=similar)
    assert ("`Edited.PAID` now belongs to `Status." in restored(new, log).replica.meaning_refusal) == is_refused


def test_a_move_that_is_not_refused_is_warned_of(release):
    """A server doesn't refuse the active code."""
    log = stored_by(release(enum("OPEN PAID")))
    [warning] = restored(release(enum("PAID OPEN")), log).replica.class_warnings()
    assert "`Edited.PAID` now belongs to `Edited.OPEN`" in warning


def test_an_enum_that_a_helper_module_makes_is_recorded(project, release):
    project.write({"maker.py": "import enum\ndef make(*names):\n    return enum.Enum(*names)"})
    log = Log(release("import maker\nMade = maker.make('Made', 'OPEN PAID')"))
    assert [*recorded_in(log.replica.active.schema).meanings] == ["Made"]


def test_a_nested_enum_is_recorded_and_namesakes_are_kept_apart_for_release_0_14(release):
    namesake = "class Edited(Enum):\n    A = 1\nclass Order:\n    class Kind(Enum):\n        B = 1"
    log = Log(release(enum("OPEN PAID"), top=namesake))
    assert [*recorded_in(log.replica.active.schema).meanings] == ["Order.Kind"]
    assert [*recorded_in(log.replica.active.schema).module_meanings] == ["models:Edited", "shop:Edited"]


@pytest.mark.parametrize(
    ("old", "new", "moved"),
    [
        (
            {"orders": "OPEN PAID", "users": "NEW BANNED"},
            {"orders": "DRAFT OPEN PAID", "users": "NEW BANNED"},
            "orders",
        ),
        ({"orders": "OPEN PAID", "bills": "PAID OPEN"}, {"orders": "PAID OPEN", "bills": "PAID OPEN"}, "orders"),
        ({"orders": "OPEN PAID", "bills": "PAID OPEN"}, {"sales": "OPEN PAID LOST", "invoices": "PAID OPEN"}, ""),
        ({"orders": "OPEN PAID", "users": "NEW BANNED"}, {"sales": "DRAFT OPEN PAID", "users": "NEW BANNED"}, "sales"),
        ({"orders": "OPEN PAID"}, {"orders": "DRAFT OPEN PAID", "users": "NEW BANNED"}, "orders"),
        ({"orders": "OPEN PAID"}, {"orders": "OPEN PAID LOST VOID", "bills": "DRAFT OPEN PAID"}, ""),
        ({"orders": "OPEN PAID", "bills": "PAID OPEN"}, {"orders": "OPEN PAID"}, ""),
    ],
    ids=["inserted", "like its namesake", "moved", "moved and inserted", "first namesake", "similar namesake", "last"],
)
def test_enums_with_one_name_are_told_apart(project, release, old, new, moved):
    def with_statuses(modules):
        project.write({f"{name}.py": enum(members, "Status") for name, members in modules.items()})
        return release("", top=f"import {', '.join(modules)}")

    log = Log(with_statuses(old))
    found = restored(with_statuses(new), log).replica.meaning_refusal
    assert f"`{moved}:Status.OPEN` now belongs to" in found if moved else not found


def test_an_enum_in_a_module_that_only_a_function_imports_is_checked(project, release):
    def importing(members):
        project.write({"late.py": "import enum\n" + enum(members, "Status")})
        return release("def shared():\n    import late\n")

    log = Log(importing("OPEN PAID"))
    assert restored(importing("OPEN PAID LOST"), log).replica.meaning_refusal == ""
    assert "`late:Status.PAID` now belongs to" in restored(importing("PAID OPEN"), log).replica.meaning_refusal


def test_an_enum_of_settings_can_be_replaced_by_constants(release):
    log = Log(release(enum("RETRIES=5 PAGE_SIZE=10")))
    assert "plain constants" in restored(release(enum("RETRIES=10 PAGE_SIZE=50")), log).replica.meaning_refusal
    deployed(release("class Edited:\n    RETRIES = 10\n    PAGE_SIZE = 50"), log)


def test_a_struct_with_an_undefined_annotation_may_change(release):
    struct = "import msgspec\nclass Reply(msgspec.Struct):\n    {}: 'Undefined'"
    log = stored_by(release(enum("OPEN PAID"), top=struct.format("old")))
    assert edit_refusal(restored(release(enum("OPEN PAID"), top=struct.format("new")), log)) == ""


def test_a_class_whose_annotations_show_everything_has_no_record(release):
    log = Log(release(enum("OPEN PAID") + enum("PAID", "Unstored"), "an annotated attribute"))
    assert MEANINGS not in log.replica.active.schema.constants


def test_an_enum_that_arrives_without_a_version_is_recorded_by_the_leader(release):
    log = Log(release("def shared():\n    return 1\n"))
    log = deployed(release(enum("OPEN PAID")), log)
    assert log.replica.version_in_force == 1
    assert "Edited.PAID" in restored(release(enum("PAID OPEN")), log).replica.meaning_refusal


def test_an_old_record_never_blocks_a_replay(release):
    first = stored_by(release(enum("OPEN=1 PAID=2")))
    log = deployed(release(enum("OPEN=3 PAID=2")), first)
    last = release(enum("NEW=1 OPEN=3 PAID=2"))
    log = deployed(last, log)

    assert restored(last, first).replica.meaning_refusal
    assert log.replayed(last).meaning_refusal == ""
    require_fit(last, None, enumerate(log.entries, 1))


def test_a_migration_may_renumber_and_its_result_is_recorded(project, release):
    old = enum("OPEN PAID")
    log = stored_by(release(old))
    project.write({"models_v1.py": old, "shop_v1.py": shop().replace("models", "models_v1")})
    convert = (
        "    @migration(drop='kept')\n    def convert(self, old: shop_v1.Shop) -> None:\n"
        "        self.kept = {key: models.Edited[each.name] for key, each in old.kept.items()}\n"
    )
    new = release(enum("DRAFT OPEN PAID"), version=2, top="import shop_v1", members=convert)
    log = deployed(new, log)
    assert log.migrate() == "" and log.ask(new.has_it)

    log.append(next_upgrade(log))
    assert log.replica.meaning_refusal == ""
    assert "Edited.OPEN" in restored(release(enum("OPEN DRAFT PAID"), version=2), log).replica.meaning_refusal


# -- a migration that overlooks an enum

ROWS = "a row found by its value"


@pytest.fixture
def migrating(project, release):
    """Returns a function that deploys a release with an inserted member, whose migration has this body."""
    log = stored_by(release(enum("OPEN PAID"), ROWS))
    project.write({"models_v1.py": enum("OPEN PAID"), "shop_v1.py": shop(ROWS).replace("models", "models_v1")})
    project.write({"users.py": enum("NEW PAID")})

    def deploy(body, top="", members="DRAFT OPEN PAID"):
        method = f"    @migration\n    def convert(self, old: shop_v1.Shop) -> None:\n        {body}\n"
        return restored(release(enum(members), ROWS, 2, f"import shop_v1\n{top}", method), log)

    return deploy


ORDER = "@dataclass\nclass Order:\n    status: Edited = Edited.OPEN"


@pytest.mark.gate
@pytest.mark.parametrize(
    ("body", "top", "is_refused"),
    [
        ("pass", "", True),
        ("'Edited'  # Edited", "", True),
        ("users.Edited, models.Enum", "import users", True),
        ("Order().status", ORDER, True),
        ("helper()", "def helper():\n    return shop_v1.Shop.version", True),
        ("{}.store()", "", True),
        ("self.version.store(), Shop.version", "", True),
        ("self.db.store()", "", True),
        ("Edited.PAID", "", False),
        ("[models.Edited[it] for it in ()]", "", False),
        ("models_v1.Edited", "import models_v1", False),
        ("Status", "Status = Edited", False),
        ("MAPPING[1]", "MAPPING = {1: Edited.OPEN}", False),
        ("models.shared()", "", False),
        ("self.store()", "", False),
        ("[old.has_it() for _ in ()]", "", False),
        ("Shop.store(self)", "", False),
        ("helper(1)", "import functools\n@functools.cache\ndef helper(n):\n    return helper(n - 1) or Edited", False),
        ("Fixer().run()", "class Fixer:\n    def run(self):\n        return Edited", False),
        ("import models as m; m.Edited", "", False),
    ],
)
def test_a_migration_must_refer_to_a_renumbered_enum(migrating, body, top, is_refused):
    found = edit_refusal(migrating(body, top), is_active=True)
    assert ("Edited.PAID` now belongs to" in found, bool(found)) == (is_refused, is_refused)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("top", "line"), [("", "_ = Edited"), ("del Edited", "from models import Edited; _ = Edited")], ids=["", "import"]
)
def test_the_line_in_the_refusal_accepts_the_edit(migrating, top, line):
    assert edit_refusal(migrating("pass", top), is_active=True) == (
        "stored values could change their meaning: the value of `Edited.OPEN` now belongs to `Edited.DRAFT`; the value "
        "of `Edited.PAID` now belongs to `Edited.OPEN`, and Shop.convert doesn't refer to that enum. Keep the old "
        "values, or convert the stored ones in that method. If none needs converting, accept the edit with this line "
        f"in the method: `{line}`; see docs/migrations.md#enums"
    )
    assert edit_refusal(migrating(line, top), is_active=True) == ""


def test_a_migration_may_refer_to_the_enum_through_a_method_of_a_part(migrating):
    part = "class Fixer(Machine):\n    def fix(self):\n        return Edited"
    for body, is_refused in [("self.fixer.fix()", False), ("self.fixer, [].fix()", True)]:
        log = migrating(f"{body}\n    fixer: Fixer = Fixer()", part)
        assert bool(edit_refusal(log, is_active=True)) == is_refused


def test_a_migration_that_converts_the_rows_is_accepted(migrating):
    body = """for key, value in old.db.execute("SELECT rowid, value FROM t"):
            self.db.execute("UPDATE t SET value = ? WHERE rowid = ?", (Edited[shop_v1.Edited(value).name], key))"""
    log = migrating(body)
    assert (edit_refusal(log, is_active=True), log.migrate()) == ("", "")
    assert log.ask(log.replica.running_class.has_it)


def test_a_migration_is_not_judged_for_an_appended_member_in_a_restore_or_once_it_has_run(migrating):
    assert edit_refusal(migrating("pass", members="OPEN PAID LOST"), is_active=True) == ""
    log = migrating("pass")
    assert edit_refusal(log, is_active=True, is_restore=True) == ""
    assert log.migrate() == ""
    log.replica = log.replayed(log.replica.running_class)
    assert edit_refusal(log) == ""


# -- a renamed field

NOTE = "import dataclasses, msgspec\n{head}\n    {field}: str = ''\ndef shared():\n    return {value}\n"
DATACLASS = "@dataclasses.dataclass\nclass Note:"


@pytest.mark.parametrize(
    ("head", "value", "is_refused"),
    [
        (DATACLASS, "Note('x')", True),
        (DATACLASS, "[{'a': (1, Note('x'))}]", True),
        ("class Box(msgspec.Struct, gc=False):\n    it: object\n" + DATACLASS, "Box(Note('x'))", True),
        ("class Note(msgspec.Struct):", "Note('x')", True),
        (DATACLASS, "(it := [], it.append(it))", False),
    ],
)
def test_a_renamed_field_is_refused_only_if_the_state_holds_such_a_record(release, head, value, is_refused):
    log = stored_by(release(NOTE.format(head=head, field="text", value=value)))
    log = restored(release(NOTE.format(head=head, field="body", value=value)), log)
    text = "`Note.body` is new instead of `text`, and would have its default in each stored record (if the fields are "
    found = edit_refusal(log)
    assert found.startswith(text) and "in two releases). Shop.kept holds" in found if is_refused else not found
    assert (edit_refusal(log, is_active=True), [*log.replica.class_warnings()]) == ("", [])


def test_a_restore_is_refused_only_for_a_new_field_without_a_default(release):
    def with_fields(fields):
        return release(f"import dataclasses\n{DATACLASS}\n    {fields}\ndef shared():\n    return Note()")

    backup = stored_by(with_fields("legacy: int = 0"))
    log = restored(with_fields("body: str = ''"), backup)
    assert edit_refusal(log, is_restore=True) == ""
    assert log.replica.machine.kept["it"].body == ""
    found = edit_refusal(restored(with_fields("body: str"), backup), is_restore=True)
    assert "`Note.body` is new, and would have no value" in found and "two releases" not in found


def test_a_renamed_field_of_a_record_with_a_namesake_is_refused(release):
    def with_field(name):
        return release(NOTE.format(head=DATACLASS, field=name, value="Note('x')"), top=top)

    top = "Real = Note\n@dataclass\nclass Note:\n    text: str"
    log = stored_by(with_field("text"))
    assert "`models:Note.body` is new instead of `text`" in edit_refusal(restored(with_field("body"), log))


# -- classes that share a name

NAMESAKE = """\
import dataclasses
class Sale:
    @dataclasses.dataclass
    class Note:
        cents: int
class Refund:
    @dataclasses.dataclass
    class Note:
        cents: int
def shared():
    return {}
"""


@pytest.mark.parametrize(
    ("old", "new", "value", "is_refused"),
    [
        ("Sale Refund", "Refund", "Sale.Note(5)", True),
        ("Sale Refund", "Refund Sale", "Refund.Note(5)", True),
        ("Sale", "Refund Sale", "Sale.Note(5)", True),
        ("Sale", "Sale Refund", "Sale.Note(5)", False),
        ("Sale Refund", "Sale", "Sale.Note(5)", False),
        ("Sale Refund", "Refund Sale", "5", False),
    ],
)
def test_changed_queries_never_turn_a_stored_object_into_its_namesake(release, old, new, value, is_refused):
    def with_queries(version, owners):
        method = "    @query\n    def report_{}(self, note: {}.Note) -> None: pass\n"
        members = "".join(method.format(*each) for each in enumerate(owners.split()))
        return release(NAMESAKE.format(value), version=version, members=members)

    log = Log.of_level(CURRENT, machine := with_queries(1, old))
    log.call(machine.store)
    log = restored(machine := with_queries(2, new), log)
    assert log.ask(machine.has_it) is not is_refused
    for is_restore in (False, True):
        found = edit_refusal(log, is_restore=is_restore)
        assert "could be read as a different class" in found if is_refused else not found


def before_migration(project, old, new, value, level=CURRENT, top=""):
    """Return a log that holds `value`. The queries of its two versions name the classes `old` and `new`."""

    def source(version, kinds, imports="", members=""):
        members += "".join(f"    @query\n    def q{at}(self, it: {it}) -> None: pass\n" for at, it in enumerate(kinds))
        classes = "\n".join([imports, top, NAMESAKE.format(value)])
        return shop(version=version, top=classes, members=members).replace("models.shared", "shared")

    method = "    @migration\n    def from_1(self, old: shop_v1.Shop) -> None: pass\n"
    files = {"shop_v1.py": source(1, old), "shop.py": source(2, new, "import shop_v1", method)}
    machine = project.load("shop:Shop", files | {"models.py": "from dataclasses import *\n" + PLAIN_NOTE})
    log = Log.of_level(level, machine, lineage_of(machine).migrations[0].old)
    log.call(machine.store)
    return log


PLAIN_NOTE = "@dataclass\nclass Note:\n    cents: int\n"
BOTH = ["Sale.Note", "Refund.Note"]


@pytest.mark.parametrize("new", [BOTH, BOTH[::-1], ["models.Note", *BOTH]])
def test_a_migration_keeps_classes_of_one_name_apart(project, new):
    log = before_migration(project, BOTH, new, "[Sale.Note(1), Refund.Note(2)]")
    assert log.migrate(CURRENT) == ""
    for replica in (log.replica, log.replayed(log.replica.running_class)):
        assert repr(replica.machine.kept["it"]) == "[Sale.Note(cents=1), Refund.Note(cents=2)]"


def test_a_migration_finds_the_successor_of_a_class_beside_a_namesake_in_a_different_module(project):
    log = before_migration(project, ["Note"], ["models.Note", "Note"], "Note(1)", top=PLAIN_NOTE)
    assert log.migrate(CURRENT) == ""
    assert type(log.replica.machine.kept["it"]).__module__ == "shop"


TWO_ENUMS = """\
import enum
from txraft import Machine, command, migration
class Order:
    class Status(enum.Enum):
        OPEN = {}
class Payment:
    class Status(enum.Enum):
        DUE = "due"
class Shop(Machine):
    kept: list[tuple[Order.Status, Payment.Status]]
    @command
    def store(self) -> None:
        self.kept.append((Order.Status.OPEN, Payment.Status.DUE))
"""


@pytest.mark.parametrize(
    ("level", "value", "is_copied"), [(CURRENT, "open", True), (CURRENT, "due", False), (Level.V0_14, "open", False)]
)
def test_a_migration_copies_an_attribute_with_two_unchanged_enums_of_one_name(project, level, value, is_copied):
    method = "    version = 2\n    @migration\n    def from_1(self, old: shop_v1.Shop) -> None: pass\n"
    new = f"import shop_v1\n{TWO_ENUMS.format(repr(value))}{method}"
    machine = project.load("shop:Shop", {"shop_v1.py": TWO_ENUMS.format("'open'"), "shop.py": new})
    log = Log.of_level(level, machine, lineage_of(machine).migrations[0].old)
    log.call(machine.store)
    if is_copied:
        assert log.migrate(level) == ""
        assert repr(log.replica.machine.kept) == "[(<Status.OPEN: 'open'>, <Status.DUE: 'due'>)]"
    else:
        assert "would lose old.kept" in log.migrate(level)


def test_a_migration_fails_for_an_object_whose_successor_is_unclear(project):
    log = before_migration(project, BOTH, ["Refund.Note"], "Sale.Note(1)")
    assert "several classes are named Note" in log.migrate(CURRENT)


def test_a_migration_of_release_0_14_replays_with_the_first_class_of_that_name(project):
    log = before_migration(project, BOTH, BOTH, "Refund.Note(2)", Level.V0_14)
    assert log.migrate(Level.V0_14) == ""
    assert repr(log.replayed(log.replica.running_class).machine.kept["it"]) == "Sale.Note(cents=2)"


# -- a migration that would never run


@pytest.fixture
def version(project):
    """Returns a function that loads a version of the shop, with migrations from the versions `olds`."""
    project.write({"models.py": "def shared():\n    return 20\n"})
    project.write({f"shop_v{number}.py": shop(version=number) for number in (1, 2, 3)})

    def load(number, *olds):
        methods = (f"    @migration\n    def from_{it}(self, old: shop_v{it}.Shop) -> None: pass\n" for it in olds)
        top = "\n".join(f"import shop_v{old}" for old in olds)
        return project.load("shop:Shop", {"shop.py": shop(version=number, top=top, members="".join(methods))})

    return load


def test_a_migration_that_arrives_after_its_version_is_refused(version):
    log = deployed(version(2), stored_by(version(1)))
    late = version(2, 1)
    assert restored(late, log).replica.class_refusal == (
        "shop.Shop.from_1 would never run: the data has gone from version 1 to 2 without it. Remove that method. If "
        "the data needs the conversion, it belongs in a migration from version 2, with `version = 3`; see "
        "docs/migrations.md#two-branches-with-the-same-version"
    )
    with pytest.raises(WrongVersion, match="would never run"):
        require_fit(late, None, enumerate(log.entries, 1))
    assert deployed(version(3, 2), log).migrate() == ""


def test_a_copy_of_the_refused_branch_is_refused_too(project, version):
    """A restore of a backup of version 1 would run both migrations."""
    log = deployed(version(2), stored_by(version(1)))
    version(2, 1)
    project.write({"shop_v2.py": (project.directory / "shop.py").read_text()})
    assert restored(version(3, 2), log).replica.class_refusal.startswith("shop_v2.Shop.from_1 would never run")


def test_later_upgrades_keep_the_first_unmigrated_version(version):
    log = deployed(version(3), deployed(version(2), stored_by(version(1))))
    log.append(log.replica.next_upgrade(Feature.RANDOM_SECRET, False))
    assert "from_1 would never run" in restored(version(3, 1), log).replica.class_refusal
    assert "from_2 would never run" in restored(version(3, 2), log).replica.class_refusal


def test_a_migration_that_has_run_may_stay_and_may_return(version):
    log = deployed(version(2, 1), stored_by(version(1)))
    assert log.migrate() == ""
    assert UNMIGRATED not in log.replica.active.schema.constants
    log = deployed(version(3), deployed(version(2, 1), log))
    assert restored(version(3, 1), log).replica.class_refusal == ""


def test_a_bypassed_migration_needs_one_from_the_active_version(version):
    log = deployed(version(2), stored_by(version(1)))
    assert "Add a migration from version 2" in restored(version(3, 1), log).replica.class_refusal
    log = deployed(version(3, 1, 2), log)
    assert (log.replica.class_refusal, log.migrate()) == ("", "")
    assert restored(version(3, 1, 2), log).replica.class_refusal == ""


def test_data_that_began_with_this_version_accepts_a_migration_for_old_backups(version):
    assert restored(version(2, 1), stored_by(version(2))).replica.class_refusal == ""
