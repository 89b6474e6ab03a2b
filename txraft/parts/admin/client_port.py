"""
`--connect`: run `raftctl lock` and `raftctl jobs put` through the client port, with a client's certificate or password.

A host that only runs cron jobs then needs no access to the admin port, which can remove servers and download all data.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from txraft.admin.cli import connection
from txraft.admin.cli.mistakes import WrongUsage, checking_argument, checking_usage
from txraft.admin.cli.screen import Screen
from txraft.admin.client.admin_client import AdminClient
from txraft.admin.client.admin_ports import PAUSE_S
from txraft.admin.client.asking import Answer, ErrorResponse
from txraft.admin.private_files import read_private
from txraft.admin.problems import CLIENT_KINDS, KINDS, BadRequest, Problem, Unauthorized, Unreachable
from txraft.errors import NotAllowed, OutcomeUnknown, Refusal, SessionExpired, TxraftError, Unavailable
from txraft.net.addresses import format_address, parse_address
from txraft.typed.calls.wire import DEFAULT_PORT, digest

if TYPE_CHECKING:
    from txraft.client.driver import Start
    from txraft.client.protocol import ClientProtocol
    from txraft.typed.json.description import MethodInfo

Client: TypeAlias = "AdminClient | PortClient"
Send: TypeAlias = "Callable[[Start, float], Deferred[bytes | Exception]]"

_UNLIMITED_S = 1e9
"""An effectively infinite timeout for the client as a whole, since each call has its own timeout."""

_KINDS = {
    NotAllowed: attrs.evolve(KINDS[Unauthorized], advice="Nothing was done. raftctl takes --user and --password-file."),
    Unavailable: attrs.evolve(
        CLIENT_KINDS[Unreachable], advice="Nothing was done. A majority must run, and --connect must name client_port."
    ),
    OutcomeUnknown: attrs.evolve(KINDS[OutcomeUnknown], advice="The cluster may have no majority."),
    Refusal: KINDS[BadRequest],
}


def add_arguments(parser: argparse.ArgumentParser, purpose: str = "") -> None:
    """Add the options for connecting to the client port. The caller must also add the options of `connection`."""
    parser.add_argument(
        "--connect",
        type=_addresses,
        action="extend",
        metavar="HOST[:PORT]",
        help=f"{purpose}use the port for clients (client_port, by default {DEFAULT_PORT}) instead of the admin port. "
        "Name several servers with commas. --tls-dir then needs only a client's certificate",
    )
    parser.add_argument("--user", help="with --connect: log in as this user")
    parser.add_argument("--password-file", metavar="FILE", help="with --user: file whose first line is the password")


@checking_argument()
def _addresses(text: str) -> list[str]:
    return [format_address(*parse_address(each.strip(), DEFAULT_PORT)) for each in text.split(",")]


def run(
    options: argparse.Namespace, work: Callable[[Client, Screen], Awaitable[int]], screen: Screen | None = None
) -> int:
    """
    Like `connection.run`, but use the client port if `--connect` is given. Return the exit status.

    :raises WrongUsage: the options contradict each other, or the credentials can't be loaded.
    """
    _check(options)
    if not options.connect:
        return connection.run(options, work, screen)
    from twisted.internet import reactor

    from txraft.client.deferred import DeferredClient, send_encoded
    from txraft.typed.model.machine import Machine

    shown = screen or Screen(sys.stdout, sys.stderr, options.json)
    with checking_usage():
        password = read_private(options.password_file, "--password-file", 0o027) if options.password_file else ""
        login = options.user or "", password.partition("\n")[0].removesuffix("\r")
        try:
            client = DeferredClient(reactor, Machine, ",".join(options.connect), _UNLIMITED_S, options.tls_dir, *login)
        except ImportError as error:
            raise WrongUsage(f"--tls-dir: {error.name} is not installed: pip install 'txraft[tls]'") from None

    async def to_the_end() -> int:
        try:
            return await work(PortClient(partial(send_encoded, client), reactor, options.timeout), shown)
        except TxraftError as error:
            shown.failed(error)
            return 1
        finally:
            client.close()

    return connection.run_reactor(lambda _: Deferred.fromCoroutine(to_the_end()), shown)


def _check(options: argparse.Namespace) -> None:
    admin = [name for name in ("server", "config", "token_file") if getattr(options, name)]
    if options.connect and admin:
        raise WrongUsage(f"--{admin[0].replace('_', '-')} is for the admin port; leave out either it or --connect")
    if options.user and not options.connect:
        raise WrongUsage("--user needs --connect, since users log in at the port for clients")
    if options.password_file and not options.user:
        raise WrongUsage("--password-file needs --user")


class PortClient:
    """
    Implements the `AdminClient` methods that ordinary clients may use, over the client port.

    The methods fail with `ErrorResponse` or `BadRequest`.

    :param send: sends one encoded request; see `send_encoded`.
    """

    def __init__(self, send: Send, clock: Any, timeout_s: float) -> None:
        self._send = send
        self._clock = clock
        self._timeout_s = timeout_s
        self._methods: Mapping[str, MethodInfo] = {}

    def put_job(self, body: Answer) -> Deferred[Answer]:
        """Queue a job. The client's session prevents a retry from queueing it twice."""
        from txraft.parts.jobs.admin.requests import JobRequests

        return Deferred.fromCoroutine(self._request(lambda way: JobRequests(way).put(**body), self._timeout_s, 0))

    def lock(self, action: str, body: Answer, attempt_s: float, patience_s: float) -> Deferred[Answer]:
        """Send a lock request, such as acquire or renew. See `AdminClient.lock`."""
        from txraft.parts.locks.admin.requests import LockRequests

        limit_s = max(attempt_s, patience_s)
        return Deferred.fromCoroutine(
            self._request(lambda way: LockRequests(way).lock(action, **body), limit_s, patience_s)
        )

    async def _request(self, request: Callable[[Any], Awaitable[Any]], limit_s: float, patience_s: float) -> Any:
        """
        Call `request` with a `Transport` that uses the client port, and turn a `Refusal` into an `ErrorResponse`.

        :param limit_s: the timeout for each call to the cluster.
        :param patience_s: how long to keep retrying if the session has expired or the outcome is unknown.
        """
        give_up_at = self._clock.seconds() + patience_s
        while True:
            try:
                self._methods = self._methods or await self._active_methods(limit_s)
                return await request(_PortTransport(self._send, self._methods, limit_s))
            except Refusal as error:
                if not isinstance(error, OutcomeUnknown | SessionExpired) or self._clock.seconds() >= give_up_at:
                    kind = next(kind for of, kind in _KINDS.items() if isinstance(error, of))
                    raise ErrorResponse(Problem(kind, str(error), {})) from None
            await deferLater(self._clock, PAUSE_S)

    async def _active_methods(self, limit_s: float) -> Mapping[str, MethodInfo]:
        from txraft.typed.json.classless import UNKNOWN_CALL, ActiveMethods

        found: list[Mapping[str, MethodInfo]] = []

        def keep(call: bytes, methods: bytes) -> bytes:
            found.append(ActiveMethods(methods))
            return b""

        _checked(await self._send(lambda protocol, now: protocol.query(UNKNOWN_CALL, now, keep), limit_s))
        return found[0] if found else {}


@attrs.frozen
class _PortTransport:
    """Sends part requests over the client port. Implements `requests.Transport`."""

    _send: Send
    methods: Mapping[str, MethodInfo]
    _limit_s: float

    async def send(self, is_command: bool, calls: Sequence[bytes]) -> Sequence[bytes]:
        def begin(call: bytes, protocol: ClientProtocol, now: float) -> int:
            return protocol.command(call, now) if is_command else protocol.query(call, now)

        return [_checked(await self._send(partial(begin, call), self._limit_s)) for call in calls]

    async def wait(self, query: bytes, is_wanted: Callable[[bytes], bool], wait_s: float) -> bool:
        [outcome] = await self.send(False, [query])
        if not is_wanted(outcome):
            with contextlib.suppress(TimeoutError):
                _checked(await self._send(lambda protocol, now: protocol.watch(query, digest(outcome), now), wait_s))
        return True


def _checked(outcome: bytes | Exception) -> bytes:
    if isinstance(outcome, Exception):
        raise outcome
    return outcome
