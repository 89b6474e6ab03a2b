"""In the log of a cluster of txraft 0.7, the rules of release 0.8 start with an `Activate` entry."""

from msgspec.structs import replace

from txraft.core.levels import CURRENT, Level
from txraft.core.membership import Membership
from txraft.deploy.rules import recording
from txraft.deploy.rules.facts import Facts
from txraft.deploy.rules.peer_status import DeploymentStatus
from txraft.deploy.source_archive.archives import KEYS, Archive
from txraft.sessions.active_code import UNCOUNTED, Activate, CodeId

FILES, BUILDS = {"prices": "1"}, {"Python": "3"}
ACTIVE = Activate("f", {}, 1, {}, {}, FILES, BUILDS, stated_level=7)
CODE = CodeId("f", {}, FILES, BUILDS)


def facts_of(active=ACTIVE, code=CODE):
    others = {"b": DeploymentStatus(code, True, True, False, 0, "", False)}
    members = Membership("c", ("a", "b"))
    return Facts(server_id="a", membership=members, active=active, others=others, code=code)


def test_the_leader_records_the_newer_level_once():
    assert recording.may_protect(facts_of()) and recording.level_to_record(facts_of()) == 8
    assert not recording.may_protect(facts_of(replace(ACTIVE, stated_level=8)))


def test_the_recorded_level_never_falls():
    assert recording.level_to_record(facts_of(replace(ACTIVE, stated_level=99))) == 99


def test_an_entry_has_the_level_that_it_states():
    levels = [replace(ACTIVE, stated_level=each).level for each in (None, 7, 8, 99)]
    assert levels == [Level.V0_6, Level.V0_7, Level.V0_8, CURRENT]


def test_the_keys_start_to_count_once_all_members_have_reported_theirs():
    facts = facts_of(code=replace(CODE, keys={"limit": "1"}))
    assert recording.keys_to_record(replace(facts, others={})) == (None, False)
    assert recording.keys_to_record(facts) == ({"limit": "1"}, False)


def test_a_typed_machine_records_no_keys():
    assert recording.keys_to_record(facts_of()) == (None, False)


def test_an_entry_with_keys_needs_an_archive_that_is_known_to_have_their_values():
    of_0_7 = Archive("", 1, "", {"f": FILES})
    without, limited = (Archive("", 2, "", {"f": FILES, "f" + KEYS: keys}) for keys in ({}, {"limit": "1"}))
    entries = [replace(ACTIVE, keys=keys) for keys in (None, {}, {"limit": "1"}, {"limit": UNCOUNTED})]
    assert [[archive for archive in (of_0_7, without, limited) if archive.has(entry)] for entry in entries] == [
        [of_0_7, without, limited],
        [without],
        [limited],
        [without, limited],
    ]
