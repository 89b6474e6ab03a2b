"""The manhole by ssh: keys, commands without a terminal, and limits. test_manhole_processes.py uses a real client."""

from __future__ import annotations

import os
import pathlib
import stat
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from twisted.conch.error import ConchError, ValidPublicKey
from twisted.conch.ssh.keys import Key
from twisted.conch.ssh.session import SSHSession
from twisted.cred.credentials import ISSHPrivateKey, SSHPrivateKey
from twisted.cred.error import UnauthorizedLogin
from twisted.internet.defer import execute, succeed
from twisted.internet.error import ConnectionDone
from twisted.internet.interfaces import IStreamServerEndpoint
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from zope.interface import implementer

from tests.support.manhole import leading, log_texts, password_file, same_text
from txraft.admin.manhole.commands import Commands, User
from txraft.admin.manhole.service import Manhole
from txraft.admin.manhole.ssh import (
    LOGIN_S,
    MAX_SESSIONS,
    MAX_WAITING_BYTES,
    CommandStream,
    Context,
    KeyChecker,
    ManholeUser,
    SSHFactory,
    make_host_key,
    read_authorized_keys,
    read_host_key,
)
from txraft.admin.operations.operations import Operations
from txraft.errors import ConfigError


def new_key() -> Key:
    return Key(Ed25519PrivateKey.generate())


def public_line(key: Key, comment: str = "") -> str:
    return key.public().toString("openssh", comment=comment.encode()).decode()


def written(directory: pathlib.Path, text: str, mode: int = 0o600) -> str:
    path = directory / "keys"
    path.write_text(text)
    path.chmod(mode)
    return str(path)


class TestHostKey:
    def test_only_the_owner_can_read_a_new_key(self, tmp_path):
        path = str(tmp_path / "manhole.key")
        assert read_host_key(path) is None
        made = make_host_key(path)
        assert stat.S_IMODE(os.stat(path).st_mode) == 0o600
        assert read_host_key(path) == made
        assert os.listdir(tmp_path) == ["manhole.key"]

    def test_an_existing_key_is_never_replaced(self, tmp_path):
        path = str(tmp_path / "manhole.key")
        made = make_host_key(path)
        with pytest.raises(FileExistsError):
            make_host_key(path)
        assert read_host_key(path) == made
        assert os.listdir(tmp_path) == ["manhole.key"]

    @pytest.mark.gate
    @pytest.mark.parametrize(
        ("content", "mode", "words"),
        [
            (lambda: new_key().toString("openssh").decode(), 0o640, "must not be read or written by others: chmod 600"),
            (lambda: public_line(new_key()), 0o600, "contains a public key; use the private one"),
            (lambda: "nonsense", 0o600, "must contain a private key without a passphrase"),
            (lambda: "", 0o600, "must contain a private key without a passphrase"),
            (
                lambda: new_key().toString("openssh", passphrase="x").decode(),
                0o600,
                "must contain a private key without a passphrase",
            ),
        ],
    )
    def test_an_unusable_key_is_refused(self, tmp_path, content, mode, words):
        path = written(tmp_path, content(), mode)
        with pytest.raises(ConfigError, match=words) as caught:
            read_host_key(path)
        assert caught.value.problem.startswith(f"manhole_host_key: {path} ")


