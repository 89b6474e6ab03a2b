"""
The manhole over ssh, with public key authentication only. RFC 4252, 4254.

A client with a terminal gets the prompt. Without a terminal, it can send commands as in `ssh server members`, or as
lines on standard input.

This module needs the extra `ssh`. It imports the reactor, because conch's ssh does, so import it only when a server is
being created.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable
from typing import Any

import attrs
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from twisted.conch import error as conch_error
from twisted.conch.avatar import ConchUser
from twisted.conch.error import ValidPublicKey
from twisted.conch.interfaces import IConchUser, ISession
from twisted.conch.ssh import common, connection, factory, session, transport, userauth
from twisted.conch.ssh.keys import BadKeyError, EncryptedKeyError, Key
from twisted.cred.checkers import ICredentialsChecker
from twisted.cred.credentials import ISSHPrivateKey
from twisted.cred.error import UnauthorizedLogin
from twisted.cred.portal import IRealm, Portal
from twisted.internet.defer import Deferred, execute
from twisted.internet.error import ConnectionDone, ProcessDone, ProcessTerminated
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.internet.protocol import connectionDone
from twisted.logger import FilteringLogObserver, Logger, LogLevel, LogLevelFilterPredicate, globalLogPublisher
from twisted.python.failure import Failure
from zope.interface import implementer

from txraft.admin.connections import peer_name
from txraft.admin.manhole.commands import CommandRunner, Commands, Outcome, User
from txraft.admin.manhole.terminal import QUIT, MakeTerminal, Screen
from txraft.admin.private_files import read_private, write_private
from txraft.errors import ConfigError

LOGIN_S = 60
"""The server disconnects a client that hasn't logged in within this time."""

MAX_SESSIONS = 4
"""The maximum number of sessions on one connection."""

MAX_WAITING_BYTES = 64 * 1024
"""The maximum total size of the commands that have arrived on standard input but haven't run yet."""

_INVALID_KEY = (BadKeyError, EncryptedKeyError, ValueError, IndexError, KeyError, TypeError)
"""conch raises any of these for text that isn't a key."""

_WEAK_CIPHERS = (b"3des-ctr", b"3des-cbc", b"aes256-cbc", b"aes192-cbc", b"aes128-cbc")
_WEAK_MACS = (b"hmac-sha1", b"hmac-md5")
_WEAK_SIGNATURES = (b"ssh-rsa", b"ssh-dss")

# At lower levels, conch logs every packet, and each disconnect as an error.
_QUIET = Logger(observer=FilteringLogObserver(globalLogPublisher, [LogLevelFilterPredicate(LogLevel.warn)]))


# -- keys


@attrs.frozen
class AuthorizedKey:
    """A key that may log in. `owner` is its comment, or its fingerprint if there is none, and appears in the log."""

    key: Key
    owner: str


def read_authorized_keys(path: str) -> list[AuthorizedKey]:
    """
    Return the keys in the file at `path`. The format is that of OpenSSH's authorized_keys, but without options.

    :raises ConfigError: the file can't be read, other users can write it, it has no key, or a line is invalid.
    """
    found = []
    text = read_private(path, "manhole_authorized_keys", forbidden=0o022)
    for number, line in enumerate(text.splitlines(), start=1):
        stripped = line.strip()
        if not stripped or stripped.startswith("#"):
            continue
        try:
            key = Key.fromString(stripped.encode(), type="public_openssh")
        except _INVALID_KEY:
            problem = "expected a public key: type, base64, comment; remove options before the key"
            raise ConfigError(f"manhole_authorized_keys: {path}, line {number}: {problem}") from None
        comment = " ".join(stripped.split()[2:])
        owner = comment if comment.isprintable() else ""
        found.append(AuthorizedKey(key, owner or key.fingerprint()))
    if not found:
        raise ConfigError(f"manhole_authorized_keys: {path} has no keys; add a line with a public key")
    return found


def read_host_key(path: str) -> Key | None:
    """
    Return the server's private key in the file at `path`, or None if there is no file yet.

    :raises ConfigError: the file can't be read, other users can read it, or it isn't a private key without passphrase.
    """
    if not os.path.lexists(path):
        return None
    text = read_private(path, "manhole_host_key")
    try:
        key: Key = Key.fromString(text.encode())
    except _INVALID_KEY:
        raise ConfigError(f"manhole_host_key: {path} must contain a private key without a passphrase") from None
    if key.isPublic():
        raise ConfigError(f"manhole_host_key: {path} contains a public key; use the private one")
    return key


