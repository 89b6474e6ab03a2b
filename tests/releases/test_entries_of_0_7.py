"""In a cluster of txraft 0.7, the new rules begin with an `Activate` entry, once all members have release 0.8."""

from msgspec.structs import replace

from txraft.core.levels import CURRENT, Level
from txraft.core.membership import Membership
from txraft.deploy.rules import recording
from txraft.deploy.rules.facts import Facts
from txraft.deploy.rules.peer_status import DeploymentStatus
from txraft.sessions.active_code import Activate, CodeId

FILES, BUILDS = {"prices": "1"}, {"Python": "3"}
ACTIVE = Activate("f", {}, 1, {}, {}, FILES, BUILDS, stated_level=7)
CODE = CodeId("f", {}, FILES, BUILDS)


def facts_of(level, active=ACTIVE):
    others = {"b": DeploymentStatus(CODE, True, True, False, 0, "", False)}
    members = Membership("c", ("a", "b"))
    return Facts(server_id="a", membership=members, active=active, level=level, others=others, code=CODE)


def test_the_level_is_recorded_once_all_members_have_it():
    assert not recording.may_protect(facts_of(7))
    assert recording.may_protect(facts_of(8)) and recording.level_to_record(facts_of(8)) == 8


def test_the_recorded_level_never_falls():
    assert recording.level_to_record(facts_of(7, replace(ACTIVE, stated_level=8))) == 8


def test_an_entry_has_the_level_that_it_states():
    levels = [replace(ACTIVE, stated_level=each).level for each in (None, 7, 8, 99)]
    assert levels == [Level.V0_6, Level.V0_7, Level.V0_8, CURRENT]
