"""Users over the admin HTTP: what operators can ask for, and what is refused with which words."""

from __future__ import annotations

import pytest
from twisted.internet.defer import execute

from tests.support.http import Admin
from txraft.admin.cli.raftctl import main
from txraft.frontend.logins import Logins
from txraft.sessions.passwords import PasswordHash
from txraft.testing.world.cluster import Cluster

HASH, OTHER = (str(PasswordHash.of(password, cost=2)) for password in (b"correct horse", b"staple"))
ALICE = {"name": "alice", "has_password": True, "may_write": True, "prefix": ""}


def started(has_logins: bool = True, has_keys: bool = True) -> Admin:
    cluster = Cluster(seed=1)
    cluster.start()
    leader = cluster.elect()
    if has_logins:
        leader.logins = Logins(leader, cluster.clock, execute, has_keys)
    return Admin(cluster, leader)


def test_users_are_added_changed_listed_and_removed() -> None:
    admin = started()
    assert admin.post("/v1/users/add", {"name": "alice", "password": HASH}).json == {"users": [ALICE]}
    changed = admin.post("/v1/users/change", {"name": "alice", "may_write": False, "prefix": "ä:"}).json
    assert changed == {"users": [ALICE | {"may_write": False, "prefix": "ä:"}]}
    assert admin.ask("GET", "/v1/users").json == changed
    admin.post("/v1/users/add", {"name": "default", "password": "", "may_write": False})
    assert len(admin.post("/v1/users/remove", {"name": "alice"}).json["users"]) == 1
    assert admin.post("/v1/users/remove", {"name": "default", "last": True}).json == {"users": []}


def test_the_ports_for_clients_learn_of_a_removed_user() -> None:
    """The admin port has a `Host` of its own, which is made after the plugin's."""
    admin, told = started(), []
    logins = admin.operations.node.logins
    logins.is_ready, logins.on_change = True, lambda: told.append(len(admin.operations.node.sessions.users))
    admin.post("/v1/users/add", {"name": "alice", "password": HASH})
    admin.post("/v1/users/remove", {"name": "alice", "last": True})
    admin.cluster.run(0.1)
    assert told == [1, 0]


def test_a_user_is_denied_scripts_and_allowed_them_again() -> None:
    admin, denied = started(), {"may_run_scripts": False}
    assert admin.post("/v1/users/add", {"name": "alice", "password": HASH} | denied).json == {"users": [ALICE | denied]}
    assert admin.post("/v1/users/change", {"name": "alice", "prefix": ""}).json == {"users": [ALICE | denied]}
    assert admin.post("/v1/users/change", {"name": "alice", "may_run_scripts": True}).json == {"users": [ALICE]}


def test_a_repeated_request_succeeds() -> None:
    """`raftctl` repeats it if the leader died before it answered."""
    admin = started()
    for _ in range(2):
        assert admin.post("/v1/users/add", {"name": "alice", "password": HASH}).code == 200


def test_a_server_that_does_not_know_the_users_does_not_say_that_there_are_none() -> None:
    cluster = Cluster(seed=1, size=1, passive=1)
    cluster.start()
    cluster.elect()
    [new] = [node for node in cluster.running() if node.status().role == "passive"]
    new.logins = Logins(new, cluster.clock, execute)
    answer = Admin(cluster, new).ask("GET", "/v1/users")
    assert answer.code == 421
    assert "this server is not a member of a cluster" in answer.json["error"]["message"]


@pytest.mark.parametrize(
    ("path", "body", "code", "words"),
    [
        (
            "add",
            {"name": "alice", "password": str(PasswordHash.of(b"x", cost=2))},
            409,
            "there already is a user alice",
        ),
        ("add", {"name": "bob", "password": "hunter2"}, 400, "expected scrypt$N$r$p$salt$key"),
        ("add", {"name": "bob", "password": ""}, 400, "the user bob needs a password"),
        ("add", {"name": "bob x", "password": HASH}, 400, "a user name must have"),
        ("change", {"name": "bob", "may_write": True}, 409, "there is no user bob"),
        ("remove", {"name": "bob"}, 409, "there is no user bob"),
        ("remove", {"name": "alice"}, 409, "the user alice is the last one"),
    ],
)
def test_refusals_say_why(path: str, body: dict[str, object], code: int, words: str) -> None:
    admin = started()
    admin.post("/v1/users/add", {"name": "alice", "password": HASH})
    answer = admin.post(f"/v1/users/{path}", body)
    assert answer.code == code
    assert words in answer.json["error"]["message"]
    assert "hunter2" not in answer.text
    assert admin.ask("GET", "/v1/users").json == {"users": [ALICE]}


def test_a_state_machine_without_keys_or_logins_refuses_what_would_have_no_effect() -> None:
    limited = {"name": "alice", "password": HASH, "prefix": "a:"}
    assert "has no keys" in started(has_keys=False).post("/v1/users/add", limited).text
    assert "clients of this state machine don't log in" in started(has_logins=False).post("/v1/users/add", limited).text


@pytest.mark.parametrize(
    ("key", "status", "said"), [(KeyboardInterrupt, 1, "interrupted"), (EOFError, 2, "no password was typed")]
)
def test_ctrl_c_and_ctrl_d_at_the_password_end_raftctl_with_one_line(
    key: type[BaseException],
    status: int,
    said: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    def press(_: str) -> str:
        raise key

    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr("getpass.getpass", press)
    assert main(["user", "add", "ann"]) == status
    assert capsys.readouterr().err.strip() == f"raftctl: {said}"


def test_raftctl_refuses_a_pattern_in_place_of_a_prefix(capsys: pytest.CaptureFixture[str]) -> None:
    """Otherwise, the user could use only keys that begin with `sales:*`."""
    assert main(["user", "add", "ann", "--keys", "sales:*", "--server", "127.0.0.1:1"]) == 2
    assert "not a pattern; use --keys 'sales:'" in capsys.readouterr().err
