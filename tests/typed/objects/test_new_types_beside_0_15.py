"""A class with a type that release 0.15 can't handle runs only where each command is a transaction."""

import pytest

from tests.support.typed_log import Log
from txraft.core.levels import CURRENT, Level
from txraft.errors import WrongVersion
from txraft.typed.state_machine import TypedStateMachine

pytestmark = pytest.mark.full

SHOP = """
import dataclasses, ipaddress
from collections import Counter, deque
from typing import Annotated
import pydantic
from txraft import Machine, command, query
from txraft.parts import Jobs

class Cart: pass

class Mail(pydantic.BaseModel):
    to: str

@dataclasses.dataclass
class Quota:
    def __init__(self, limit=100): self.limit = limit

@pydantic.dataclasses.dataclass
class Point:
    x: Annotated[int, pydantic.Field(gt=0)]

class Shop(Machine):
    version = {}
    @command
    def ping(self) -> None: ...
    {}
"""
USES = {
    "last: deque[int]": "Shop.last uses deque",
    "carts: dict[str, Cart]": "Shop.carts uses Cart",
    "mails: Jobs[Mail]": "Shop.mails uses Mail",
    "@command\n    def ban(self, who: ipaddress.IPv4Address) -> None: ...": "Shop.ban uses IPv4Address",
    "@query\n    def count(self) -> Counter[str]: return Counter()": "Shop.count uses Counter",
    "quota: Quota = Quota(2)": "the initial value of Shop.quota",
}


def shop(project, version, member=""):
    return project.load("shop:Shop", {"shop.py": SHOP.format(version, member)})


@pytest.mark.parametrize("member", USES)
def test_a_new_type_waits_until_all_members_are_upgraded(project, member):
    log = Log.of_level(Level.V0_15, shop(project, 1))
    with pytest.raises(WrongVersion, match=f"{USES[member]}.*previous code with txraft 0.16 on all members"):
        log.replayed(shop(project, 2, member)).require_sound_edit(False, False, True)
    log.append(log.replica.next_upgrade(CURRENT, False))
    log.replica = log.replayed(shop(project, 2, member))
    log.replica.require_sound_edit(False, False, True)
    log.append(log.replica.versions_entry(CURRENT))
    assert log.replica.is_atomic and log.replica.snapshot()


@pytest.mark.parametrize("member", USES)
def test_a_new_cluster_with_an_old_member_never_activates_a_new_type(project, member):
    with pytest.raises(WrongVersion, match=f"{USES[member]}.*has an earlier release"):
        TypedStateMachine(shop(project, 1, member)).versions_entry(Level.V0_15)


def test_a_changed_result_needs_a_higher_version_although_no_schema_shows_it(project):
    query = "@query\n    def count(self) -> {}: return Counter()"
    log = Log.of_level(Level.V0_15, shop(project, 1, query.format("dict[str, int]")))
    log.append(log.replica.next_upgrade(CURRENT, False))
    with pytest.raises(WrongVersion, match=r"Shop\.count uses Counter.*write `version = 2`"):
        log.replayed(shop(project, 1, query.format("Counter[str]"))).require_sound_edit(False, False, True)


def test_what_release_0_15_accepted_still_runs_beside_it(project):
    log = Log.of_level(Level.V0_15, shop(project, 1, "points: list[Point]"))
    log.replica.require_sound_edit(True, False)
    log.replayed(shop(project, 2, "points: list[Point]; more: list[Point]")).require_sound_edit(False, False, True)
