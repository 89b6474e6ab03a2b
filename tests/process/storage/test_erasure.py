"""Real servers begin with imported rows, and a person who is then deleted is in none of their files."""

import contextlib
import sqlite3

import pytest

from tests.support.deployed import Deployed, deploy
from tests.support.processes import RAFTCTL, free_ports, run, wait_until

SOURCE = """
from txraft import Machine, command, query
from txraft.parts import Database


class Club(Machine):
    db: Database = Database("CREATE TABLE people (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE)")
    newest: str = ""

    @command
    def join(self, name: str) -> int:
        self.newest = name
        return self.db.execute("INSERT INTO people (name) VALUES (?) RETURNING id", (name,))[0][0]

    @command
    def leave(self, name: str) -> None:
        self.db.execute("DELETE FROM people WHERE name = ?", (name,))

    @query
    def names(self) -> list[str]:
        return [self.newest, *(name for (name,) in self.db.execute("SELECT name FROM people ORDER BY id"))]
"""
# After a check, the backup would need one more snapshot than the test counts.
SETTINGS = "state_machine=bank:Club", "min_election_timeout=1000", "max_election_timeout=2000", "check_percent=0"
GONE = "Rumpelstiltskin"


def succeeds(done):
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def files_with(text, directory):
    files = (each for each in directory.rglob("*") if each.is_file())
    return sorted(str(each.relative_to(directory)) for each in files if text.encode() in each.read_bytes())


@pytest.mark.full
def test_a_deleted_person_is_in_no_file_and_an_edited_export_makes_a_new_cluster(tmp_path):
    with contextlib.ExitStack() as stack:
        first, second, down = deploy(tmp_path, stack, source=SOURCE, settings=SETTINGS)
        for name in (GONE, "Annabel"):
            succeeds(first.raftctl("call", "join", name))
        succeeds(first.raftctl("snapshot", down.server_id))
        down.kill()
        succeeds(first.raftctl("call", "leave", GONE))
        partly = first.raftctl("snapshot", "--purge")
        assert (partly.returncode, f"{down.server_id}: NOT purged" in partly.stdout) == (1, True), partly.stderr
        assert {path.split("/")[0] for path in files_with(GONE, tmp_path)} == {"n3"}

        down.start()
        down.wait_until_ready()
        succeeds(first.raftctl("snapshot", "--purge"))
        succeeds(first.raftctl("backup", "club.backup"))
        succeeds(run([*RAFTCTL, "export", "club.backup", "club.sqlite"], first.directory))
        assert files_with(GONE, tmp_path) == []
        assert len(files_with("Annabel", tmp_path)) == 5

        for server in (first, second, down):
            server.kill()
        for server in (second, down):
            server.start()
        second.wait_until_ready()
        assert succeeds(second.raftctl("call", "names")).count("Annabel") == 2
        imported_again(first.directory, stack)


def imported_again(directory, stack):
    with contextlib.closing(sqlite3.connect(directory / "club.sqlite")) as connection:
        connection.executescript("UPDATE people SET name = 'Bertha'; UPDATE sqlite_sequence SET seq = 40")
    arguments = "import", "club.sqlite", "new.backup", "--machine", "bank:Club", "--base", "club.backup"
    succeeds(run([*RAFTCTL, *arguments], directory))
    new = Deployed(directory, stack, *free_ports(3))
    ports = f"rpc_port={new.rpc_port}", f"client_port={new.client_port}", f"http_server_port={new.http_port}"
    lines = [*ports, f"server_id={new.server_id}", "data_dir=new-data", *SETTINGS, ""]
    (directory / "raft.conf").write_text("\n".join(lines))
    succeeds(run([*RAFTCTL, "restore", "new.backup", "--config", "raft.conf"], directory))
    new.start()
    wait_until(lambda: new.raftctl("call", "names").returncode == 0, "the new cluster answers")
    names = succeeds(new.raftctl("call", "names"))
    assert (names.count("Annabel"), names.count("Bertha")) == (1, 1)
    assert succeeds(new.raftctl("call", "join", "Cid")).strip() == "41"
