"""
Connects raftctl's subcommands to a running cluster: the connection options, and the reactor that runs each subcommand.

A subcommand is a coroutine that receives an `AdminClient` and a `Screen`, and returns the exit status. `run` does the
rest.
"""

from __future__ import annotations

import argparse
import functools
import glob
import ipaddress
import os
import socket
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any

import attrs
from twisted.internet.defer import CancelledError, Deferred

from txraft.admin.cli.mistakes import WrongUsage, checking_argument, checking_usage
from txraft.admin.cli.output import OutputFailed
from txraft.admin.cli.screen import Screen
from txraft.admin.client.admin_client import AdminClient
from txraft.admin.client.asking import DEFAULT_PORT, Asker, Endpoints
from txraft.admin.private_files import read_token
from txraft.admin.problems import NoAnswer, Silence
from txraft.config.keys import KEYS, Config
from txraft.config.reading import load_config
from txraft.config.sources import DEFAULT_FILE, FILE_VARIABLE, default_file, from_environment
from txraft.config_values import expand, parse_path
from txraft.errors import ConfigError, TxraftError
from txraft.net.addresses import format_address, is_wildcard, parse_address
from txraft.net.client_tls import has_only_authority, own_files
from txraft.net.lookups import lookups_within
from txraft.util.clock import use_monotonic_clock
from txraft.util.durations import parse_duration
from txraft.util.watched import Watched
from txraft.util.working_directory import StartDirectory

DEV_DIR = "raft-dev"
"""Where `raftctl dev` keeps its cluster by default."""


def add_arguments(parser: argparse.ArgumentParser, has_json: bool = True) -> None:
    """Add the options shared by all subcommands that talk to a running cluster."""
    add_server_argument(parser)
    parser.add_argument(
        "--config",
        metavar="FILE",
        help="raft.conf of a server on this host; raftctl reads the admin port, the token and tls_dir from it "
        "(default: $TXRAFT_CONFIG, or without --server, a raft.conf in this directory)",
    )
    add_request_arguments(parser, "the one in --config, else no token")
    if has_json:
        parser.add_argument("--json", action="store_true", help="print the answer as JSON, for programs")


def add_server_argument(parser: argparse.ArgumentParser) -> None:
    """Declare `--server`."""
    parser.add_argument(
        "--server",
        type=_admin_addresses,
        action="extend",
        default=[],
        metavar="HOST[:PORT]",
        help=f"admin port (http_server_port) of any server of the cluster; raftctl finds the leader by itself. Name "
        f"several servers with commas, in case one is down (default: the server of --config, else "
        f"the cluster of `raftctl dev` in this directory, else localhost:{DEFAULT_PORT})",
    )


def add_request_arguments(parser: argparse.ArgumentParser, default_token: str) -> None:
    """Add `--token-file`, `--tls-dir` and `--timeout`, which `reconfigure` shares with raftctl."""
    parser.add_argument(
        "--token-file",
        metavar="FILE",
        help=f"file with the secret token of the admin port, a copy of the servers' admin_token_file (default: "
        f"{default_token})",
    )
    parser.add_argument(
        "--tls-dir",
        metavar="DIR",
        help="certificate directory created by `raftctl certs --operator NAME`; needed if the servers use TLS "
        "(default: the tls_dir in --config, else no encryption)",
    )
    parser.add_argument(
        "--timeout",
        type=seconds_in,
        default=10.0,
        metavar="SECONDS",
        help="give up on a server that has been silent for this long (default: 10). A change may take longer, as long "
        "as the leader reports progress",
    )


def admin_address(text: str) -> str:
    """An argparse type: turn an admin port's `host[:port]` into `host:port`."""
    return _address(text, DEFAULT_PORT)


def _admin_addresses(text: str) -> list[str]:
    return [admin_address(each.strip()) for each in text.split(",")]


def server_id(text: str) -> str:
    """An argparse type: validate `host` or `host:port`, and return it unchanged. The leader fills in a missing port."""
    _address(text, 1)
    return text


def new_path(text: str) -> str:
    """An argparse type: the path of a file or directory to create. `~` and `$HOME` are expanded as in raft.conf."""
    with checking_argument(repr(text)):
        return parse_path(expand(text))


def new_file(text: str) -> str:
    """Like `new_path`, but reject pipes and devices, for a subcommand that can't stream its output."""
    path = new_path(text)
    if path in ("-", "/dev/stdout") or (os.path.exists(path) and not os.path.isfile(path) and not os.path.isdir(path)):
        raise argparse.ArgumentTypeError(f"{text!r} is a pipe or a device; name a file to create")
    return path


@checking_argument()
def _address(text: str, default_port: int) -> str:
    return format_address(*parse_address(text, default_port))