class TestAuthorizedKeys:
    def test_the_owner_is_the_comment_or_the_fingerprint(self, tmp_path):
        alice, other = new_key(), new_key()
        path = written(tmp_path, f"# people\n\n{public_line(alice, 'alice at home')}\n{public_line(other)}\n", 0o644)
        found = read_authorized_keys(path)
        assert [each.owner for each in found] == ["alice at home", other.fingerprint()]
        assert [each.key for each in found] == [alice.public(), other.public()]

    @pytest.mark.parametrize(
        ("text", "mode", "words"),
        [
            ("", 0o600, "has no keys"),
            ("ssh-ed25519 nonsense", 0o600, "line 1: expected a public key"),
            ("# x\nnonsense", 0o600, "line 2: expected a public key"),
            # If we ignored options, the key could do more than its line allows.
            (f'from="10.0.0.1" {public_line(new_key())}', 0o600, "remove options before the key"),
            (public_line(new_key()), 0o622, "must not be written by others: chmod 644"),
        ],
        # The keys differ in each process, but pytest-xdist needs equal names.
        ids=["empty", "no key", "no key on line 2", "options", "others can write"],
    )
    def test_an_unusable_file_is_refused(self, tmp_path, text, mode, words):
        with pytest.raises(ConfigError, match=words) as caught:
            read_authorized_keys(written(tmp_path, text, mode))
        assert caught.value.problem.startswith("manhole_authorized_keys: ")


class TestKeyChecker:
    @pytest.fixture
    def key(self) -> Key:
        return new_key()

    @pytest.fixture
    def path(self, tmp_path, key) -> str:
        return written(tmp_path, public_line(key, "alice"))

    def outcome(self, checker: KeyChecker, key: Key, signature: bytes | None) -> Any:
        credentials = SSHPrivateKey(b"anybody", b"ssh-ed25519", key.public().blob(), b"data", signature)
        found: list[Any] = []
        checker.requestAvatarId(credentials).addCallbacks(found.append, lambda f: found.append(f.value))
        return found[0]

    def test_the_user_is_the_owner_of_the_key_whatever_name_the_client_sends(self, path, key):
        assert self.outcome(KeyChecker(path), key, key.sign(b"data")) == b"alice"

    def test_a_client_learns_whether_its_key_would_be_accepted(self, path, key):
        assert isinstance(self.outcome(KeyChecker(path), key, None), ValidPublicKey)
        assert isinstance(self.outcome(KeyChecker(path), new_key(), None), UnauthorizedLogin)

    def test_unknown_keys_and_wrong_signatures_are_refused(self, path, key):
        other = new_key()
        for found in (
            self.outcome(KeyChecker(path), other, other.sign(b"data")),
            self.outcome(KeyChecker(path), key, other.sign(b"data")),
            self.outcome(KeyChecker(path), key, key.sign(b"other data")),
            self.outcome(KeyChecker(path), key, b"\x00\x00\x00\xffgarbage"),
            self.outcome(KeyChecker(path), key, b"x"),
        ):
            assert isinstance(found, UnauthorizedLogin), found

    def test_a_key_deleted_from_the_file_cannot_log_in(self, tmp_path, path, key):
        checker = KeyChecker(path)
        assert self.outcome(checker, key, key.sign(b"data")) == b"alice"
        written(tmp_path, public_line(new_key(), "bob"))
        assert isinstance(self.outcome(checker, key, key.sign(b"data")), UnauthorizedLogin)

    def test_no_user_can_log_in_while_others_can_write_the_file(self, path, key):
        os.chmod(path, 0o666)
        with log_texts() as texts:
            assert isinstance(self.outcome(KeyChecker(path), key, key.sign(b"data")), UnauthorizedLogin)
        assert any("no user can log in" in text for text in texts)


