"""What must not stop a server with a `Database`, and what must, although the machine's code catches it."""

import contextlib
import copy

import pytest

from tests.support.typed_log import Log
from txraft import Machine, command, migration, query
from txraft.errors import DatabaseError
from txraft.parts import Database
from txraft.parts.database import query_timer, shared_transaction
from txraft.parts.database.pages import PAGE_BYTES
from txraft.typed.state_machine import TypedStateMachine


class Notes(Machine):
    db: Database = Database("CREATE TABLE notes (text)")

    @command
    def add(self, length: int) -> list[str]:
        self.db.execute("INSERT INTO notes VALUES (zeroblob(?))", (length,))
        return sorted(self.db.metrics())

    @command
    def add_and_copy(self) -> None:
        self.add(1)
        copy.deepcopy(self)

    @query
    def measure(self, times: int) -> list[str]:
        return [sorted(self.db.metrics()) for _ in range(times)][-1]

    @query
    def count(self) -> int:
        return self.db.execute("SELECT count(*) FROM notes")[0][0]


def on_disk(directory, machine=Notes):
    """Return a log with one row, in a transaction that is still open."""
    log = Log(machine, Notes)
    log.replica = TypedStateMachine(machine)
    log.replica.txraft_files.keep_in(str(directory))
    log.replica.apply(1, log.entries, 1000)
    log.call(Notes.add, 1)
    return log


def test_a_query_that_is_late_can_still_read_the_sizes(tmp_path, monkeypatch):
    monkeypatch.setattr(query_timer, "QUERY_S", -1)
    assert on_disk(tmp_path).ask(Notes.measure, 2000) == ["bytes", "file_bytes", "max_bytes"]


def test_a_command_sees_only_the_sizes_that_all_servers_share(tmp_path):
    assert on_disk(tmp_path).call(Notes.add, 1) == ["bytes", "max_bytes"]


def test_a_command_cannot_copy_the_database(tmp_path):
    log = on_disk(tmp_path)
    with pytest.raises(DatabaseError, match="can't be copied"):
        log.call(Notes.add_and_copy)
    assert log.ask(Notes.count) == 1


def test_a_migration_fails_if_it_has_caught_damage_of_the_old_rows(tmp_path):
    class Counted(Machine):
        version = 2
        total: int = 0

        @migration(drop=["db"])
        def convert(self, old: Notes) -> None:
            with contextlib.suppress(BaseException):
                self.total = old.count()

        @query
        def count(self) -> int:
            return self.total

    log = on_disk(tmp_path, Counted)
    log.replica.snapshot()
    log.replica.transactions.store.connection.pages.file.write(bytes(PAGE_BYTES), PAGE_BYTES)
    assert "page 2 is damaged" in log.migrate()


def test_a_shared_transaction_ends_before_its_commit_would_take_long(tmp_path, monkeypatch):
    monkeypatch.setattr(shared_transaction, "SHARED_ROWS", 20)
    log = on_disk(tmp_path)
    pages = log.replica.txraft_files.store.connection.pages
    sizes = [len(pages)]
    for _ in range(2):
        for _ in range(shared_transaction.SHARED_ROWS // 2):
            log.call(Notes.add, 1000)
        sizes.append(len(pages))
    assert sizes[0] == sizes[1] < sizes[2]
