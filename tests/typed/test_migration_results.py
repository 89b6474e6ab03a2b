"""A migration's first run fails if it forgets a field, or assigns a value of the wrong type."""

import pytest

from tests.support.typed_log import Log
from txraft.core.levels import CURRENT, Level
from txraft.typed.versions.migration import lineage_of

SOURCE = """\
import enum
from collections import defaultdict, deque
from dataclasses import asdict, astuple, dataclass, replace
from typing import *
import attrs, msgspec, pydantic
from sortedcontainers import SortedDict
from txraft import Machine, command, migration
from txraft.parts import Jobs
class Status(enum.Enum):
    OPEN = "open"
    PAID = "paid"
{user}
def rebuilt(user):
    return User(name=user.name, email=user.email)
class Shop(Machine):
    admins: list[User]
    users: list[User]
    mails: Jobs[User]
    {more}
    @command
    def store(self) -> None:
        self.admins.append(User(name="root", email="secret@admin"))
        self.users += [User(name="ann", email="secret@ann"), User(name="bob")]
"""
FIELDS = '\n    name: str\n    email: str = ""\n    status: Status = Status.OPEN'
USERS = {
    "dataclass": f"@dataclass\nclass User:{FIELDS}",
    "attrs": f"@attrs.define\nclass User:{FIELDS}",
    "struct": f"class User(msgspec.Struct):{FIELDS}",
    "model": f"class User(pydantic.BaseModel):{FIELDS}",
    "row": f"class User(NamedTuple):{FIELDS}",
    "plain": 'class User:\n    def __init__(self, name, email=""):\n        self.name, self.email = name, email',
}


@pytest.fixture
def before(project):
    """Returns a function that makes a log of version 1, whose server has a migration with the line `body`."""

    def make(body, user="dataclass", more="", level=CURRENT, stores="", edit=("", "")):
        source = SOURCE.replace("mails: Jobs[User]", "") if user == "plain" else SOURCE
        old, new = (source.format(user=USERS[user], more=each) for each in ("", more))
        new = new.replace(*edit, 1)
        new += f"    version = 2\n    @migration\n    def from_1(self, old: shop_v1.Shop) -> None:\n        {body}\n"
        machine = project.load(
            "shop:Shop", {"shop_v1.py": f"{old}        {stores}\n", "shop.py": f"import shop_v1\n{new}"}
        )
        log = Log.of_level(level, machine, lineage_of(machine).migrations[0].old)
        log.call(machine.store)
        return log

    return make


FORGETS = "self.users = [User(name=each.name.title()) for each in old.users]"
pytestmark = pytest.mark.full


@pytest.mark.parametrize("user", USERS)
def test_a_forgotten_field_fails_although_another_attribute_keeps_it(before, user):
    log = before(FORGETS, user)
    problem = log.migrate(CURRENT)
    assert "would lose `User.email` in self.users" in problem
    assert "secret" not in problem
    assert (log.replica.version_in_force, log.replica.machine.users[0].email) == (1, "secret@ann")


@pytest.mark.parametrize(
    ("parameters", "initial", "stored"),
    [("", "0", "5"), ("", "1", "5"), ("", "Status.OPEN", "Status.PAID"), (", it=None", "it or []", "[1]")],
)
def test_a_plain_class_has_the_defaults_that_its_constructor_assigns(before, monkeypatch, parameters, initial, stored):
    source = USERS["plain"].replace('email=""', f'email=""{parameters}')
    monkeypatch.setitem(USERS, "plain", f"{source}\n        self.it = {initial}")
    rebuilds, stores = "self.users = [rebuilt(each) for each in old.users]", f"self.users[0].it = {stored}"
    assert "would lose `User.it`" in before(rebuilds, "plain", stores=stores).migrate(CURRENT)
    resets = f"{rebuilds}; self.users[0].it = {initial.removeprefix('it or ')}"
    for body, line in (rebuilds, ""), (resets, stores), ("self.users = old.users[1:]", stores):
        assert before(body, "plain", stores=line).migrate(CURRENT) == ""


@pytest.mark.parametrize(("stored", "argument", "fits"), [("", "'paid'", False), (".value", "Status.PAID", True)])
def test_a_plain_class_declares_an_enum_in_its_constructor(before, monkeypatch, stored, argument, fits):
    source = USERS["plain"].replace('email=""', 'email="", status: Status = Status.OPEN')
    monkeypatch.setitem(USERS, "plain", f"{source}\n        self.status = status{stored}")
    problem = before(f"self.it = [User('eve', status={argument})]", "plain", "it: list[User]").migrate(CURRENT)
    assert problem == "" if fits else "str into User.status" in problem