class TestCommandStream:
    """Commands on standard input or on the command line of ssh."""

    def setup_method(self) -> None:
        self.cluster = leading(size=1, passive=2, absent=("s3",))
        commands = Commands(
            Operations(self.cluster.leader(), read_server_id=same_text, seconds=self.cluster.clock.seconds)
        )
        self.shown = b""
        self.ended: list[int] = []
        user = User("alice", "ssh", "127.0.0.1:1")
        self.lines = CommandStream(user, commands, self.cluster.clock, self.show, self.ended.append)

    def show(self, data: bytes) -> None:
        self.shown += data

    def test_each_command_waits_for_the_one_before_it(self):
        self.lines.receive(b"add_server s2\nmembers\n")
        self.lines.finish()
        assert self.shown == b""
        assert self.cluster.run_until(lambda: bool(self.ended), 5)
        assert self.shown.count(b"s2      voter") == 2
        assert self.ended == [0]

    def test_lines_may_end_with_crlf_and_the_last_one_without_newline(self):
        self.lines.receive(b"wh")
        self.lines.receive(b"y\r\nwhy")
        self.lines.finish()
        assert (self.shown, self.ended) == (b"Healthy: nothing is pending.\n" * 2, [0])

    def test_the_exit_status_is_1_if_a_command_failed(self):
        self.lines.receive(b"remove_server s1\nwhy\n")
        self.lines.finish()
        assert self.cluster.run_until(lambda: bool(self.ended), 5)
        assert b"No voter would be left" in self.shown
        assert self.shown.endswith(b"Healthy: nothing is pending.\n")
        assert self.ended == [1]

    def test_progress_is_shown(self):
        self.lines.receive(b"add_server s3")
        self.lines.finish()
        assert self.cluster.run_until(lambda: bool(self.ended), 30)
        assert b"s3 is catching up: round 1" in self.shown and b"3 could not catch up" in self.shown
        assert self.ended == [1]

    def test_the_session_ends_with_the_input_or_with_quit(self):
        self.lines.receive(b"why\n")
        assert self.ended == []
        self.lines.receive(b"quit\nwhy\n")
        assert (self.shown, self.ended) == (b"Healthy: nothing is pending.\n", [0])

    def test_commands_that_arrive_after_the_end_are_not_run(self):
        self.lines.receive(b"quit\n")
        self.lines.receive(b"add_server s2\n")
        self.cluster.run(5)
        assert self.cluster.leader().raft.membership.voters == ("s1",)
        assert (self.shown, self.ended) == (b"", [0])

    def test_many_lines_at_once_do_not_recurse(self):
        self.lines.receive(b"\n" * 20_000)
        self.lines.finish()
        assert self.ended == [0]

    def test_waiting_commands_are_limited(self):
        self.lines.receive(b"add_server s3\n")
        self.lines.receive(b"x" * (MAX_WAITING_BYTES + 1))
        assert b"Send fewer at a time" in self.shown
        assert self.cluster.run_until(lambda: bool(self.ended), 30)
        assert self.ended == [1]

    def test_no_command_is_run_after_too_many(self):
        """The part that arrives next may begin in the middle of a line."""
        self.lines.receive(b"add_server s3\n")
        self.lines.receive(b"x" * (MAX_WAITING_BYTES + 1))
        self.lines.receive(b"x\nadd_server s2\n")
        assert self.cluster.run_until(lambda: bool(self.ended), 30)
        self.cluster.run(5)
        assert self.cluster.leader().raft.membership.voters == ("s1",)

    def test_a_disconnect_discards_waiting_commands_but_not_the_running_one(self):
        self.lines.receive(b"add_server s2\nremove_server s2\n")
        self.lines.close()
        self.lines.finish()
        self.cluster.run(5)
        assert (self.shown, self.ended) == (b"", [])
        assert self.cluster.leader().raft.membership.voters == ("s1", "s2")


