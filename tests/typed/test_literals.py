"""An edit of an initial value is refused exactly if it is certain to have no effect."""

import textwrap

import pytest

from tests.support.typed_log import Log
from txraft.core.levels import Feature
from txraft.errors import WrongVersion
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.versions.literals import literals_of

pytestmark = pytest.mark.gate

BANK = """\
import datetime as dt, enum, os, dataclasses
from datetime import timedelta
from decimal import Decimal
from txraft import Machine, command, migration, query
from txraft.parts import Coordinator, Jobs, Schedule
import fees
{top}

class Inbox(Machine):
    limit: int

    def __init__(self, limit: int = 1000):
        self.limit = limit

class Bank(Machine):
{members}

    @command
    def work(self, name: str = ""):
{work}
"""


@pytest.fixture
def bank(project):
    """Returns a function that loads a release. Each N in its source stands for `number`."""

    def load(number, members, work="pass", top="", module="bank"):
        members, work = textwrap.indent(members, " " * 4), textwrap.indent(work, " " * 8)
        files = {f"{module}.py": BANK.format(top=top, members=members, work=work), "fees.py": "FEE = N"}
        return project.load(f"{module}:Bank", {name: text.replace("N", str(number)) for name, text in files.items()})

    return load


def refusal(log, machine, is_active=False, is_restore=False):
    replica = TypedStateMachine(machine)
    replica.restore(log.replica.snapshot())
    try:
        replica.require_sound_edit(is_active, is_restore)
    except WrongVersion as error:
        return str(error)
    return ""


def deploy(log, machine):
    assert refusal(log, machine) == ""
    snapshot, log.replica = log.replica.snapshot(), TypedStateMachine(machine)
    log.replica.restore(snapshot)
    if upgrade := log.replica.next_upgrade(Feature.EXACT_TYPED_STATE, True):
        log.append(upgrade)