def make_host_key(path: str) -> Key:
    """
    Make a private key for the server, write it to a new file at `path`, and return it.

    :raises OSError: the file exists or can't be written.
    """
    key = Key(Ed25519PrivateKey.generate())
    write_private(path, key.toString("openssh").decode())
    return key


@implementer(ICredentialsChecker)
class KeyChecker:
    """Checks logins. It reads the file with the keys each time, so that a deleted key can't log in any more."""

    credentialInterfaces = (ISSHPrivateKey,)

    _log = Logger()

    def __init__(self, path: str) -> None:
        self._path = path

    def requestAvatarId(self, credentials: Any) -> Deferred[bytes | tuple[()]]:
        return execute(self._owner, credentials)

    def _owner(self, credentials: Any) -> bytes | tuple[()]:
        try:
            offered = Key.fromString(credentials.blob)
            found = next((each for each in read_authorized_keys(self._path) if each.key == offered), None)
        except ConfigError as error:
            self._log.error("manhole: no user can log in: {problem}", problem=str(error))
            raise UnauthorizedLogin("no keys") from None
        except _INVALID_KEY:
            found = None
        if found is None:
            raise UnauthorizedLogin("not an authorized key")
        if not credentials.signature:
            # The client first asks whether this key would be accepted. This exception says yes.
            raise ValidPublicKey()
        try:
            is_right = offered.verify(credentials.signature, credentials.sigData)
        except Exception:
            # A malformed signature can make cryptography raise anything.
            is_right = False
        if not is_right:
            raise UnauthorizedLogin("not signed with that key")
        return found.owner.encode()


# -- commands without a terminal


class CommandStream:
    """
    Runs commands from lines of text, for an ssh session without a prompt. Each starts when the previous one is done.
    """

    def __init__(
        self,
        user: User,
        commands: Commands,
        clock: IReactorTime,
        write: Callable[[bytes], None],
        end: Callable[[int], None],
    ) -> None:
        """
        :param write: shows output to the user.
        :param end: called once, with the exit status, when the input has ended and all commands are done. The status is
            0 if all commands succeeded.
        """
        self._runner = CommandRunner(user, commands, clock, self._print)
        self._write = write
        self._end = end
        self._lines: deque[str] = deque()
        self._rest = b""
        self._is_complete = False
        self._is_busy = False
        self._is_ended = False
        self._status = 0

    def receive(self, data: bytes) -> None:
        """
        Accept input, and run the commands in its complete lines. Input after `quit` or a buffer overflow is ignored.
        """
        if self._is_complete or self._is_ended:
            return
        *lines, self._rest = (self._rest + data).split(b"\n")
        self._lines += (line.decode("utf-8", "replace").rstrip("\r") for line in lines)
        if len(self._rest) + sum(map(len, self._lines)) > MAX_WAITING_BYTES:
            self._print(f"The waiting commands exceed {MAX_WAITING_BYTES} bytes. Send fewer at a time.")
            self._lines.clear()
            self._rest, self._status, self._is_complete = b"", 1, True
        self._run_queued()

    def finish(self) -> None:
        """Signal the end of input. A last line without a newline is still run."""
        if self._is_ended:
            return
        if self._rest:
            self._lines.append(self._rest.decode("utf-8", "replace").rstrip("\r"))
            self._rest = b""
        self._is_complete = True
        self._run_queued()

    def close(self) -> None:
        """Discard the queued commands, because the user has disconnected. The running command continues."""
        self._is_ended = True
        self._lines.clear()
        self._runner.close()

    def _run_queued(self) -> None:
        while self._lines and not self._is_busy:
            line = self._lines.popleft()
            if line.strip() in QUIT:
                self._lines.clear()
                self._is_complete = True
                break
            self._is_busy = True
            asked = self._runner.run_line(line)
            if isinstance(asked, Outcome):
                self._done(asked)
            else:
                asked.addCallback(self._done).addCallback(lambda _: self._run_queued())
        if self._is_complete and not self._is_busy and not self._is_ended:
            self._is_ended = True
            self._runner.close()
            self._end(self._status)

    def _done(self, outcome: Outcome) -> None:
        self._is_busy = False
        if not outcome.is_ok:
            self._status = 1
        for line in outcome.lines:
            self._print(line)

    def _print(self, line: str) -> None:
        if not self._is_ended:
            self._write(f"{line}\n".encode())