class TestConnections:
    """Connections without a real client."""

    @pytest.fixture
    def clock(self) -> Clock:
        return Clock()

    @pytest.fixture
    def factory(self, tmp_path, clock) -> SSHFactory:
        key = new_key()
        context = Context(Commands(Operations(leading(size=1).leader())), lambda user: None, clock)
        factory = SSHFactory(key, written(tmp_path, public_line(key)), context)
        factory.doStart()
        return factory

    def test_a_silent_client_is_disconnected(self, factory, clock):
        transport = StringTransport()
        factory.buildProtocol(None).makeConnection(transport)
        clock.advance(LOGIN_S - 1)
        assert not transport.disconnecting
        clock.advance(1)
        assert transport.disconnecting

    def test_a_logged_in_user_stays_and_a_disconnect_leaves_no_timer(self, factory, clock):
        transport = StringTransport()
        protocol = factory.buildProtocol(None)
        protocol.makeConnection(transport)
        protocol.avatar = "somebody"
        clock.advance(LOGIN_S)
        assert not transport.disconnecting
        del protocol.avatar
        protocol.connectionLost(Failure(ConnectionDone()))
        other = factory.buildProtocol(None)
        other.makeConnection(StringTransport())
        other.connectionLost(Failure(ConnectionDone()))
        assert clock.getDelayedCalls() == []

    def test_only_keys_can_log_in(self, factory):
        assert list(factory.portal.listCredentialsInterfaces()) == [ISSHPrivateKey]

    def test_no_weak_cipher_is_offered(self, factory):
        protocol = factory.buildProtocol(None)
        assert b"aes256-ctr" in protocol.supportedCiphers and b"hmac-sha2-256" in protocol.supportedMACs
        offered = [*protocol.supportedCiphers, *protocol.supportedMACs]
        assert not [name for name in offered if b"cbc" in name or b"3des" in name or b"md5" in name or b"sha1" in name]

    def test_a_user_can_only_open_sessions_and_their_number_is_limited(self, factory):
        user = ManholeUser("alice", Context(None, None, None))
        user.conn = type("Connection", (), {"channels": {}})()
        assert isinstance(user.lookupChannel(b"session", 1, 1, b""), SSHSession)
        with pytest.raises(ConchError, match="unknown channel"):
            user.lookupChannel(b"direct-tcpip", 1, 1, b"")
        user.conn.channels = dict.fromkeys(range(MAX_SESSIONS))
        with pytest.raises(ConchError, match="too many sessions"):
            user.lookupChannel(b"session", 1, 1, b"")
        assert user.lookupSubsystem(b"sftp", b"") in (None, False), "which one depends on the version of Twisted"


@implementer(IStreamServerEndpoint)
class Port:
    """An endpoint that keeps the factory it serves."""

    def __init__(self) -> None:
        self.factory: Any = None
        self.is_open = False

    def listen(self, protocolFactory: Any) -> Any:
        self.factory, self.is_open = protocolFactory, True
        return succeed(self)

    def stopListening(self) -> None:
        self.is_open = False


class TestService:
    def test_connections_are_limited_and_closed_at_the_end(self, tmp_path):
        cluster, port = leading(size=1), Port()
        manhole = Manhole(Operations(cluster.leader()), cluster.clock, "admin", max_connections=2)
        service = manhole.by_telnet(port, password_file(tmp_path), execute)
        service.startService()
        transports = [StringTransport() for _ in range(2)]
        protocols = [port.factory.buildProtocol(None) for _ in transports]
        for protocol, transport in zip(protocols, transports, strict=True):
            protocol.makeConnection(transport)
        for protocol in protocols:
            protocol.wrappedProtocol._accepted("operator")
        assert port.factory.buildProtocol(None) is None
        protocols[0].connectionLost(Failure(ConnectionDone()))
        assert port.factory.buildProtocol(None) is not None
        ended: list[object] = []
        service.stopService().addCallback(ended.append)
        assert (port.is_open, transports[1].disconnecting, ended) == (False, True, [])
        protocols[1].connectionLost(Failure(ConnectionDone()))
        assert len(ended) == 1

    def test_the_service_makes_the_host_key_once_when_it_starts(self, tmp_path):
        cluster, path = leading(size=1), str(tmp_path / "manhole.key")
        keys = written(tmp_path, public_line(new_key()))
        manhole = Manhole(Operations(cluster.leader()), cluster.clock, "admin", max_connections=2)
        made = []
        for _ in range(2):
            service = manhole.by_ssh(Port(), path, keys)
            made.append(read_host_key(path))
            service.startService()
        assert made == [None, read_host_key(path)]
