"""When a cluster's commands become transactions, and which classes each rule refuses."""

import contextlib

import pytest

from tests.support.projects import in_asyncio
from tests.support.typed_log import Log
from txraft import Machine, command, migration
from txraft.core.levels import CURRENT, Level
from txraft.errors import UnsafeCode
from txraft.server.check_config import check_fit
from txraft.server.plan import make_plan
from txraft.typed.plugin import TypedPlugin
from txraft.typed.replica.offline_checks import last_active
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.versions.advice import UnfitClass
from txraft.typed.versions.atomicity import require_fitting_rule


class Notes(Machine):
    count: int


class LaterNotes(Notes):
    version = 2


class Wallet(Machine):
    cents: dict[str, int]
    notes: Notes

    @command
    def pay(self, payer: str, payee: str) -> None:
        self.cents[payer] = self.cents.get(payer, 0) - 1
        self.cents[payee] += 1


class Second(Wallet):
    version = 2


class WithLaterPart(Wallet):
    notes: LaterNotes


class Migrated(Second):
    @migration
    def convert(self, old: Wallet) -> None:
        pass


def fail(log, payer):
    with pytest.raises(KeyError):
        log.call(Wallet.pay, payer, "nobody")


def upgrade(log, level, with_version):
    log.append(log.replica.next_upgrade(level, with_version))


def rule_of(log, machine):
    """Return whether failed commands are undone, after checking that a replay, a snapshot and the log agree."""
    restored = TypedStateMachine(machine)
    restored.restore(chunks := log.replica.snapshot())
    fail(log, "probe")
    replayed = log.replayed(machine)
    assert replayed.machine.cents == log.replica.machine.cents
    read = last_active(None, enumerate(log.entries, 1)), last_active(chunks[0], [])
    assert {each.is_atomic for each in (log.replica, restored, replayed, *read)} == {log.replica.is_atomic}
    assert log.replica.is_atomic is ("probe" not in log.replica.machine.cents)
    return log.replica.is_atomic


@pytest.mark.parametrize("level", [Level.V0_15, CURRENT])
def test_a_new_cluster_has_the_rule_of_its_level(level):
    assert rule_of(Log.of_level(level, Wallet), Wallet) is (level == CURRENT)


@pytest.mark.parametrize(("level", "suspects"), [(Level.V0_15, 1), (CURRENT, 2)])
def test_a_standby_suspects_no_bug_after_a_failed_call_that_its_version_would_have_undone(level, suspects):
    log = Log.of_level(level, Second, first=Wallet)
    log.replica.txraft_failures.standby_since = lambda: 1
    fail(log, "ann")
    fail(log, "bo")
    assert len(log.replica.txraft_failures.suspects) == suspects


def test_an_upgrade_of_txraft_keeps_the_old_rule():
    log = Log.of_level(Level.V0_15, Wallet)
    upgrade(log, CURRENT, False)
    assert not rule_of(log, Wallet)


@pytest.mark.parametrize(
    ("steps", "is_atomic"),
    [
        ([(CURRENT, False), (CURRENT, True)], True),
        ([(CURRENT, True)], True),
        # This leader hasn't met all members, but the log has their level.
        ([(CURRENT, False), (Level.V0_15, True)], True),
        ([(Level.V0_15, True), (CURRENT, False)], False),
    ],
)
def test_a_higher_version_starts_the_rule_once_all_members_have_the_level(steps, is_atomic):
    log = Log.of_level(Level.V0_15, Second, Wallet)
    fail(log, "ann")
    for step in steps:
        upgrade(log, *step)
    assert rule_of(log, Second) is is_atomic
    assert log.replica.machine.cents["ann"] == -1


def test_the_version_of_a_part_starts_nothing_because_a_library_may_raise_it():
    log = Log.of_level(Level.V0_15, WithLaterPart, Wallet)
    upgrade(log, CURRENT, True)
    assert log.replica.versions() == {"": 1, "notes": 2}
    assert not rule_of(log, WithLaterPart)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("first", "then", "is_atomic"),
    [(Level.V0_15, Level.V0_15, False), (Level.V0_15, CURRENT, True), (CURRENT, CURRENT, True)],
)
def test_a_migration_starts_or_keeps_the_rule(first, then, is_atomic):
    log = Log.of_level(first, Migrated, Wallet)
    if then > first:
        upgrade(log, then, False)
    fail(log, "ann")
    assert log.migrate(then) == ""
    assert rule_of(log, Migrated) is is_atomic
    assert ("ann" in log.replica.machine.cents) is (first < CURRENT)


# -- refusals

