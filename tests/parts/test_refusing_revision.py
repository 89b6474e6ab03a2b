"""Revision 13 refuses Decimals in SQL and in untyped payloads. It begins in a new cluster, or with a new version."""

from dataclasses import dataclass, make_dataclass
from decimal import Decimal

import attrs
import pytest

from tests.support.typed_log import Log
from txraft import Machine, command, migration, query
from txraft.core.levels import CURRENT, Level
from txraft.parts import Database, DatabaseError, Failed, InvalidStatement, Jobs, Locks, on_failed
from txraft.testing import InMemory

pytestmark = pytest.mark.gate

PRICE = Decimal("9.50")
OF_0_14 = {"": 1, "db": 9, "mails": 12, "locks": 2}
REFUSING = {"": 1, "db": 13, "mails": 13, "locks": 2}


@dataclass
class Total:
    total: Decimal


class Shop(Machine):
    db: Database = Database("CREATE TABLE orders (price TEXT)")
    mails: Jobs[dict]
    locks: Locks

    @command
    def order(self) -> None:
        self.db.execute("INSERT INTO orders VALUES (?)", (PRICE,))

    @command
    def mail(self) -> None:
        self.mails.put({"price": PRICE}, attempts=1)

    @query
    def total(self) -> Decimal:
        return self.db.execute("SELECT 0.1 + 0.2 AS total", into=Total)[0].total


class Second(Shop):
    version = 2


class Migrated(Shop):
    version = 2

    @migration
    def convert(self, old: Shop) -> None:
        pass


class MigratedWithDecimal(Shop):
    version = 2

    @migration
    def convert(self, old: Shop) -> None:
        self.order()


def log_of_0_14(machine=Shop):
    """Return a log in which release 0.14 has stored Decimals, and which a server with this class has replayed."""
    log = Log.of_level(Level.V0_14, Shop)
    assert refusals(log) == []
    log.replica = log.replayed(machine)
    return log


def revisions(log):
    return {path: schema.revision for path, schema in log.replica.active.schemas.items()}


def refusals(log):
    found = []
    for call, method in ((log.call, Shop.order), (log.call, Shop.mail), (log.ask, Shop.total)):
        try:
            call(method)
        except (DatabaseError, TypeError):
            found.append(method.__name__)
    return found


def assert_begun(log, has_begun):
    assert revisions(log) == (REFUSING if has_begun else OF_0_14)
    assert refusals(log) == (["order", "mail", "total"] if has_begun else [])
    replayed = log.replayed(log.replica.running_class)
    assert replayed.digest(lambda count: None) == log.replica.digest(lambda count: None)


def test_a_new_cluster_has_the_refusals():
    assert_begun(Log(Shop), True)


@pytest.mark.parametrize("shop", [Shop, lambda: InMemory(Shop).connect()], ids=["plain", "in memory"])
def test_a_unit_test_has_the_refusals(shop):
    shop = shop()
    with pytest.raises(InvalidStatement, match=r"parameter 1 is a Decimal, .* whole cents .* str\(price\)"):
        shop.order()
    with pytest.raises(DatabaseError, match=r"`total` has the float 0\.30000000000000004, .* whole cents"):
        shop.total()
    with pytest.raises(TypeError, match="the payload has a value of the type Decimal"):
        shop.mail()


def test_an_upgrade_of_txraft_alone_begins_no_refusal():
    log = log_of_0_14()
    assert log.replica.upgrade is None
    log.append(log.replica.next_upgrade(CURRENT, True))
    assert_begun(log, False)


def test_an_older_revision_is_raised_only_to_that_of_0_14():
    log = Log.of_level(Level.V0_8, Shop)
    assert revisions(log) == OF_0_14 | {"db": 4, "mails": 3}
    log.append(log.replica.next_upgrade(CURRENT, True))
    assert log.replica.upgrade is None
    assert_begun(log, False)


@pytest.mark.parametrize("level", [Level.V0_14, Level.V0_15])
def test_a_new_version_begins_the_refusals_if_all_members_have_them(level):
    log = log_of_0_14(Second)
    assert refusals(log) == []
    log.append(log.replica.versions_entry(level))
    assert (log.replica.version_in_force, log.replica.upgrade) == (2, None)
    assert_begun(log, level == Level.V0_15)


@pytest.mark.parametrize("level", [Level.V0_14, Level.V0_15])
def test_a_migration_begins_the_refusals_if_all_members_have_them(level):
    log = log_of_0_14(Migrated)
    assert (log.migrate(level), log.replica.version_in_force, log.replica.upgrade) == ("", 2, None)
    assert_begun(log, level == Level.V0_15)


