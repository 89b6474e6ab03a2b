"""Users of the telnet manhole: the password file, logins, and the wait after wrong passwords."""

from __future__ import annotations

import os
import pathlib
import stat
import subprocess
import sys

import pytest
from twisted.internet.defer import Deferred, execute
from twisted.internet.task import Clock

from tests.support.manhole import PASSWORD, USER, log_texts, password_file
from tests.support.processes import environment
from txraft.admin.manhole.passwords import (
    FREE_FAILURES,
    MAX_NAMES,
    MAX_WAIT_S,
    Gatekeeper,
    Lockout,
    LoginRefused,
    read_passwords,
    write_password,
)
from txraft.errors import ConfigError
from txraft.sessions.passwords import PasswordHash

CHEAP = str(PasswordHash.of(b"x", cost=2))


def outcome(deferred: Deferred[str]) -> object:
    found: list[object] = []
    deferred.addCallbacks(found.append, lambda failure: found.append(failure.value))
    [result] = found
    return result


def problem(path: str) -> str:
    with pytest.raises(ConfigError) as caught:
        read_passwords(path)
    return caught.value.problem


@pytest.mark.gate
def test_a_hash_matches_only_its_password():
    kept = PasswordHash.parse(str(PasswordHash.of(PASSWORD)))
    assert kept.matches(PASSWORD)
    assert not kept.matches(PASSWORD + b"x") and not kept.matches(b"")
    assert PASSWORD.decode() not in str(kept) + repr(kept)


def test_two_hashes_of_a_password_differ():
    assert str(PasswordHash.of(b"x", cost=2)) != str(PasswordHash.of(b"x", cost=2))


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o620, 0o666])
def test_a_file_that_other_users_can_read_is_refused(tmp_path, mode):
    path = password_file(tmp_path)
    os.chmod(path, mode)
    assert problem(path) == (f"manhole_password_file: {path} must not be read or written by others: chmod 600 {path}")


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "has no users"),
        ("# nobody\n", "has no users"),
        ("\nalice:secret", "line 2: expected scrypt$N$r$p$salt$key"),
        ("secret", "line 1: expected scrypt$N$r$p$salt$key"),
        (f"al ice:{CHEAP}", "line 1: a user name must have 1 to 64 characters"),
        (f"alice:{CHEAP}\nalice:{CHEAP}", "line 2: alice already has a line"),
        ("alice:scrypt$32768$8$1$AAAA$AAAA", "line 1: salt and key must have at least 16 bytes"),
        ("alice:scrypt$3$8$1$AAAA$AAAA", "line 1: scrypt can't use N=3, r=8, p=1"),
        ("alice:scrypt$1073741824$8$1$AAAA$AAAA", "line 1: expected"),
        ("alice:scrypt$536870912$8$1$AAAA$AAAA", "line 1: scrypt can't use N=536870912, r=8, p=1"),
        ("alice:scrypt$2$8$1$A$AAAA", "line 1: salt or key is not base64"),
    ],
)
def test_an_invalid_line_is_named_by_number_only(tmp_path, text, words):
    found = problem(password_file(tmp_path, text))
    assert words in found
    assert "secret" not in found


def test_a_missing_file_is_named(tmp_path):
    path = str(tmp_path / "none")
    assert problem(path) == f"manhole_password_file: {path} cannot be read: No such file or directory"