# -- sessions


@attrs.frozen
class Context:
    """The server objects that an ssh session needs."""

    commands: Commands
    make_terminal: MakeTerminal
    clock: IReactorTime


class Channel(session.SSHSession):
    """The channel of a session."""

    _log = _QUIET

    def request_exec(self, data: bytes) -> int:
        """Run a command, like conch's method, but don't log it: it may contain a password."""
        if self.client is not None:
            return 0
        if self.session is None:
            self.session = ISession(self.avatar)
        process = session.SSHSessionProcessProtocol(self)
        self.session.execCommand(process, common.getNS(data)[0])
        self.client = process
        return 1


class ManholeUser(ConchUser):
    """A logged-in user, who can open sessions but can't use forwarding or subsystems."""

    def __init__(self, name: str, context: Context) -> None:
        super().__init__()
        self.name = name
        self.context = context
        self.channelLookup[b"session"] = Channel

    def __conform__(self, interface: object) -> Session | None:
        """Return a new session each time, because one connection can have several."""
        return Session(self) if interface is ISession else None

    def lookupChannel(self, channelType: bytes, windowSize: int, maxPacket: int, data: bytes) -> Any:
        if len(self.conn.channels) >= MAX_SESSIONS:
            raise conch_error.ConchError(connection.OPEN_RESOURCE_SHORTAGE, "too many sessions")
        return super().lookupChannel(channelType, windowSize, maxPacket, data)

    @property
    def user(self) -> User:
        return User(self.name, "ssh", peer_name(self.conn.transport.transport.getPeer()))


@implementer(IRealm)
class Realm:
    def __init__(self, context: Context) -> None:
        self._context = context

    def requestAvatar(
        self, avatarId: bytes | tuple[()], mind: object, *interfaces: object
    ) -> tuple[Any, ManholeUser, Any]:
        if IConchUser not in interfaces:
            raise NotImplementedError(interfaces)
        assert isinstance(avatarId, bytes), "anonymous logins are impossible"
        return IConchUser, ManholeUser(avatarId.decode(), self._context), lambda: None


@attrs.frozen
class Pipe:
    """A minimal transport whose `write` and `loseConnection` are arbitrary callables."""

    write: Callable[[bytes], None]
    loseConnection: Callable[[], None]


@implementer(ISession)
class Session:
    """One ssh session. It shows the prompt if the client has a terminal, and otherwise runs a `CommandStream`."""

    def __init__(self, avatar: ManholeUser) -> None:
        self._avatar = avatar
        self._screen: Screen | None = None
        self._lines: CommandStream | None = None
        self._size: tuple[int, int] | None = None

    # -- requests from the client. Output goes back to it through `processProtocol`.

    def getPty(self, term: bytes, windowSize: tuple[int, int, int, int], modes: object) -> None:
        rows, columns = windowSize[:2]
        self._size = (columns, rows)

    def windowChanged(self, windowSize: tuple[int, int, int, int]) -> None:
        rows, columns = windowSize[:2]
        if self._screen is not None:
            self._screen.resize(columns, rows)
        elif self._size is not None:
            self._size = (columns, rows)

    def openShell(self, processProtocol: session.SSHSessionProcessProtocol) -> None:
        if self._size is None:
            lines = self._take_lines(processProtocol)
            processProtocol.makeConnection(Pipe(lines.receive, self.closed))
            return
        screen = self._screen = Screen(self._avatar.context.make_terminal, self._avatar.user, self._size)
        processProtocol.makeConnection(Pipe(screen.dataReceived, self.closed))
        screen.makeConnection(Pipe(processProtocol.write, lambda: _end(processProtocol, 0)))

    def execCommand(self, processProtocol: session.SSHSessionProcessProtocol, line: bytes) -> None:
        lines = self._take_lines(processProtocol)
        # Ignore standard input.
        processProtocol.makeConnection(Pipe(lambda data: None, self.closed))
        lines.receive(line)
        # Wait until the client knows that its request is accepted.
        self._avatar.context.clock.callLater(0, lines.finish)

    def eofReceived(self) -> None:
        if self._lines is not None:
            self._lines.finish()
        elif self._screen is not None:
            self._screen.loseConnection()

    def closed(self) -> None:
        screen, self._screen = self._screen, None
        if screen is not None:
            screen.connectionLost(Failure(ConnectionDone()))
        if self._lines is not None:
            self._lines.close()

    def _take_lines(self, processProtocol: session.SSHSessionProcessProtocol) -> CommandStream:
        context = self._avatar.context
        # On a terminal, a newline alone doesn't return to the first column.
        newline = b"\n" if self._size is None else b"\r\n"
        self._lines = CommandStream(
            self._avatar.user,
            context.commands,
            context.clock,
            lambda shown: processProtocol.outReceived(shown.replace(b"\n", newline)),
            lambda status: _end(processProtocol, status),
        )
        return self._lines