def test_a_recorded_level_does_not_change_the_offer_of_a_migration():
    log = log_of_0_14(Migrated)
    offer = log.replica.switching.offer
    log.append(log.replica.next_upgrade(CURRENT, True))
    assert log.replica.switching.offer == offer != ""


def test_a_migration_with_a_decimal_fails_unless_it_has_run_beside_0_14():
    assert "parameter 1 is a Decimal" in log_of_0_14(MigratedWithDecimal).migrate(Level.V0_15)
    log = log_of_0_14(MigratedWithDecimal)
    assert log.migrate(Level.V0_14) == ""
    assert log.replayed(MigratedWithDecimal).machine.db.execute("SELECT * FROM orders") == [("9.50",)] * 2


def test_a_part_that_is_not_active_yet_accepts_what_0_14_has_written_to_it():
    class WithBills(Second):
        bills: Jobs[dict]

        @command
        def mail(self) -> None:
            self.bills.put({"price": PRICE})

    assert refusals(log_of_0_14(WithBills)) == []


def test_a_stored_job_still_reaches_its_worker():
    log = log_of_0_14(Second)
    log.append(log.replica.versions_entry(CURRENT))
    assert log.call(Shop.mails.claim, "ann").payload == {"price": "9.50"}


class MigratedJobs(Shop):
    version = 2

    @migration
    def convert(self, old: Shop) -> None:
        self.mails.migrate_from(old.mails, lambda mail: {"total": mail["price"] * 2})


class ConvertedJobs(Shop):
    version = 2

    @migration
    def convert(self, old: Shop) -> None:
        self.mails.migrate_from(old.mails, lambda mail: {"price": str(mail["price"])})


def test_migrate_from_refuses_a_decimal_unless_it_has_run_beside_0_14():
    assert "job 1: the payload has a value of the type Decimal" in log_of_0_14(MigratedJobs).migrate(Level.V0_15)
    assert log_of_0_14(ConvertedJobs).migrate(Level.V0_15) == ""
    log = log_of_0_14(MigratedJobs)
    assert log.migrate(Level.V0_14) == ""
    assert log.replayed(MigratedJobs).machine.mails.claim("ann").payload == {"total": 19}


class WithDeadLetters(Second):
    dead: Jobs[dict]

    @on_failed("mails")
    def keep(self, job: Failed[dict]) -> None:
        self.dead.put({"mail": job.payload, "fee": PRICE})


def test_a_hook_can_put_a_decimal_only_for_a_stored_job_that_has_one():
    log = log_of_0_14(WithDeadLetters)
    log.append(log.replica.versions_entry(CURRENT))
    log.call(Shop.mails.put, {"cents": 950}, attempts=1)
    for _ in range(2):
        job = log.call(Shop.mails.claim, "ann")
        log.call(Shop.mails.fail, job.id, job.token, "bounced")
    assert log.call(WithDeadLetters.dead.claim, "bob").payload["mail"] == {"price": "9.50"}
    assert log.ask(WithDeadLetters.dead.totals).put == 1
    assert "mail" in refusals(log)


def of(kind):
    return make_dataclass("Row", [("total", kind)])


@pytest.mark.parametrize(
    "into", [Total, of(Decimal | None), attrs.make_class("Row", {"total": attrs.field(type=Decimal)})]
)
def test_into_reads_a_decimal_from_a_text_or_an_integer_but_not_from_a_float(into):
    db = Shop().db
    rows = db.execute("SELECT '9.50' AS total UNION ALL SELECT 7", into=into)
    assert [repr(each.total) for each in rows] == ["Decimal('9.50')", "Decimal('7')"]
    with pytest.raises(DatabaseError, match=r"`total` has the float 9\.5,"):
        db.execute("SELECT 1.5 AS other, 7 AS total UNION ALL SELECT 1.5, 9.5", into=into)


@pytest.mark.parametrize("kind", [float, Decimal | float])
def test_into_reads_a_float_for_a_field_that_accepts_one(kind):
    assert repr(Shop().db.execute("SELECT 9.5 AS total", into=of(kind))[0].total) == "9.5"


def test_a_named_parameter_is_refused_and_an_unused_one_is_not():
    db = Shop().db
    assert db.execute("SELECT :cents", {"cents": 950, "price": PRICE}) == [(950,)]
    with pytest.raises(InvalidStatement, match="is a Decimal"):
        db.executemany("INSERT INTO orders VALUES (:price)", [{"price": "1"}, {"price": PRICE}])