SOURCE = """\
import txraft
from txraft.parts import Database

class Door(txraft.Machine):
    version = {version}
    count: int
    {members}

    @txraft.command
    def knock(self, word: str) -> None:
        {body}
"""
DATABASE = "db: Database = Database('CREATE TABLE a (b)')"
LOCKOUT = "if word: self.count += 1; raise ValueError"
PROGRAMS = {
    "plain": ("", "self.count += 1"),
    "late check": ("", "self.count += 1\n        if word: raise ValueError"),
    "lockout": ("", LOCKOUT),
    "counted attempt": ("", "self.count += 1\n        if word: return\n        raise ValueError"),
    "keeping": ("", LOCKOUT.replace("raise", "txraft.keep_changes(); raise")),
    "tables": (DATABASE, LOCKOUT),
    "tables and a list": (f"{DATABASE}; words: list[str]", "self.words.append(word)"),
}
RAISE, UPGRADE, CORRECT = "`version = 2`", "txraft 0.16 on all members first", "a correction of door.py:1"
OLD = {"late check": CORRECT, "keeping": RAISE, "tables and a list": RAISE}
MIXED = {"late check": CORRECT, "keeping": UPGRADE, "tables and a list": UPGRADE}
NEW = {"lockout": CORRECT}
SWITCH = NEW | {"counted attempt": CORRECT}
SITUATIONS = {
    # The levels that the log has recorded, the class's version, what else is known, and what each refusal asks for.
    "a new cluster": ([], 1, "", NEW),
    "an edit under the new rule": ([CURRENT], 1, "edit", NEW),
    "the active code under the new rule": ([CURRENT], 1, "", {}),
    "a version under the new rule": ([CURRENT], 2, "", NEW),
    "the active code beside 0.15": ([Level.V0_15], 1, "", MIXED),
    "an edit beside 0.15": ([Level.V0_15], 1, "edit", MIXED),
    "a version beside 0.15": ([Level.V0_15], 2, "edit", MIXED | dict.fromkeys(SWITCH, UPGRADE)),
    "the active code after the upgrade": ([Level.V0_15, CURRENT], 1, "", OLD),
    "an edit after the upgrade": ([Level.V0_15, CURRENT], 1, "edit", dict.fromkeys({*PROGRAMS} - {"tables"}, RAISE)),
    "a version after the upgrade": ([Level.V0_15, CURRENT], 2, "edit", SWITCH),
    "an edit on a backup": ([Level.V0_15], 1, "edit restore", OLD),
    "a version on a backup": ([Level.V0_15], 2, "edit restore", SWITCH),
}


def door(project, program, version=1):
    members, body = PROGRAMS[program]
    return project.load("door:Door", {"door.py": SOURCE.format(version=version, members=members, body=body)})


def active_after(machine, levels):
    log = Log.of_level(levels[0], machine)
    for level in levels[1:]:
        upgrade(log, level, False)
    return log.replica.active


@pytest.mark.gate
@pytest.mark.parametrize(("levels", "version", "facts", "expected"), SITUATIONS.values(), ids=SITUATIONS)
def test_a_class_must_fit_the_rule_under_which_it_would_run(project, levels, version, facts, expected):
    needs = {}
    for program in PROGRAMS:
        active = active_after(door(project, program), levels) if levels else None
        try:
            require_fitting_rule(door(project, program, version), active, "restore" in facts, "edit" in facts)
        except UnfitClass as error:
            needs[program] = CORRECT if error.need.startswith(CORRECT) else error.need
    assert needs == expected


@pytest.mark.gate
def test_a_refused_edit_names_the_line_to_change_and_keep_changes(project):
    machine = door(project, "plain")
    with pytest.raises(UnfitClass, match=r"write `version = 2` in the class Door \(door.py:5\).*keep_changes\(\)"):
        require_fitting_rule(machine, active_after(machine, [Level.V0_15, CURRENT]), False, True)


@pytest.mark.gate
def test_a_lockout_is_refused_if_the_same_version_adds_a_database(project):
    active = active_after(door(project, "lockout"), [Level.V0_15, CURRENT])
    with pytest.raises(UnfitClass, match="undoes the change"):
        require_fitting_rule(door(project, "tables", 2), active, False, True)


@pytest.mark.gate
def test_a_lockout_is_refused_before_the_switch_if_the_same_version_drops_the_database(project):
    active = active_after(door(project, "tables"), [Level.V0_15, CURRENT])
    with pytest.raises(UnfitClass, match="undoes the change"):
        require_fitting_rule(door(project, "lockout", 2), active, False, True)


@pytest.mark.gate
def test_a_database_can_be_added_beside_mutable_attributes_and_one_transaction_covers_both(project):
    body = "self.words.append(word); self.db.execute('INSERT INTO a VALUES (?)', (word,)); int(word)"
    sources = (1, "words: list[str]", "self.words.append(word); int(word)"), (2, PROGRAMS["tables and a list"][0], body)
    first, second = (
        project.load("door:Door", {"door.py": SOURCE.format(version=version, members=members, body=body)})
        for version, members, body in sources
    )
    log = Log.of_level(Level.V0_15, second, first)
    upgrade(log, CURRENT, True)
    for word in ("1", "x", "2"):
        with contextlib.suppress(ValueError):
            log.call(second.knock, word)
    assert log.replica.machine.words == ["1", "2"]
    assert log.replica.machine.db.execute("SELECT b FROM a") == [("1",), ("2",)]


@pytest.mark.full
@in_asyncio
async def test_an_embedded_server_refuses_a_lockout_and_undoes_its_first_command(project):
    with pytest.raises(UnsafeCode, match="undoes the change"):
        async with project.serving(door(project, "lockout")):
            pass
    async with project.serving(machine := door(project, "late check")) as server:
        with pytest.raises(ValueError):
            await server.call(machine.knock, "wrong")
        assert server.node.machine.machine.count == 0


@pytest.mark.gate
def test_check_config_only_warns_about_a_lockout_if_the_server_may_join_a_cluster(project, monkeypatch):
    monkeypatch.chdir(project.directory)
    project.write({"raft.conf": "servers=127.0.0.1:29922,127.0.0.1:29923"})
    plugin = TypedPlugin(door(project, "lockout"))
    [note] = check_fit(make_plan("raft.conf", [], plugin), plugin.build({}))
    assert note.startswith("warning: a new cluster will refuse this: door.py:11: Door.knock raises")
