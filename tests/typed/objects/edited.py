"""A shop with plain classes and models, and helpers that deploy edits of it."""

from tests.support.typed_log import Log
from txraft.core.levels import CURRENT
from txraft.typed.state_machine import TypedStateMachine

SHOP = """
from collections import defaultdict, deque
from typing import Any
from sortedcontainers import SortedDict
from txraft import Machine, command, migration, query
from {package}.models import Cart, User

class Shop(Machine):
    version = 1
    carts: dict[str, Cart]
    users: list[User]
    last: list[int]
    prices: dict[int, int]
    ranks: SortedDict[int, Cart]
    recent: deque[Cart] = deque(maxlen=2)

    @command
    def add(self, user: User) -> None:
        self.users.append(user)
        self.carts[user.name] = cart = Cart(user.name)
        self.ranks[-len(self.carts)] = cart
        self.recent.append(cart)
"""
MODELS = """
from dataclasses import dataclass
from pydantic import BaseModel, Field, PrivateAttr, field_validator
from .items import Item

class Base: pass

class Cart(Base):
    visits = 0
    def visit(self): self.visits += 1
    def close(self): self.closed = True
    def __init__(self, owner):
        self.owner = owner
        self.items = [Item(3, self)]
        self.tag, self.note = Tag(), Note()

class Mailer:
    def __init__(self): self.host = ""

class Tag(BaseModel):
    text: str = ""

@dataclass
class Note:
    body: str = ""

class User(BaseModel):
    name: str
    age: int = 0
"""
ITEMS = """
from collections import deque

class Item:
    def __init__(self, price, cart):
        self.price = price
        self.cart = cart
        self.notes = []
"""
PRICE, NOTES, VERSION = "self.price = price", "self.notes = []", ("version = 1", "version = 2")
TAX = PRICE, f"{PRICE}; self.tax = 7", "class Item:", "class Item:\n    tax = 0"


def files(*edits, package="shop"):
    """Return the files of a release, in which each even item of `edits` is replaced by the next."""
    found = {"__init__": SHOP.format(package=package), "models": MODELS, "items": ITEMS}
    for old, new in zip(edits[::2], edits[1::2], strict=True):
        assert any(old in text for text in found.values())
        found = {name: text.replace(old, new) for name, text in found.items()}
    return {f"{package}/{name}.py": text for name, text in found.items()}


def log_of(project, *edits, more=(), names=("ann", "bo")):
    shop = project.load("shop:Shop", files(*edits) | dict(more))
    log = Log.of_level(CURRENT, shop)
    for name in names:
        log.call(shop.add, {"name": name})
    log.chunks, log.digest = log.replica.snapshot(), digest_of(log.replica)
    return log


def digest_of(replica):
    return replica.digest(lambda count: None)


def started(project, log, *edits, replays=False, more=(), is_restore=False):
    """Return a standby with the edited code, which has caught up and judged the edit."""
    shop = project.load("shop:Shop", files(*edits) | dict(more))
    if replays:
        replica = log.replayed(shop)
    else:
        (replica := TypedStateMachine(shop)).restore(log.chunks)
    replica.require_sound_edit(False, is_restore)
    return replica


def activate(log, replica):
    log.replica = replica
    log.append(replica.next_upgrade(CURRENT, True))
    log.chunks = replica.snapshot()


def first_item(replica):
    return replica.machine.carts["ann"].items[0]


def migrated(project, log, *edits, body="pass", drop=()):
    """Run a migration from a copy of the first release, and return its problem."""
    method = f"    @migration(drop={drop})\n    def convert(self, old: shop_v1.Shop) -> None:\n        {body}\n"
    edits = *edits, *VERSION, "    @command", f"{method}    @command", "from typing", "import shop_v1\nfrom typing"
    log.replica = started(project, log, *edits, more=files(package="shop_v1"))
    return log.migrate()