FEE, PRICES, MAILS = "fee: int = N", "prices: dict[str, int] = {'tea': N}", "mails: Jobs[str] = Jobs(max_jobs=N)"
INBOXES = "bills: Inbox = Inbox(limit=N)\nletters: Inbox"
ORDER = "@dataclasses.dataclass\nclass Order:\n    fee: int = 0\n    def pay(self):\n        self.fee = 0"
WITHOUT_EFFECT = {
    "a number": ("fee", FEE),
    "arithmetic": ("fee", "fee: float = -60 * (N + 0.5)"),
    "a text": ("greeting", "greeting: str = 'Hello N'"),
    "a duration": ("grace", "grace: timedelta = dt.timedelta(minutes=N)"),
    "a decimal": ("rate", "rate: Decimal = Decimal('0.N')"),
    "a tuple": ("steps", "steps: tuple[int, ...] = (1, N)"),
    "a time": ("opens", "opens: dt.time = dt.time(N)"),
    "a datetime": ("ends", "ends: dt.datetime = dt.datetime(2030, 1, N, tzinfo=dt.timezone.utc)"),
    "a private attribute": ("_Bank__fee", "__fee: int = N"),
    "in __init__": ("fee", "fee: int\ndef __init__(self):\n    super().__init__()\n    self.fee = N"),
    "a dict that is only read": (
        "prices",
        PRICES,
        "if name in self.prices: print(self.prices[name], len(self.prices))",
    ),
    "a limit": ("mails.max_jobs", MAILS, "self.mails.put(name)"),
    "a feed's limit": (
        "news.max_events",
        "news: Feed[str] = Feed(N)",
        "self.news.append(name)",
        "from txraft.parts import Feed",
    ),
    "a limit in __init__": ("mails.max_jobs", "mails: Jobs[str]\ndef __init__(self):\n    self.mails.set_limits(N)"),
    "another queue's limit is set": ("mails.max_jobs", MAILS + "\nsms: Jobs[str]", "self.sms.set_limits(3)"),
    "a subclass's limit": ("mails.max_failed", "mails: Mails", "pass", "class Mails(Jobs[str]):\n    max_failed = N"),
    "a part's argument": ("bills.limit", INBOXES, "self.letters.limit = 3"),
    "a constant": ("fee", "fee: int = FEE", "pass", "FEE = N"),
    "a final constant": ("fee", "fee: int = FEE", "pass", "import typing\nFEE: typing.Final[int] = N"),
    "an imported constant": ("fee", "fee: int = PRICE", "pass", "from fees import FEE as PRICE"),
    "a module's constant": ("fee", "fee: int = fees.FEE"),
    "a computed constant": ("grace", "grace: timedelta = LATE", "pass", "LATE = 2 * timedelta(days=fees.FEE)"),
    "a constant dict": ("prices", "prices: dict[str, int] = dict(PRICES)", "pass", "PRICES = {'tea': N}"),
    "a class's constant": ("fee", "fee: int = Fees.LATE", "pass", "class Fees:\n    BASE = N\n    LATE = BASE + 1"),
    "the machine's constant": ("fee", "FEE = N\nfee: int = FEE"),
    "a constant in __init__": ("fee", "fee: int\ndef __init__(self):\n    self.fee = fees.FEE"),
    "a constant limit": ("mails.max_jobs", "mails: Jobs[str] = Jobs(max_jobs=MAX)", "pass", "MAX = N"),
    "an enum member": (
        "mode",
        "mode: Mode = Mode.MN",
        "pass",
        "class Mode(enum.Enum):\n    M5 = 1\n    M7 = enum.auto()",
    ),
    "a made enum's member": ("mode", "mode: Mode = Mode.MN", "pass", "Mode = enum.Enum('Mode', {'M5': 1, 'M7': 2})"),
    "a record's method has the name": ("fee", FEE, "pass", ORDER),
    "a record's field is assigned": ("fee", FEE, "order = Order()\norder.fee = 3\nsetattr(order, name, 3)", ORDER),
}
ACCEPTED = {
    "assigned": (FEE, "self.fee = 3"),
    "incremented": (FEE, "self.fee += 1"),
    "unpacked": (FEE, "self.fee, _ = 3, 4"),
    "private": ("__fee: int = N", "self.__fee = 3"),
    "setattr": (FEE, "setattr(self, name, 3)"),
    "vars": (FEE, "vars(self).update(fee=3)"),
    "__dict__": (FEE, "self.__dict__[name] = 3"),
    "__setattr__": (FEE, "object.__setattr__(self, name, 3)"),
    "reset": ("fee: int\ndef __init__(self):\n    self.fee = N", "self.__init__()"),
    "another name for self": (FEE + "\ndef change(this):\n    this.fee = 3",),
    "a function": (FEE, "change(self)", "def change(bank):\n    bank.fee = 3"),
    "a mixin": (
        "part: Part",
        "pass",
        "class Mixin:\n    def f(self): self.fee = 3\nclass Part(Mixin, Machine): " + FEE,
    ),
    "an alias of a part": (INBOXES, "inbox = self.bills\ninbox.limit = 3"),
    "a part's attribute": (INBOXES, "self.bills.limit = 3"),
    "set_limits": (MAILS, "self.mails.set_limits(3)"),
    "the coordinator's command": (
        "all: All",
        "pass",
        "class All(Coordinator):\n    jobs: Jobs[str] = Jobs(max_jobs=N)",
    ),
    "an item": (PRICES, "self.prices[name] = 3"),
    "a method": (PRICES, "self.prices.pop(name)"),
    "an alias of a dict": (PRICES, "prices = self.prices\nprices.clear()"),
    "a query's result": (PRICES + "\n@query\ndef menu(self):\n    return self.prices", "self.menu().clear()"),
    "an inner list": ("groups: dict[str, list[int]] = {'a': [N]}", "self.groups[name].append(3)"),
    "the environment": ("fee: int = int(os.environ.get('FEE', N))",),
    "a release's number": ("created_by: str = __version__", "pass", "__version__ = '1.N'"),
    "a global": ("fee: int = FEE", "pass", "FEE = 1\ndef configure():\n    global FEE\n    FEE = N\nconfigure()"),
    "an extended constant": ("steps: list[int] = STEPS", "pass", "STEPS = [1]\nSTEPS.append(os.getpid() + N)"),
    "a module's variable": ("fee: int = fees.FEE", "pass", "fees.FEE = os.getpid() + N"),
    "a renamed member": ("mode: Mode = Mode.MN", "pass", "class Mode(enum.Enum):\n    MN = 1"),
    "a renamed release number": ("by: str = RELEASE", "pass", "__version__ = '1.N'\nRELEASE = __version__"),
    "a conditional constant": ("fee: int = FEE", "pass", "FEE = N\nif 'FEE' in os.environ:\n    FEE = 1"),
    "a fallback": ("fee: int = FEE", "pass", "try:\n    from local import FEE\nexcept ImportError:\n    FEE = N"),
    "a star import": (
        "fee: int = FEE",
        "pass",
        "FEE = N\ntry:\n    from local import *\nexcept ImportError:\n    pass",
    ),
    "a possible global": ("fee: int = FEE", "pass", "FEE = N\ndef configure():\n    global FEE\n    FEE = 1"),
    "a possible assignment": ("fee: int = fees.FEE", "pass", "def configure():\n    fees.FEE = 1"),
    "an unseen assignment": ("fee: int = fees.FEE", "pass", "vars(fees)['fee'.upper()] += os.getpid()"),
    "a chosen module": ("fee: int = it.FEE", "pass", "if os.getpid():\n    import fees as it"),
    "a library's constant": ("fee: int = errno.ELOOP + N", "pass", "import errno"),
    "a local variable": (
        "fee: int\ndef __init__(self):\n    FEE = os.getpid() + N\n    self.fee = FEE",
        "pass",
        "FEE = 1",
    ),
    "extended in the class": ("steps: list[int] = [1]\nsteps.append(os.getpid() + N)",),
    "a rebound parameter": ("fee: int\ndef __init__(self, fee=1):\n    fee += os.getpid() + N\n    self.fee = fee",),
    "a computed argument": ("mails: Jobs[str] = Jobs(max_jobs=os.getpid() + N)",),
    "computed in __init__": ("fee: int\ndef __init__(self):\n    self.fee = os.getpid() + N",),
    "a computed default": ("fee: int\ndef __init__(self, fee=os.getpid() + N):\n    self.fee = fee",),
    "a class variable": ("FEE = N",),
}