@pytest.mark.parametrize("user", ["dataclass", "attrs", "model"])
@pytest.mark.parametrize(
    ("field", "arguments", "fails"),
    [
        ('mail: str = ""', "", True),
        ('mail: str = ""', ", mail=each.email", False),
        ('mail: str = ""', ", mail=''", False),
        ("visits: int = 0", "", False),
    ],
)
def test_a_renamed_field_must_be_passed_on(before, user, field, arguments, fails):
    body = "; ".join(
        f"self.{it} = [User(name=each.name{arguments}) for each in old.{it}]" for it in ("users", "admins")
    )
    log = before(f"{body}; self.mails.migrate_from(old.mails, str)", user, edit=('email: str = ""', field))
    problem = log.migrate(CURRENT)
    assert "would lose `User.email`" in problem and "new field `mail`" in problem if fails else problem == ""


def test_a_filter_does_not_excuse_a_constructor_that_omits_the_field(before):
    assert "would lose `User.email`" in before(f"{FORGETS}[:1]").migrate(CURRENT)


def test_a_forgotten_field_of_a_payload_fails(before):
    body = "self.mails.migrate_from(old.mails, lambda user: User(user.name))"
    assert "would lose `User.email`" in before(body, stores="self.mails.put(self.users[0])").migrate(CURRENT)


@pytest.mark.parametrize(
    ("user", "item"),
    [
        ("dataclass", "each"),
        ("dataclass", "rebuilt(each)"),
        ("dataclass", "replace(each, name='x')"),
        ("dataclass", "User(**asdict(each))"),
        ("dataclass", "User(*astuple(each))"),
        ("dataclass", "User(each.name, each.email)"),
        ("dataclass", "User(each.name, email='')"),
        ("attrs", "attrs.evolve(each, name='x')"),
        ("model", "each.model_copy(update={'name': 'x'})"),
        ("model", "User.model_validate(each.model_dump(mode='json'))"),
        ("row", "each._replace(name='x')"),
        ("plain", "each"),
    ],
)
@pytest.mark.parametrize("kept", ["", "[1:]"])
def test_ordinary_migrations_pass(before, user, item, kept):
    assert before(f"self.users = [{item} for each in old.users{kept}]", user).migrate(CURRENT) == ""


@pytest.mark.parametrize(
    ("annotation", "right", "wrong"),
    [
        ("Status | None", "Status.PAID", "'paid'"),
        ("float", "1", "'1'"),
        ("dict[str, list[int]]", "{'a': [1]}", "{'a': [1.5]}"),
        ("dict[int, Any]", "{1: 'a'}", "{'1': 'a'}"),
        ("deque[Status]", "deque([Status.PAID])", "deque(['paid'])"),
        ("defaultdict[str, int]", "defaultdict(int)", "{}"),
        ("SortedDict[str, Status]", "SortedDict(a=Status.PAID)", "SortedDict(a='paid')"),
        ("list[tuple[int, str]]", "[(1, 'a')]", "[('a', 1)]"),
        ("list[Literal['a', 'b']]", "['b']", "['c']"),
        ("list[Literal['a'] | Literal['b']]", "['a', 'b']", "['c']"),
        ("list[Annotated[int, []]]", "[1]", "[None]"),
    ],
)
def test_a_value_must_fit_its_annotation(before, annotation, right, wrong):
    assert before(f"self.it = {right}", more=f"it: {annotation}").migrate(CURRENT) == ""
    assert "self.it, which doesn't fit" in before(f"self.it = {wrong}", more=f"it: {annotation}").migrate(CURRENT)


@pytest.mark.parametrize("user", ["dataclass", "struct", "model"])
def test_a_string_in_a_field_for_an_enum_fails_unless_the_old_state_had_one(before, user):
    body = "self.users[0].status = 'paid'"
    problem = before(body, user).migrate(CURRENT)
    assert "of the type str into User.status, which doesn't fit Status" in problem
    assert "paid" not in problem
    assert before(body, user, stores="self.users[1].status = 'open'").migrate(CURRENT) == ""


def test_a_cycle_is_walked_once(before):
    assert before("self.it = []; self.it.append(self.it)", more="it: list[Any]").migrate(CURRENT) == ""


def test_beside_release_0_15_nothing_is_judged(before):
    log = before(FORGETS, level=Level.V0_15)
    assert log.migrate(Level.V0_15) == ""
    assert log.replayed(log.replica.running_class).machine.users[0].email == ""


def test_a_replay_is_not_judged(before):
    log = before(FORGETS.replace("title()", "title(), email=''"))
    assert log.migrate(CURRENT) == ""
    assert log.replayed(before(FORGETS).replica._lineage.newest).version_in_force == 2


def test_a_run_without_a_cluster_is_judged(before):
    with pytest.raises(ValueError, match="would lose"):
        before(FORGETS, level=Level.V0_15).replica.switching.run_all()
