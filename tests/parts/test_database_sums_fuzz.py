"""
Runs random commands on random tables, since a wrong sum can fail a replay, or confirm a wrong standby.

Three replicas take each step: one with running sums, one whose apsw has no hook, and one of revision 4. Their results,
errors, rows and sizes must be equal. Each known sum must equal a scan, and the digest that docs/formats.md describes.
A failure prints its seed and its steps.
"""

import contextlib
import copy
import random
from collections import Counter
from unittest.mock import patch

import pytest

from tests.support.random_sql import RandomSql
from tests.support.summed import check, documented_digests, in_command, learn, new_store, restore
from txraft.errors import DatabaseError
from txraft.parts.database import engine, schema, sums
from txraft.parts.database.column_types import Column
from txraft.parts.database.importing import Import
from txraft.parts.database.pages import new_file
from txraft.parts.database.trial import CountingTrial
from txraft.typed.versions.scripts import Script

pytestmark = pytest.mark.full

STEPS = 120


class Replica:
    """Each method is a step, and returns what must be equal on all replicas."""

    def __init__(self, text, directory, max_bytes, revision, has_hook):
        self._hook = patch.object(sums, "HAS_HOOK", has_hook)
        with self._hook:
            self.store = new_store(text, directory, revision, max_bytes)

    def take(self, step, *arguments):
        with self._hook:
            return repr(outcome(step, self, *arguments)), self.store.sizes()["bytes"]

    def command(self, items, depth=1):
        """An item is a statement, a nested command, or None to fail. The command catches its items' errors."""
        results = []
        with in_command(self.store, depth):
            for item in items:
                if item is None:
                    raise DatabaseError(repr(results))
                results.append(
                    outcome(self._execute, item) if type(item) is str else outcome(self.command, item, depth + 1)
                )
        return results

    def _execute(self, sql):
        raw = self.store.connection.raw
        return self.store.execute(sql, ())[0], raw.changes(), raw.last_insert_rowid()

    def script(self, statements, before):
        tried = CountingTrial(self.store, 1000).run(Script([*enumerate(statements)], before=before))
        return tried.problem, tried.tables, outcome(self.store.run_script, tried.script) if not tried.problem else None

    def untried_script(self, statements):
        return self.store.run_script(Script([*enumerate(statements)]))

    def dry_run(self, sql):
        tried = CountingTrial(self.store, 1000).run(Script([(0, sql)]))
        return tried.problem, tried.tables

    def restart(self):
        image = self.store.freeze()
        restore(self.store, image.chunks())
        # An empty table's sum is known without a snapshot.
        before, after = (
            {name: each for name, each in one.sums.items() if any(each)} for one in (image, self.store.freeze())
        )
        assert after == (before if self.store.directory else {})

    def deepcopy(self):
        with contextlib.closing(self.store) as old:
            self.store = copy.deepcopy(old)
            self.store.directory = old.directory

    def migrate(self, statements):
        file = new_file(self.store.directory)
        with self._other_store() as other:
            other.begin_migration(self.store.freeze(), file, "", bool)
            results = [outcome(other.execute, sql, ())[0] for sql in statements]
            try:
                description = other.end_migration(schema.text_of(other.connection), bool)
            except ValueError as error:
                return error
        self.store.adopt(file, description)
        return results

    def import_own_rows(self):
        with self._other_store() as other, contextlib.closing(engine.connect(":memory:")) as source:
            source.deserialize("main", b"".join([*self.store.freeze().pages.chunks()][1:]))
            # Most random tables have a text in a numeric column, and a refused import would test no sums.
            with patch.object(Column, "refusals", return_value=()):
                counts = Import(source, other).run(int)
            restore(self.store, other.freeze().chunks())
        return counts

    def _other_store(self):
        connection = self.store.connection
        return contextlib.closing(
            new_store(schema.text_of(connection), self.store.directory, connection.rules.revision)
        )


def outcome(function, *arguments):
    try:
        return function(*arguments)
    except DatabaseError as error:
        return repr(error), "failed"