@pytest.mark.parametrize("case", WITHOUT_EFFECT)
def test_an_edit_without_effect_is_refused(bank, case):
    name, *source = WITHOUT_EFFECT[case]
    log = Log(bank(5, *source))
    assert refusal(log, bank(5, *source)) == ""
    assert f"initial value of `Bank.{name}" in refusal(log, bank(7, *source))


@pytest.mark.parametrize("case", ACCEPTED)
def test_any_other_edit_is_accepted(bank, case):
    assert refusal(Log(bank(5, *ACCEPTED[case])), bank(7, *ACCEPTED[case])) == ""


@pytest.mark.parametrize(
    ("old", "new", "is_refused"),
    [
        ("grace: timedelta = timedelta(hours=1)", "grace: timedelta = timedelta(minutes=60)", False),
        ("rate: Decimal = Decimal('1.5')", "rate: Decimal = Decimal('1.50')", False),
        ("fee: int | float = 5", "fee: int | float = 5.0", False),
        ("prices: dict[str, int] = {'a': 1, 'b': 2}", "prices: dict[str, int] = {'b': 2, 'a': 1}", False),
        ("fee: int", "fee: int = 0", False),
        ("fee: float = 1e999", "fee: float = 5", True),
        ("mails: Jobs[str]", "mails: Jobs[str] = Jobs(max_jobs=200)", True),
        ("bills: Inbox", "bills: Inbox = Inbox(10)", True),
    ],
)
def test_values_are_compared_and_not_their_spelling(bank, old, new, is_refused):
    assert bool(refusal(Log(bank(0, old)), bank(0, new))) == is_refused