def _end(processProtocol: session.SSHSessionProcessProtocol, status: int) -> None:
    processProtocol.processEnded(Failure(ProcessTerminated(status) if status else ProcessDone(0)))


class UserAuth(userauth.SSHUserAuthServer):
    """
    The ssh authentication service. It logs the result, and disconnects after `LOGIN_S` or a dozen failed attempts.
    """

    loginTimeout = LOGIN_S
    attemptsBeforeDisconnect = 12

    transport: Any
    _log = _QUIET
    _logger = Logger()

    def serviceStarted(self) -> None:
        # Conch's default is the global reactor, which doesn't run under asyncio.
        self.clock = self.transport.factory.clock
        super().serviceStarted()

    def tryAuth(self, kind: bytes, user: bytes, data: bytes) -> Any:
        return super().tryAuth(kind, user, data).addCallbacks(self._log_login, self._log_refusal)

    def _log_login(self, result: Any) -> Any:
        user, peer = result[1].name, peer_name(self.transport.transport.getPeer())
        self._logger.info("manhole: {user} has logged in by ssh from {peer}", user=user, peer=peer)
        return result

    def _log_refusal(self, reason: Failure) -> Failure:
        if reason.check(UnauthorizedLogin):
            # Don't log the user name, which may be anything.
            self._logger.warn(
                "manhole: a key from {peer} was refused", peer=peer_name(self.transport.transport.getPeer())
            )
        return reason


class Transport(transport.SSHServerTransport):
    """The ssh transport, without the ciphers that OpenSSH no longer uses."""

    supportedCiphers = [each for each in transport.SSHServerTransport.supportedCiphers if each not in _WEAK_CIPHERS]
    supportedMACs = [each for each in transport.SSHServerTransport.supportedMACs if each not in _WEAK_MACS]
    supportedCompressions = [b"none"]
    _log = _QUIET
    factory: Any
    transport: Any
    _limit: IDelayedCall | None = None

    def sendExtInfo(self, extensions: list[tuple[bytes, bytes]]) -> None:
        """
        Tell the client which key algorithms it may log in with.

        Twisted lists only the types of the server's own keys, so OpenSSH wouldn't offer a user's key of a different
        type.
        """
        known = [each for each in transport.SSHServerTransport.supportedPublicKeys if each not in _WEAK_SIGNATURES]
        super().sendExtInfo([(b"server-sig-algs", b",".join(known))])

    def connectionMade(self) -> None:
        super().connectionMade()
        # UserAuth has a time limit, too, but a silent client never gets that far.
        self._limit = self.factory.clock.callLater(LOGIN_S, self._too_slow)

    def connectionLost(self, reason: Failure | None = connectionDone) -> None:
        if self._limit is not None and self._limit.active():
            self._limit.cancel()
        super().connectionLost(reason)

    @property
    def is_logged_in(self) -> bool:
        """Whether the client has authenticated with an authorized key."""
        return hasattr(self, "avatar")

    def _too_slow(self) -> None:
        if not self.is_logged_in:
            self.transport.loseConnection()

    def receiveError(self, reasonCode: int, description: bytes) -> None:
        """Ignore the client's reason for disconnecting, which conch would log as an error."""


class Connection(connection.SSHConnection):
    """conch's connection service, which carries one client's sessions, with quieter logging."""

    _log = _QUIET


class SSHFactory(factory.SSHFactory):
    """Makes a `Transport` for each connection."""

    noisy = False
    protocol = Transport
    services = {b"ssh-userauth": UserAuth, b"ssh-connection": Connection}
    _log = _QUIET

    def __init__(self, host_key: Key, authorized_keys: str, context: Context) -> None:
        """:param authorized_keys: path of the file with the keys that may log in."""
        self.portal = Portal(Realm(context), [KeyChecker(authorized_keys)])
        self.publicKeys = {host_key.sshType(): host_key}
        self.privateKeys = {host_key.sshType(): host_key}
        self.primes = None
        self.clock = context.clock
