"""A replica has a newer revision of `Database` than the cluster, and the same `version` of the user's class."""

import dataclasses
from unittest import mock

import pytest

from tests.support.sql_scripts import digest, hotel
from tests.support.typed_log import Log
from txraft import command
from txraft.errors import WrongVersion
from txraft.parts import Database
from txraft.typed.replica.offline_checks import require_fit
from txraft.typed.state_machine import TypedStateMachine

ROOMS = "CREATE TABLE rooms (number)"
WITH_BEDS = "CREATE TABLE rooms (number, beds)"


def log_of_earlier_release(machine, revision=4):
    """Return a log that has activated this class with an earlier revision, by default that of release 0.10."""
    with mock.patch.object(Database, "_txraft_revision", revision):
        return Log(machine)


def with_limit(max_bytes):
    return type("Hotel", (hotel(ROOMS),), {"db": Database(ROOMS, max_bytes=max_bytes)})


changed_classes = pytest.mark.parametrize("changed", [hotel(WITH_BEDS), with_limit(1 << 21)], ids=["column", "limit"])


@changed_classes
def test_a_changed_database_needs_a_new_version_although_a_revision_is_pending(changed):
    log = log_of_earlier_release(hotel(ROOMS))
    for fitting in (hotel(ROOMS), hotel(WITH_BEDS, version=2)):
        require_fit(fitting, None, enumerate(log.entries, 1))
    with pytest.raises(WrongVersion, match="has changed, but the version of Hotel is still 1"):
        require_fit(changed, None, enumerate(log.entries, 1))


@changed_classes
def test_a_log_in_which_a_revision_has_changed_the_database_still_replays(changed):
    """Release 0.11 accepted such a class, and activated its changes together with the revision."""
    entries = log_of_earlier_release(hotel(ROOMS)).entries
    replica = TypedStateMachine(changed)
    replica.defer_table_check()
    replica.apply(1, entries, 1000)
    entries.append(replica.upgrade)
    replica.apply(2, entries[1:], 1000)
    assert (replica.upgrade, replica.class_refusal, replica.table_differences) == (None, "", [])
    require_fit(changed, None, enumerate(entries, 1))


def test_the_revision_that_waits_for_a_new_version_excuses_no_change_in_a_replay():
    entries = log_of_earlier_release(hotel(ROOMS), revision=9).entries
    replica = TypedStateMachine(with_limit(1 << 21))
    replica.defer_table_check()
    with pytest.raises(WrongVersion, match="has changed, but the version of Hotel is still 1"):
        replica.apply(1, entries, 1000)


def hotel_with_guests(guest_class, newcomer):
    """Return a class that declares an attribute of `guest_class`, and stores `newcomer` in it."""

    class Hotel(hotel(ROOMS)):
        guest: guest_class | None

        @command
        def check_in(self) -> None:
            self.guest = newcomer

    return Hotel


def test_the_digest_covers_a_subclass_that_was_added_without_a_new_version():
    @dataclasses.dataclass(frozen=True)
    class Guest:
        name: str

    log = log_of_earlier_release(hotel_with_guests(Guest, None))

    @dataclasses.dataclass(frozen=True)
    class Regular(Guest):
        visits: int

    digests = []
    for visits in (1, 1, 2):
        machine = hotel_with_guests(Guest, Regular("ann", visits))
        log.replica = log.replayed(machine)
        log.call(machine.check_in)
        assert log.replica.upgrade is not None
        digests.append(digest(log)["guest"])
    assert digests[0] == digests[1] != digests[2]


def test_a_restore_does_not_run_post_init_again():
    made = []

    @dataclasses.dataclass(frozen=True)
    class Guest:
        name: str

        def __post_init__(self):
            made.append(self.name)

    ann = Guest("ann")
    log = log_of_earlier_release(old := hotel_with_guests(Guest, ann))
    log.call(old.check_in)
    replica = TypedStateMachine(hotel_with_guests(Guest, ann))
    replica.restore(log.replica.snapshot())
    assert (replica.machine.guest, made) == (ann, ["ann"]) and replica.upgrade is not None