def test_the_refusal_offers_the_remedies_and_shows_no_text(bank):
    members = FEE + "\ntoken: str = 'secret N'"
    assert refusal(Log(bank(5, members)), bank(7, members)) == (
        "the new initial value of `Bank.fee = 7`, `Bank.token` would have no effect, because the cluster keeps its "
        "stored value. Restore the old value, or add a command that sets it; see docs/deploy.md#change-an-initial-value"
    )
    assert "add a command that calls `self.mails.set_limits`" in refusal(Log(bank(5, MAILS)), bank(7, MAILS))


def test_a_release_that_sets_the_value_can_be_deployed_and_rolled_back(bank):
    log = Log(bank(5, FEE))
    deploy(log, setting := bank(7, FEE, "self.fee = 7"))
    log.call(setting.work)
    deploy(log, bank(5, FEE))
    assert log.replica.machine.fee == 7
    assert refusal(log, bank(9, FEE))


def test_neither_the_active_code_nor_a_restore_is_judged(bank):
    log, new = Log(bank(5, FEE)), bank(7, FEE)
    assert refusal(log, new, is_active=True) == refusal(log, new, is_restore=True) == ""


def test_an_attribute_that_is_not_active_yet_may_be_edited(bank):
    log = Log(bank(5, "version = 1"))
    log.replica = log.replayed(bank(5, "version = 2\n" + FEE))
    log.append(log.replica.next_upgrade(Feature.RANDOM_SECRET, False))
    assert refusal(log, bank(7, "version = 2\n" + FEE)) == ""


def migrating(bank, members, body, drop=()):
    method = f"@migration(drop={drop})\ndef convert(self, old: bank_v1.Bank):\n    {body}"
    return bank(7, f"version = 2\n{members}\n{method}", top="import bank_v1")


@pytest.mark.parametrize(
    ("members", "body", "drop", "is_refused"),
    [
        (FEE, "pass", (), True),
        (FEE, "self.fee = 7", (), False),
        (FEE, "pass", ("fee",), False),
        (FEE, "import helpers; helpers.convert(self, old)", (), False),
        (FEE, "import helpers; helpers.report(old, self.fee)", (), True),
        (MAILS, "import helpers; helpers.convert(queue=self.mails)", (), False),
        (MAILS, "self.mails.migrate_from(old.mails, str)", (), True),
        (MAILS, "self.mails.set_limits(7)", (), False),
    ],
)
def test_a_migration_must_assign_or_drop_an_edited_setting(bank, members, body, drop, is_refused):
    log = Log(bank(5, members, module="bank_v1"))
    found = refusal(log, migrating(bank, members, body, drop), is_active=True)
    assert ("make sure that Bank.convert" in found, bool(found)) == (is_refused, is_refused)


def test_a_migration_that_has_run_excuses_no_further_edit(bank, project):
    log = Log(bank(5, FEE, module="bank_v1"))
    deploy(log, migrating(bank, FEE, "self.fee = 7"))
    assert log.migrate() == ""
    log.append(log.replica.next_upgrade(Feature.EXACT_TYPED_STATE, True))
    edited = (project.directory / "bank.py").read_text().replace("7", "9")
    assert refusal(log, project.load("bank:Bank", {"bank.py": edited}))


def test_the_checksums_never_change(bank):
    members = f"{FEE}\n{PRICES}\n{MAILS}\ngrace: timedelta = timedelta(days=N)\nrate: Decimal = Decimal('0.N')"
    members += "\nopens: dt.time = dt.time(N)\nends: dt.datetime = dt.datetime(2030, 1, N, tzinfo=dt.UTC)"
    assert literals_of(bank(5, members)) == {
        "ends": 2670763498,
        "fee": 2653144638,
        "grace": 291705441,
        "mails.max_failed": 3293520272,
        "mails.max_jobs": 2653144638,
        "opens": 1044120596,
        "prices": 585900060,
        "rate": 2309976,
    }