class Run:
    """:ivar counts: what has happened, to show that the run has tested something."""

    def __init__(self, seed, directory):
        rng = self.rng = random.Random(seed)
        self.sql, self.counts = RandomSql(rng), Counter()
        self.limits = {"BULK_ROWS": rng.choice([4000, 4000, 25, 6]), "BULK_BYTES": rng.choice([1 << 24, 1 << 24, 9000])}
        text = self.sql.schema()
        settings = text, rng.choice([directory, directory, None]), rng.choice([1 << 30, 1 << 30, 100_000])
        self.replicas = [Replica(*settings, *kind) for kind in [(9, True), (9, False), (4, True)]]
        self.story = [f"seed {seed}, {self.limits}, {settings[1:]}", text]
        self._used = []
        self._scans = []  # Those that have begun, and aren't learned yet.

    @property
    def store(self):
        return self.replicas[0].store

    def run(self):
        try:
            with patch.multiple(sums, **self.limits):
                learn(self.store)
                for _ in range(STEPS):
                    self._step()
                self._compare()
        except BaseException as error:
            error.add_note("\n".join(self.story))
            raise
        finally:
            for replica in self.replicas:
                replica.store.close()
        return self.counts

    def _step(self):
        rng, installs = self.rng, (self.store, self.store.installs)
        step, *arguments = (Replica.command, self._items()) if rng.random() < 0.92 else self._rare_step()
        self.story.append(f"{step.__name__} {arguments}")
        first, *others = [replica.take(step, *arguments) for replica in self.replicas]
        assert others == [first, first]
        self.counts[step.__name__] += not first[0].endswith("'failed')")
        is_new = installs != (self.store, self.store.installs)
        if is_new:
            self.sql.read(self.store.connection)
        if is_new and rng.random() < 0.8:
            learn(self.store)
        # A comparison settles the sums, so most steps go without one.
        if rng.random() < 0.2:
            self._compare()
        while self._scans and rng.random() < 0.4:
            self.story.append("learn")
            assert self.store.sums.learn(self._scans.pop(0)) == []

    def _statement(self):
        """Often repeat a statement, which then comes from the cache."""
        self._used.append(
            self.rng.choice(self._used) if self._used and self.rng.random() < 0.4 else self.sql.statement()
        )
        return self._used[-1]

    def _items(self):
        rng = self.rng
        items = [self._items() if rng.random() < 0.1 else self._statement() for _ in range(rng.choice([1, 1, 2, 4]))]
        return items + [None] * (rng.random() < 0.15)

    def _rare_step(self):
        statements, alterations = [self._statement(), self._statement()], [self.sql.alteration(), self.sql.alteration()]
        return self.rng.choice(
            [
                (Replica.script, statements, ""),
                (Replica.script, alterations, "a digest"),
                (Replica.untried_script, statements),
                (Replica.dry_run, statements[0]),
                (Replica.migrate, statements + alterations),
                (Replica.restart,),
                (self.rng.choice([Replica.deepcopy, Replica.import_own_rows]),),
            ]
        )

    def _compare(self):
        self.story.append("compare")
        known = self.store.freeze().sums
        expected, *others = [documented_digests(replica.store) for replica in self.replicas]
        assert others == [expected, expected]
        assert known == {name: expected[name] for name in known}
        digests, scanned = check(self.store, scans=self.rng.random() < 0.3)
        assert digests == expected
        assert check(self.replicas[1].store) == (expected, {})
        self._scans.append(scanned)
        filled = [name for name, digest in expected.items() if any(digest) and name != "sqlite_sequence"]
        self.counts.update("known" if name in known else "unknown" if name in scanned else "unfit" for name in filled)


def fuzz(seeds, directory):
    counts = sum((Run(seed, directory).run() for seed in seeds), Counter())
    assert counts["known"] > 2 * counts["unknown"] > 0
    assert counts["known"] > counts["unknown"] + counts["unfit"]
    return counts


def test_sums_equal_scans_and_the_hook_changes_nothing(tmp_path):
    assert fuzz(range(10), tmp_path)["import_own_rows"] >= 4


@pytest.mark.background
@pytest.mark.parametrize("first", [100, 200])
def test_the_same_with_many_seeds(tmp_path, first):
    counts = fuzz(range(first, first + 100), tmp_path)
    assert {*counts} >= {"script", "untried_script", "dry_run", "migrate", "restart", "deepcopy", "import_own_rows"}