@pytest.mark.gate
def test_setting_a_password_keeps_those_of_other_users(tmp_path):
    path = password_file(tmp_path)
    write_password(path, "bob", b"another one")
    write_password(path, "bob", b"yet another")
    users = read_passwords(path)
    assert sorted(users) == ["alice", "bob"]
    assert users["alice"].matches(PASSWORD) and users["bob"].matches(b"yet another")
    assert pathlib.Path(path).read_text().startswith("# people\n")
    assert os.listdir(tmp_path) == ["passwords"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may give files away")
def test_a_file_that_root_changes_still_belongs_to_the_user_of_the_server(tmp_path):
    path = password_file(tmp_path)
    os.chown(path, 1234, 1235)
    write_password(path, "bob", b"another one")
    after = os.stat(path)
    assert (after.st_uid, after.st_gid, stat.S_IMODE(after.st_mode)) == (1234, 1235, 0o600)


def test_only_the_owner_can_read_a_new_file(tmp_path):
    path = str(tmp_path / "new")
    write_password(path, "bob", b"another one")
    assert stat.S_IMODE(os.stat(path).st_mode) == 0o600


@pytest.mark.full
@pytest.mark.parametrize(
    ("arguments", "typed", "status", "said"),
    [
        (["bob"], "correct horse\n", 0, "bob can now log in"),
        (["b:b"], "correct horse\n", 2, "a user name must have"),
        (["bob"], "\ufeffa long password\r\n", 0, "can now log in"),
        (["bob"], "a\0 \0l\0o\0n\0g\0\n\0", 2, "standard input: line 1 isn't UTF-8"),
        (["bob"], "short\n", 2, "the password has 5 bytes; use 8 to 256"),
        (["bob"], "", 2, "the password has 0 bytes; use 8 to 256"),
    ],
)
def test_raftctl_writes_the_file(tmp_path, arguments, typed, status, said):
    path = str(tmp_path / "new")
    command = [sys.executable, "-m", "txraft.admin.cli.raftctl", "manhole-password", path, *arguments]
    result = subprocess.run(command, input=typed, capture_output=True, text=True, env=environment(), check=False)
    assert (result.returncode, said in result.stdout + result.stderr) == (status, True), result
    assert typed.strip() not in result.stdout or not typed
    if status == 0:
        assert read_passwords(path)["bob"].matches(typed.strip("\ufeff\r\n").encode())
    else:
        assert not os.path.exists(path)


class TestGatekeeper:
    @pytest.fixture
    def clock(self) -> Clock:
        return Clock()

    @pytest.fixture
    def gatekeeper(self, tmp_path: pathlib.Path, clock: Clock) -> Gatekeeper:
        return Gatekeeper(password_file(tmp_path), clock, execute)

    def attempt(self, gatekeeper: Gatekeeper, user: bytes, password: bytes) -> object:
        return outcome(gatekeeper.login(user, password, "127.0.0.1:1"))

    def test_the_right_password_is_accepted(self, gatekeeper):
        assert self.attempt(gatekeeper, USER.encode(), PASSWORD) == USER

    def test_a_wrong_password_and_an_unknown_user_get_the_same_answer(self, gatekeeper):
        wrong = self.attempt(gatekeeper, USER.encode(), b"wrong")
        unknown = self.attempt(gatekeeper, b"mallory", b"wrong")
        assert isinstance(wrong, LoginRefused) and isinstance(unknown, LoginRefused)
        assert str(wrong) == str(unknown)

    def test_an_unknown_user_costs_as_much_time_as_a_known_one(self, gatekeeper, monkeypatch):
        derived = []
        derive = PasswordHash._derive
        monkeypatch.setattr(PasswordHash, "_derive", lambda self, word: derived.append(word) or derive(self, word))
        self.attempt(gatekeeper, b"mallory", b"wrong")
        assert b"wrong" in derived

    def test_after_three_wrong_passwords_even_the_right_one_is_refused_for_a_while(self, gatekeeper, clock):
        for _ in range(FREE_FAILURES):
            self.attempt(gatekeeper, USER.encode(), b"wrong")
        assert str(self.attempt(gatekeeper, USER.encode(), PASSWORD)) == "Too many wrong passwords. Try again in 2 s."
        clock.advance(2)
        assert self.attempt(gatekeeper, USER.encode(), PASSWORD) == USER

    @pytest.mark.gate
    def test_guessing_names_does_not_lock_out_other_users(self, gatekeeper):
        for number in range(5):
            self.attempt(gatekeeper, b"guess%d" % number, b"wrong")
        assert self.attempt(gatekeeper, USER.encode(), PASSWORD) == USER

    @pytest.mark.gate
    def test_unknown_users_wait_as_long_as_known_ones(self, gatekeeper):
        answers = {
            user: [str(self.attempt(gatekeeper, user, b"wrong")) for _ in range(FREE_FAILURES + 1)]
            for user in (USER.encode(), b"mallory")
        }
        assert answers[USER.encode()] == answers[b"mallory"]
        assert "Too many wrong passwords" in answers[b"mallory"][-1]

    def test_a_user_deleted_from_the_file_cannot_log_in(self, gatekeeper, tmp_path):
        assert self.attempt(gatekeeper, USER.encode(), PASSWORD) == USER
        password_file(tmp_path, f"bob:{CHEAP}\n")
        assert isinstance(self.attempt(gatekeeper, USER.encode(), PASSWORD), LoginRefused)

    def test_no_user_can_log_in_while_others_can_read_the_file(self, gatekeeper, tmp_path):
        os.chmod(tmp_path / "passwords", 0o644)
        with log_texts() as texts:
            assert "Logins don't work now" in str(self.attempt(gatekeeper, USER.encode(), PASSWORD))
        assert any("must not be read or written by others" in text for text in texts)

    def test_the_log_has_known_users_but_no_passwords(self, gatekeeper):
        """Unknown names are left out, too: they may be passwords."""
        with log_texts() as texts:
            self.attempt(gatekeeper, USER.encode(), b"hunter2hunter2")
            self.attempt(gatekeeper, b"hunter2hunter2", b"hunter2hunter2")
            self.attempt(gatekeeper, USER.encode(), PASSWORD)
        said = "\n".join(texts)
        assert f"wrong password for {USER} from 127.0.0.1:1" in said
        assert "wrong password for an unknown user from 127.0.0.1:1" in said
        assert f"{USER} has logged in by telnet from 127.0.0.1:1" in said
        assert "hunter2" not in said and PASSWORD.decode() not in said

    def test_one_password_is_checked_at_a_time(self, tmp_path, clock):
        running: list[Deferred[bool]] = []

        def later(function: object, *arguments: object) -> Deferred[bool]:
            running.append(Deferred())
            return running[-1]

        gatekeeper = Gatekeeper(password_file(tmp_path), clock, later)
        found: list[str] = []
        for _ in range(3):
            gatekeeper.login(USER.encode(), PASSWORD, "").addCallback(found.append)
        assert len(running) == 1
        running[0].callback(True)
        assert (found, len(running)) == ([USER], 2)


def test_the_wait_doubles_up_to_a_limit_and_ends_with_a_login():
    clock = Clock()
    lockout = Lockout(clock)
    waits = []
    for _ in range(14):
        lockout.failed("a")
        waits.append(lockout.wait_s("a"))
    assert waits[:6] == [0, 0, 2, 4, 8, 16]
    assert waits[-1] == MAX_WAIT_S
    assert lockout.wait_s("b") == 0
    lockout.succeeded("a")
    assert lockout.wait_s("a") == 0


def test_only_the_newest_names_are_remembered():
    lockout = Lockout(Clock())
    for number in range(MAX_NAMES + 5):
        for _ in range(FREE_FAILURES):
            lockout.failed(str(number))
    waiting = [number for number in range(MAX_NAMES + 5) if lockout.wait_s(str(number))]
    assert waiting == list(range(5, MAX_NAMES + 5))
