"""Calls and users in `raftctl log`, at the admin port, and in the simulator's failures."""

import base64
import json

import pytest

from tests.support.coordinated import Site
from txraft import Machine, command
from txraft.admin.cli import offline
from txraft.admin.cli.raftctl import main
from txraft.core.log import EntryKind, EntryRun
from txraft.sessions.table import SessionCommand, SessionPack
from txraft.sessions.users import User, UserChange
from txraft.testing.checks.replicas import Chronicle, StateDiverged
from txraft.typed.calls.methods import encode_call, encode_error
from txraft.typed.calls.packs import encode_pack

HASH = "scrypt$1$2$3$salt$secret"
USER = UserChange.adding(User("ann", HASH)).encode()


class Bank(Machine):
    @command
    def deposit(self, account: str, amount: int) -> int:
        return amount


CALL = encode_call(Bank.deposit, ("ann\x1b", 20), {})
SHOWN = 'deposit("ann\\u001b", 20)'


def lines(kind, data, as_json=False):
    return [*offline.lines(EntryRun(7, 2, kind, 86_400_123, [data]), 1, 7, as_json)]


def test_log_shows_a_call_with_its_time():
    assert lines(EntryKind.COMMAND, CALL) == [f"7 term 2 command {SHOWN} at 1970-01-02T00:00:00.123Z"]
    in_session = SessionCommand((1, 1), 1, 1, CALL).encode()
    assert SHOWN in lines(EntryKind.SESSION, in_session)[0]
    entry = json.loads(lines(EntryKind.SESSION, in_session, True)[0])
    assert (entry["call"], base64.b64decode(entry["data"])) == (SHOWN, in_session)


def test_log_shows_each_call_of_a_pack():
    pack = SessionPack((1, 1), 1, 1, encode_pack([CALL, b"no call\n"])).encode()
    calls = [SHOWN, r"b'no call\n'"]
    assert lines(EntryKind.SESSION, pack) == [f"7 term 2 session {each} at 1970-01-02T00:00:00.123Z" for each in calls]
    assert json.loads(lines(EntryKind.SESSION, pack, True)[0])["calls"] == calls


@pytest.mark.parametrize("data", [USER, USER[:-1]], ids=["whole", "damaged"])
def test_log_hides_the_hash_of_a_password(data):
    assert "salt" not in lines(EntryKind.SESSION, data)[0]
    assert b"salt" not in base64.b64decode(json.loads(lines(EntryKind.SESSION, data, True)[0])["data"])


def test_admin_port_shows_calls_only_with_the_content_and_no_hash():
    site = Site(Bank)
    cluster, admin, node = site.cluster, site.admin, site.leader
    node.propose(CALL)
    node.propose_session_entries([USER], 0, False)
    cluster.run(1)
    assert "deposit" not in admin.ask("GET", "/v1/log").text
    answer = admin.ask("GET", "/v1/log?payloads=true")
    assert [each["call"] for each in answer.json["entries"] if "call" in each] == [SHOWN]
    assert ("annhidden" in answer.text, "salt" in answer.text) == (True, False)


def test_log_finds_the_data_by_a_configuration(tmp_path, monkeypatch, capsys):
    found = []
    monkeypatch.setattr(offline, "with_data", lambda options, *_: found.append(offline.paths(options)) or 0)
    monkeypatch.chdir(tmp_path)
    assert main(["log"]) == 2
    assert "--config" in capsys.readouterr().err
    (tmp_path / "raft.conf").write_text(f"data_dir={tmp_path}/data\nlog_file=my.log\nstate_machine=missing:Bank\n")
    assert main(["log", "--config", "raft.conf"]) == main(["verify"]) == main(["log", "other"]) == 0
    assert [each.log_file for each in found] == [*[f"{tmp_path}/data/my.log"] * 2, f"{tmp_path}/other/raft.log"]


def test_simulator_says_if_typed_results_differ_only_in_their_order():
    chronicle = Chronicle(splits=False)
    chronicle.check_result("s1", (7, 1), CALL, 1000, repr(b"=\x82\xa1a\x01\xa1b\x02"))
    with pytest.raises(StateDiverged, match=r'{"b": 2, "a": 1} on s2\n  Only the order differs'):
        chronicle.check_result("s2", (7, 1), CALL, 1000, repr(b"=\x82\xa1b\x02\xa1a\x01"))


def test_simulator_shows_the_call_its_time_and_both_results():
    chronicle = Chronicle(splits=False)
    chronicle.check_result("s1", (7, 1), CALL, 1000, repr(b"=\x14"))
    with pytest.raises(StateDiverged) as caught:
        chronicle.check_result("s2", (7, 1), CALL, 1000, repr(encode_error(KeyError("x"))))
    assert str(caught.value).splitlines() == [
        f"two replicas differ in a result: command {SHOWN} of 1970-01-01T00:00:01.000Z at index 7 gave",
        "  20 on s1",
        "  KeyError: x on s2",
    ]
