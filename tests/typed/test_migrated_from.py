"""`migrated_from` stands for a deleted migration."""

import pytest

from tests.support.typed_log import Log
from txraft.core.levels import CURRENT, Level
from txraft.errors import WrongVersion
from txraft.typed.state_machine import TypedStateMachine
from txraft.user_code.fingerprint import code_of, is_among

SOURCE = """\
from txraft import Machine, command, migration
class Till(Machine):
    total: int
    {part}
class Shop(Machine):
    version = {version}
    till: Till
    @command
    def sell(self) -> None: ...
    {line}
"""


@pytest.fixture
def shop(project):
    def load(version, line="", part="", old=0):
        files, top = {}, ""
        if old:
            files, top = {"shop_old.py": SOURCE.format(version=old, line="", part="")}, "import shop_old\n"
            line += "\n    @migration\n    def convert(self, old: shop_old.Shop) -> None: pass"
        return project.load(
            "shop:Shop", files | {"shop.py": top + SOURCE.format(version=version, line=line, part=part)}
        )

    return load


def opened(machine, replica):
    made = TypedStateMachine(machine)
    made.restore(replica.snapshot())
    return made


def judge(machine, replica):
    opened(machine, replica).require_sound_edit(is_active=False, is_restore=False)


def migrated(shop, level):
    first = shop(1)
    log = Log.of_level(level, shop(2, old=1), first)
    assert log.migrate(level) == ""
    return log


def raise_level(replica):
    replica.apply(replica.position[0] + 1, [replica.next_upgrade(CURRENT, False)], 1000)
    return replica


def test_the_line_refuses_data_up_to_its_version(shop):
    first, second = (Log.of_level(CURRENT, shop(each)).replica for each in (1, 2))
    assert "no longer has the migration from version 1" in opened(shop(3, "migrated_from = 1"), first).class_refusal
    assert opened(shop(3, "migrated_from = 1"), second).class_refusal == ""
    assert opened(shop(3, "migrated_from = 2", old=1), first).class_refusal == ""
    assert "migration from version 1" in opened(shop(3, "migrated_from = 1", old=2), first).class_refusal
    assert "Shop.till no longer" in opened(shop(2, part="version = 2; migrated_from = 1"), first).class_refusal


def test_data_of_another_shape_is_sent_to_the_release_with_the_migration(shop):
    first = Log.of_level(CURRENT, shop(1, "dollars: int")).replica
    with pytest.raises(WrongVersion, match=r"no longer has the migration from version 1\. Use a release that has"):
        opened(shop(2, "migrated_from = 1"), first)


@pytest.mark.parametrize("line", ["migrated_from: int = 1", "migrated_from = 'x'", "def migrated_from(self): ..."])
def test_a_class_may_use_the_name_for_something_else(shop, line):
    first = Log.of_level(CURRENT, shop(1)).replica
    assert opened(shop(2, line), first).class_refusal == ""


def test_the_number_can_be_neither_omitted_nor_lowered(shop):
    replica = migrated(shop, CURRENT).replica
    judge(shop(2, "migrated_from = 1"), replica)
    with pytest.raises(WrongVersion, match="Write `migrated_from = 1`"):
        judge(shop(2), replica)
    replica = Log.of_level(CURRENT, shop(3, "migrated_from = 2")).replica
    with pytest.raises(WrongVersion, match="Write `migrated_from = 2`"):
        judge(shop(3, "migrated_from = 1"), replica)


def test_a_migration_that_was_deleted_before_the_upgrade_is_asked_for_at_the_next_version(shop):
    replica = migrated(shop, Level.V0_15).replica
    judge(shop(3), replica)
    replica = raise_level(opened(shop(2), replica))
    judge(shop(2), replica)
    for line, old in ("migrated_from = 1", 0), ("migrated_from = 1", 2), ("", 1):
        judge(shop(3, line, old=old), replica)
    for old in 0, 2:
        with pytest.raises(WrongVersion, match="Write `migrated_from = 1`"):
            judge(shop(3, old=old), replica)


def test_a_cluster_that_started_later_refuses_only_a_new_migration(shop):
    judge(shop(3, old=1), Log.of_level(CURRENT, shop(2, old=1)).replica)
    replica = Log.of_level(CURRENT, shop(2)).replica
    with pytest.raises(WrongVersion, match="Add a migration from version 2"):
        judge(shop(3, old=1), replica)


def test_the_line_alone_is_not_an_edit_that_needs_a_version(shop):
    known = [code_of(shop(2, old=1)).fingerprint]
    assert is_among(code_of(shop(2, "migrated_from = 1  # Dollars.")), known)
    assert not is_among(code_of(shop(2, "migrated_from = 1\n    limit = 2")), known)
