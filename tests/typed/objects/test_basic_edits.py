"""The most common edits of a plain class. The slower `test_class_edits` has all others."""

import pytest

from tests.typed.objects.edited import (
    ITEMS,
    NOTES,
    PRICE,
    TAX,
    VERSION,
    digest_of,
    first_item,
    log_of,
    migrated,
    started,
)
from txraft.errors import WrongVersion

pytestmark = pytest.mark.gate


def test_a_class_may_move_and_may_gain_a_field_with_a_default_in_a_higher_version(project):
    log = log_of(project)
    moved = started(project, log, ".items import", ".goods import", more={"shop/goods.py": ITEMS})
    assert digest_of(moved) == log.digest
    assert first_item(started(project, log, *TAX, *VERSION)).tax == 0


@pytest.mark.parametrize(
    ("edits", "why"),
    [
        (TAX, "Write `version = 2`"),
        ((*TAX[:2], *VERSION), "line `tax = 0`"),
        ((NOTES, "self.notes = {}", *VERSION), "starts as `dict` instead of `list`"),
    ],
)
def test_an_edit_is_refused_with_advice(project, edits, why):
    with pytest.raises(WrongVersion, match=why):
        started(project, log_of(project), *edits)


def test_a_renamed_field_needs_a_migration(project):
    log, rename = log_of(project), (PRICE, "self.cost = price")
    with pytest.raises(WrongVersion, match="is no longer assigned"):
        started(project, log, *rename, *VERSION)
    body = "for cart in old.carts.values(): [it] = cart.items; it.cost = it.price; del it.price\n        "
    body += "self.carts, self.ranks, self.recent = old.carts, old.ranks, old.recent"
    assert migrated(project, log, *rename, body=body, drop=("carts", "ranks", "recent")) == ""
    assert first_item(log.replica).cost == 3