def seconds_in(text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        value = 0.0
    if not 0 < value <= 86_400:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of seconds; use more than 0 and at most 86400")
    return value


def duration(least_s: float) -> Callable[[str], float]:
    """Return an argparse type that converts a duration such as 1h30m to seconds, from `least_s` up to 366 days."""

    def seconds(text: str) -> float:
        if len(text) > 30 or (value := parse_duration(text)) is None:
            raise argparse.ArgumentTypeError(f"{text!r} is not a time with a unit; write it like 30s, 5m, 1h30m or 1d")
        if not least_s <= float(value) <= 366 * 86_400:
            raise argparse.ArgumentTypeError(f"{text!r} is out of range; use {least_s}s to 366d")
        return float(value)

    return seconds


@attrs.frozen
class Target:
    """
    The servers to connect to, and the credentials to use.

    `servers` are the `host:port` addresses of admin ports. `token` is empty if the servers don't require a token.
    `tls_dir` is None if they don't use TLS. `accept_no_tls` means that some of them may not use TLS yet.
    """

    servers: tuple[str, ...]
    token: str = attrs.field(default="", repr=False)
    tls_dir: str | None = None
    accept_no_tls: bool = False


def find_target(
    servers: Sequence[str], config_path: str | None, token_path: str | None, tls_dir: str | None = None
) -> Target:
    """
    Return where to connect, according to `--server`, `--config`, `--token-file` and `--tls-dir`.

    :raises ExceptionGroup: of `ConfigError`: raft.conf has errors.
    :raises ConfigError: the token file can't be used, or `http_server_port` is off in raft.conf.
    """
    return _target(servers, None if config_path is None else _load_checked(config_path), token_path, tls_dir)


def _load_checked(path: str) -> Config:
    """Load a configuration, and refuse misspelled keys. Import its state machine only if needed, since that is slow."""
    # An error may be the consequence of a misspelled key, which only the second attempt can report.
    with suppress(ExceptionGroup):
        config = load_config(path, (), lambda wanted: None)
        if config.places.keys() <= KEYS.keys():
            return config
    with StartDirectory():
        return load_config(path, (), functools.cache(_machine_name))


def _target(servers: Sequence[str], config: Config | None, token_path: str | None, tls_dir: str | None) -> Target:
    token = read_token(token_path, "--token-file").decode() if token_path else ""
    if config is None:
        return Target(tuple(servers) or (f"localhost:{DEFAULT_PORT}",), token, tls_dir)
    if not token and config.admin_token_file is not None:
        token = read_token(config.admin_token_file).decode()
    return Target(tuple(servers) or (_address_in(config),), token, tls_dir or config.tls_dir, config.accept_no_tls)


def target_of(options: argparse.Namespace) -> Target:
    """
    Like `find_target`, but without `--config`, look for a configuration in the environment and the current directory.
    """
    if options.config is not None:
        return find_target(options.server, options.config, options.token_file, options.tls_dir)
    # The user didn't name these files explicitly, so don't import their state machines.
    load = functools.partial(load_config, machine_name=lambda wanted: None)
    named = os.environ.get(FILE_VARIABLE) or None
    path = named if options.server else default_file()
    config = load(path) if path is not None or from_environment(os.environ) else None
    if config is not None and path is None and not config.places.keys() & KEYS.keys():
        config = None
    servers = options.server
    dev_paths = [] if servers or named else sorted(glob.glob(os.path.join(DEV_DIR, "n*", DEFAULT_FILE)))
    # A checkout may have a raft.conf although only `raftctl dev` is running, so prefer the servers that are listening.
    if dev_paths and not _is_listening(config):
        dev_configs = [load(dev_path, environ={}) for dev_path in dev_paths]
        running = [each for each in dev_configs if _is_listening(each)]
        if running or config is None:
            servers, config = [*map(_address_in, running or dev_configs)], dev_configs[0]
    return _target(servers, config, options.token_file, options.tls_dir)


def _is_listening(config: Config | None) -> bool:
    """Return whether this configuration's admin port accepts connections. For None, try localhost's default port."""
    try:
        address = _address_in(config) if config is not None else "localhost"
        socket.create_connection(parse_address(address, DEFAULT_PORT), timeout=1).close()
    except (OSError, ConfigError):
        return False
    return True


def _machine_name(wanted: str) -> str | None:
    """Return the state machine's name, or None if it can't be found, e.g. when run outside the server's directory."""
    from txraft.config.plugins import find_state_machine

    try:
        return str(find_state_machine(wanted).name)
    except ConfigError:
        return None


def _address_in(config: Config) -> str:
    """Return the `host:port` at which the configured server's admin port is reachable from the same host."""
    if config.http_server_port is None:
        raise ConfigError("http_server_port is off; name another server with --server", config.file)
    host = config.http_bind_ip
    if is_wildcard(host):
        host = "::1" if ipaddress.ip_address(host).version == 6 else "127.0.0.1"
    return format_address(host, config.http_server_port)


Work = Callable[[AdminClient, Screen], Awaitable[int]]
"""The body of a subcommand. It returns the exit status. A `TxraftError` is printed, and results in exit status 1."""


def run(options: argparse.Namespace, work: Work, screen: Screen | None = None) -> int:
    """Start the reactor, and run `work` with a client for the cluster that `options` select. Return the exit status."""
    screen = screen or Screen(sys.stdout, sys.stderr, options.json)
    try:
        with checking_usage(), lookups_within(options.timeout):
            target = target_of(options)
            make_http = http_maker(target.tls_dir, target.accept_no_tls)
    except WrongUsage as error:
        for line in str(error).split("\n"):
            screen.say(line)
        return 2
    return run_reactor(
        lambda reactor: carry_out(work, target, screen, make_http(reactor), reactor, options.timeout), screen
    )


def http_maker(tls_dir: str | None, accept_no_tls: bool = False) -> Callable[[Any], Any]:
    """
    Return a factory that takes the reactor and creates the HTTP client for an `Asker`, with TLS if `tls_dir` is set.

    :raises ConfigError: a file in `tls_dir` can't be used, or a package is missing.
    """
    from treq.client import HTTPClient
    from twisted.web.client import Agent

    def plain(reactor: Any) -> HTTPClient:
        return HTTPClient(Agent.usingEndpointFactory(reactor, Endpoints(reactor)))

    if tls_dir is None:
        return plain
    try:
        from txraft.admin.client.encrypted_http import EncryptedHttp
        from txraft.net.tls import client_credentials
    except ImportError as error:
        raise ConfigError(f"tls_dir: {error.name} is not installed: pip install 'txraft[tls]'") from None
    if has_only_authority(tls_dir):
        raise ConfigError(
            f"tls_dir: {tls_dir} has only the authority's certificate; use an operator's certificate directory, "
            "created by `raftctl init` or `raftctl certs --operator NAME`"
        )
    try:
        credentials = Watched(functools.partial(own_files, tls_dir), functools.partial(client_credentials, tls_dir))
    except ValueError as error:
        raise ConfigError(str(error)) from None
    return lambda reactor: EncryptedHttp(credentials, reactor, plain(reactor) if accept_no_tls else None)


def run_reactor(work: Callable[[Any], Deferred[int]], screen: Screen) -> int:
    """
    Run the reactor until the Deferred from `work` fires with an exit status. Return that status, or 1 if interrupted.
    """
    from twisted.internet import reactor
    from twisted.internet.task import react

    ended: list[int] = []

    def main(_: Any) -> Deferred[None]:
        working = work(reactor)
        # Cancel before the reactor closes the connections. Otherwise it would look as if the server had closed them.
        reactor.addSystemEventTrigger("before", "shutdown", working.cancel)
        working.addErrback(lambda failure: failure.trap(OutputFailed) and 1)
        return working.addCallbacks(ended.append, lambda failure: failure.trap(CancelledError) and None)

    use_monotonic_clock(reactor)
    try:
        react(main)
    except SystemExit as end:
        if not ended and not end.code:
            screen.say(screen.if_interrupted)
    return ended[0] if ended else 1


def _explain_closed(server: str, target: Target, screen: Screen) -> None:
    """Print troubleshooting hints after `server` has closed the connection without responding."""
    if target.tls_dir is None:
        screen.say("If the servers encrypt their connections, use --config or --tls-dir.")
    if not server.endswith(f":{DEFAULT_PORT}"):
        # The user may have passed a server id, which contains the peer port rather than the admin port.
        screen.say(f"Check that {server} is an admin port. This is http_server_port, by default {DEFAULT_PORT}.")


def carry_out(work: Work, target: Target, screen: Screen, http: Any, clock: Any, timeout_s: float) -> Deferred[int]:
    """Run `work` on an already running reactor, printing any `TxraftError`. Fires with the exit status."""
    asker = Asker(http, clock, target.token)
    client = AdminClient(asker, target.servers, timeout_s, screen.progress.show, screen.say)

    async def to_the_end() -> int:
        try:
            return await work(client, screen)
        except TxraftError as error:
            screen.failed(error)
            if isinstance(error, NoAnswer) and error.why is Silence.CLOSED and error.server not in asker._cluster_ids:
                _explain_closed(error.server, target, screen)
            return 1

    return Deferred.fromCoroutine(to_the_end())
