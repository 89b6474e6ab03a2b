"""Which changes of a loopback port's account make a client withhold its password."""

import socket

import pytest

from tests.support.accounts import NOBODY, as_account, needs_second_account
from txraft.client import port_accounts
from txraft.client.protocol import ClientSettings

pytestmark = needs_second_account

SERVICE = 54321


@pytest.fixture
def visit(monkeypatch):
    """Return a function that connects to a listener of root, where `uid` accepts, as with `twistd --uid`."""

    def visit(uid, accepts_first=True, answers=True, login=("alice", "secret"), tls_dir=None):
        settings = ClientSettings(address, tls_dir=tls_dir, login=login)
        with socket.create_connection(port.getsockname()) as client:
            if not accepts_first:
                port_accounts.check_port(settings, port.getsockname(), client)
            with as_account(uid), port.accept()[0]:
                if accepts_first:
                    port_accounts.check_port(settings, port.getsockname(), client)
                if answers:
                    port_accounts.note_answer(address)

    monkeypatch.setattr(port_accounts, "_accounts", {})
    monkeypatch.setattr(port_accounts, "_unanswered", {})
    with socket.create_server(("127.0.0.1", 0)) as port:
        address = f"127.0.0.1:{port.getsockname()[1]}"
        yield visit


@pytest.mark.parametrize("accepts_first", [True, False])
def test_the_account_that_answered_first_and_root_get_the_password(visit, accepts_first):
    visit(SERVICE, accepts_first)
    for uid in SERVICE, 0, SERVICE:
        visit(uid)
    with pytest.raises(PermissionError, match="the account nobody, and not to the account uid 54321"):
        visit(NOBODY)


def test_an_account_that_has_not_answered_is_not_remembered(visit):
    visit(NOBODY, answers=False)
    visit(SERVICE)
    with pytest.raises(PermissionError):
        visit(NOBODY)


@pytest.mark.parametrize("options", [{"login": ("", "")}, {"tls_dir": "certificates"}])
def test_a_client_without_a_password_or_with_tls_accepts_any_account(visit, options):
    visit(SERVICE)
    visit(NOBODY, **options)
    with pytest.raises(PermissionError):
        visit(NOBODY)
