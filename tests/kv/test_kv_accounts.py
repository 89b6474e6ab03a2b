"""Redis clients that run under a foreign account."""

from tests.support.kv import Server
from txraft.sessions.users import ChangeKind, UserChange


def test_a_starting_server_tells_a_foreign_account_nothing_about_itself():
    server = Server()
    server.host.logins.is_ready = False
    own, foreign = server.connect(), server.connect("not you")
    assert (b"connected_clients" in own.ask("INFO"), foreign.ask("INFO")) == (True, b"")
    server.host.logins.is_ready = True
    server.factory.note_users()
    assert foreign.received() == b"-DENIED not you\r\n"


def test_a_reset_just_after_the_last_user_has_gone_gives_a_foreign_account_no_rights():
    server = Server()
    users = server.node.sessions.users
    users.apply(UserChange(ChangeKind.ADD, "default"))
    foreign = server.connect("not you")
    assert foreign.ask("PING") == b"+PONG\r\n"
    users.apply(UserChange(ChangeKind.REMOVE, "default"))
    assert (foreign.ask("RESET"), foreign.protocol.user.name) == (b"-DENIED not you\r\n", "default")
