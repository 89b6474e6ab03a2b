"""Releases of a shop whose rows store the values of an enum that no annotation names. See `rollouts`."""

from tests.support.processes import DEADLINE_S
from tests.support.rollouts import SCHEMA, Release, shop

MOVED = "the value of `Status.OPEN` now belongs to `Status.DRAFT`"


def with_statuses(members, version=1):
    """Return a release in which each order's price is the name of the member that a stored value stands for."""
    lines = "".join(f"    {each if '=' in each else each + ' = enum.auto()'}\n" for each in members.split())
    source = shop("price = Status.PAID.name", "from statuses import Status", members=f"version = {version}", sql=True)
    source = source.replace("(name, str(price)))", "(name, Status.PAID))").replace(
        'self.db.execute("SELECT name, price FROM orders ORDER BY id")',
        '[(it[0], Status(int(it[1])).name) for it in self.db.execute("SELECT name, price FROM orders ORDER BY id")]',
    )
    statuses = f"import enum\n\nclass Status(enum.Enum):\n{lines}"
    return Release({"app/shop.py": source, "app/statuses.py": statuses, "app/schema.sql": SCHEMA})


FIRST = with_statuses("OPEN PAID")
APPENDED = with_statuses("OPEN PAID LOST")
INSERTED = with_statuses("DRAFT OPEN PAID LOST")
RENAMED = with_statuses("OPEN PAID GONE=9")


def in_cents(version, migration=""):
    """Return a release of a shop without a `Database`. `migration` is the body of a method that reads version 1."""
    members, top = f"version = {version}", ""
    if migration:
        members += f"\n@migration\ndef convert(self, old: shop_v1.Shop) -> None:\n    {migration}"
        top = "import shop_v1\nfrom txraft import migration"
    first = {"app/shop_v1.py": shop(members="version = 1")} if migration else {}
    return Release({"app/shop.py": shop(top=top, members=members), **first})


def require_refusal(host, release, text):
    """Start a stopped host with this release, and check that it exits with this text."""
    host.start(release)
    assert host.process.wait(DEADLINE_S) == 1
    assert text in host.output.rpartition("--- start")[2]
