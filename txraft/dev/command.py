"""`raftctl dev`: run a whole cluster on this host, for a first try and for development."""

from __future__ import annotations

import argparse
import functools
import os
import pathlib
import shlex
import signal
import sys
from collections.abc import Callable, Sequence
from typing import Any

from twisted.logger import globalLogBeginner

from txraft.admin.cli import connection
from txraft.admin.cli.certs import write_certificates
from txraft.admin.client.asking import Asker
from txraft.admin.private_files import read_token
from txraft.config.keys import KEYS, REPLAY_HINT
from txraft.config.plugins import declared_keys, find_state_machine
from txraft.config.reading import load_config
from txraft.dev import server_logs
from txraft.dev.cluster import DevCluster, Server, afresh_advice
from txraft.dev.ports import BASE_PORT, check_ports, plan_servers, with_api_ports, with_plugin_ports
from txraft.dev.reloading import ReloadingCluster
from txraft.dev.terminal import Terminal
from txraft.errors import ConfigError
from txraft.interfaces import IStateMachinePlugin
from txraft.machine_extras import ClassPlugin
from txraft.net.client_tls import own_files
from txraft.server.process import outlets
from txraft.source_check.check import require_safe
from txraft.util.clock import use_monotonic_clock
from txraft.util.working_directory import StartDirectory

OPERATOR = "operator"
"""The name in the certificate that `raftctl dev --tls` creates for clients and operators."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Run a cluster on this host until Ctrl-C, for development. The data stays in --dir for the next time."
    )
    parser.add_argument(
        "--machine",
        default="kv",
        metavar="NAME",
        help="what the servers replicate, as state_machine= in raft.conf, such as bank:Bank for the class Bank in the "
        "bank.py of this directory (default: kv, the key-value store); or coordinator, for locks and jobs",
    )
    parser.add_argument("--nodes", type=int, default=3, metavar="N", help="number of servers, 1 to 99 (default: 3)")
    parser.add_argument(
        "--reload", action="store_true", help="reload the code after each edit, and ask before any data is dropped"
    )
    parser.add_argument(
        "--dir",
        type=connection.new_path,
        default=connection.DEV_DIR,
        help="directory for the servers' raft.conf files and their data (default: raft-dev)",
    )
    _add_port_arguments(parser)
    parser.add_argument(
        "--tls",
        action="store_true",
        help="clients and operators must encrypt, too, and need a certificate. raftctl makes one and prints how to use "
        "it. Without this option, only the servers encrypt the connections between them",
    )
    parser.add_argument(
        "--set",
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="a key of raft.conf for all servers, in this run only. Can be repeated",
    )
    parser.add_argument(
        "--verbose",
        action="store_true",
        help=f"show all log lines of the servers, and not only those that matter. Each server's {server_logs.FILE} in "
        "--dir has them in any case",
    )


def _add_port_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--base-port",
        type=int,
        default=BASE_PORT,
        metavar="PORT",
        help="the first server's client port (default: 8877); the other servers count up from it. RPC ports are 100 "
        "higher, admin ports 200 higher. A typed class's HTTP ports are the first free ones from 8080, or from "
        "PORT + 300 if you change PORT; --set api_port= sets a different first port, or off",
    )
    parser.add_argument(
        "--shared-port",
        action="append",
        default=[],
        metavar="KEY",
        help="give all servers the same value for this key of a plugin, because it is another service's port. For any "
        "other key NAME_..._port with a default or a value in --set, the first server gets that port, and the others "
        "the next free ones. Can be repeated",
    )


def run(options: argparse.Namespace) -> int:
    """Run a cluster until Ctrl-C. Return the exit status: 1 if a server ended by itself, or no leader was elected."""
    # Log rotation scripts send this signal. The servers handle it themselves.
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    from twisted.internet import reactor

    if options.reload and options.machine in ("kv", "coordinator"):
        raise ConfigError(f"--reload has no files to watch for {options.machine}; add --machine module:Class")
    try:
        plugin = find_checked(options.machine)
        planned, settings = plan_servers(options.dir, options.nodes, options.base_port), options.set
        servers = with_plugin_ports(planned, plugin, settings, options.shared_port)
        ports = _port_advice(plugin, servers[0])
        check_ports(servers)
        if isinstance(plugin, ClassPlugin):
            servers = with_api_ports(servers, settings)
        is_used = any(os.path.exists(server.config_path) for server in servers)
        write_configurations(options.dir, planned, options.machine, plugin, options.tls)
        tls_dir = os.path.join(options.dir, "certs", OPERATOR) if options.tls else None
        make_http = connection.http_maker(tls_dir)
    except ValueError as error:
        raise ConfigError(str(error)) from None
    use_monotonic_clock(reactor)
    asker = Asker(make_http(reactor), reactor, _admin_token(servers[0], settings))
    advice = how_to_connect(options.machine, plugin, servers, tls_dir, options.reload)
    afresh, terminal = afresh_advice(options.dir) if is_used else "", Terminal(reactor)
    kind = functools.partial(ReloadingCluster, options.machine) if options.reload else DevCluster
    cluster = kind(reactor, servers, asker, terminal.say, advice, afresh, settings, options.verbose, terminal, ports)
    outlets.protect(sys.stdout, sys.stderr, say=lambda sentence: terminal.say(f"raftctl: {sentence}"))
    stop_with_terminal(reactor)
    reactor.callWhenRunning(handle_ctrl_c, reactor, cluster.interrupt)
    reactor.callWhenRunning(cluster.start)
    reactor.addSystemEventTrigger("before", "shutdown", cluster.stop)
    reactor.run()
    # Python restores the default handler while it exits. A second Ctrl-C would then replace the exit status.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    return cluster.exit_status


def _port_advice(plugin: IStateMachinePlugin, server: Server) -> str:
    """
    Return advice for port conflicts, naming the raft.conf key from which a user's plugin must read its port. Return ""
    for a built-in state machine.

    :raises ConfigError: the plugin declares its keys, but none for a port.
    """
    if type(plugin).__module__.startswith("txraft."):
        return ""
    key = f"{plugin.name}_port"
    advice = f"all servers share this host, so `raftctl dev` gives each its own port in the key {key}"
    if server.client_port and not _accepts(plugin, key):
        raise ConfigError(f"{advice}. Add that key to the plugin's `keys`")
    return (
        f"{advice}. For each further port, pass the plugin's key with the first server's port, as in --set "
        f"{plugin.name}_web_port=8080, since a default in `options.get` is the same for all. Or use --nodes 1"
    )


def _accepts(plugin: IStateMachinePlugin, key: str) -> bool:
    """Return whether a raft.conf for this plugin may contain `key`."""
    keys = declared_keys(plugin)
    return keys is None or key in {*keys, *KEYS}


def _admin_token(server: Server, settings: Sequence[str]) -> str:
    """Return the admin token that the servers require because of `--set admin_token_file=…`; empty if there is none."""
    try:
        path = load_config(server.config_path, settings, lambda value: None, {}).admin_token_file
        return read_token(path).decode() if path else ""
    except (ConfigError, ExceptionGroup):
        # The servers won't start either, and say why.
        return ""


def find_checked(machine: str) -> IStateMachinePlugin:
    """
    Find the plugin for a state machine, and check a typed class's source. Each server checks a plugin's source.

    :raises ConfigError: there is no such plugin, or the source check refuses the class.
    """
    # A plugin that starts Twisted's log when it is imported would turn this command's output into log lines.
    vars(globalLogBeginner)["beginLoggingTo"] = lambda *_, **__: None
    try:
        with StartDirectory():
            plugin = find_state_machine(machine)
    finally:
        del globalLogBeginner.beginLoggingTo
    if isinstance(plugin, ClassPlugin):
        require_safe(plugin.build({}))
    return plugin


def how_to_connect(
    machine: str,
    plugin: IStateMachinePlugin,
    servers: Sequence[Server],
    tls_dir: str | None = None,
    reloads: bool = False,
) -> str:
    """
    Return a text that shows how clients and operators connect.

    :param tls_dir: the directory with the certificate that they need, or None if they need none.
    """
    texts = []
    operator = f"raftctl members --server 127.0.0.1:{servers[0].http_port}"
    if isinstance(plugin, ClassPlugin):
        texts += [
            *how_to_call_over_http(plugin, servers, tls_dir),
            how_to_call(machine, plugin, servers, tls_dir, reloads),
        ]
    elif tls_dir is not None and plugin.name == "kv":
        certificate, key, authority = map(shlex.quote, own_files(tls_dir))
        port = next(iter(servers[0].columns.values()))
        texts.append(
            f"Clients need a certificate, as in this command:\n\n    redis-cli -p {port} --tls "
            f"--cacert {authority} --cert {certificate} --key {key}\n"
        )
    elif tls_dir is not None:
        texts.append(f"Clients need the certificate in {tls_dir}.")
    if tls_dir is not None:
        operator += f" --tls-dir {shlex.quote(tls_dir)}"
    return "\n".join([*texts, f"The cluster is ready. Look at it with `{operator}`. Ctrl-C stops it."])


def how_to_call(
    machine: str, plugin: ClassPlugin, servers: Sequence[Server], tls_dir: str | None, reloads: bool = False
) -> str:
    """Return a text that shows how to call a typed machine."""
    if machine == "coordinator":
        module, name, example = "txraft.parts", "Coordinator", "jobs.put"
        then = "Or run a command under a lock, also in this directory: raftctl lock NAME -- COMMAND"
    else:
        module, _, name = machine.partition(":")
        example = _method_names(plugin)[0]
        then = f"{'The' if reloads else 'With --reload, the'} servers restart after each change of {name}."
    addresses = ",".join(f"127.0.0.1:{server.client_port}" for server in servers[:3])
    more = f", tls_dir={tls_dir!r}" if tls_dir is not None else ""
    return (
        f"Call it from Python, in this directory:\n\n"
        f"    from {module} import {name}\n"
        f"    from txraft.client import connect\n\n"
        f'    with connect({name}, "{addresses}"{more}) as machine:\n'
        f"        print(machine.{example}(...))\n\n"
        f"{then}"
    )


def how_to_call_over_http(plugin: ClassPlugin, servers: Sequence[Server], tls_dir: str | None) -> list[str]:
    """Return a list with one text that shows how to call the class over HTTP, or an empty list if `api_port` is off."""
    if "api_port" not in servers[0].ports:
        return []
    url = f"127.0.0.1:{servers[0].ports['api_port']}"
    if tls_dir is not None:
        certificate, key, authority = map(shlex.quote, own_files(tls_dir))
        url = f"--cacert {authority} --cert {certificate} --key {key} https://{url}"
    own = [name for name in _method_names(plugin) if "." not in name]
    path = f"/call/{own[0]} --json '{{...}}'" if own else "/openapi.json"
    ports = ", ".join(str(server.ports["api_port"]) for server in servers)
    return [f"Call it over HTTP, on any of the ports {ports}. /openapi.json has the methods.\n\n    curl {url}{path}\n"]


def _method_names(plugin: ClassPlugin) -> list[str]:
    """Return the names of a typed class's methods, with the commands first, since they make the better examples."""
    from txraft.typed.calls.methods import is_command
    from txraft.typed.json.description import INTERNAL
    from txraft.typed.versions.schemas import methods_of

    methods = sorted(methods_of(plugin.machine), key=is_command, reverse=True)
    return [method.__name__ for method in methods if INTERNAL not in method.__name__]


def handle_ctrl_c(reactor: Any, handle: Callable[[], None]) -> None:
    """Replace the running reactor's SIGINT handler with `handle`. If SIGINT is ignored, leave it that way."""
    if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:
        signal.signal(signal.SIGINT, lambda *_: reactor.callFromThread(handle))


def stop_with_terminal(reactor: Any) -> None:
    """Let SIGHUP stop the reactor only if the terminal was closed, and not if a script has sent it."""
    if not sys.stdin.isatty():
        return

    def hang_up(_number: int, _frame: object) -> None:
        # Once the terminal has been closed, stdin is no longer a TTY.
        if not sys.stdin.isatty():
            reactor.callFromThread(reactor.stop)

    signal.signal(signal.SIGHUP, hang_up)


# -- configuration


def config_text(
    server: Server,
    servers: Sequence[Server],
    machine: str,
    plugin: IStateMachinePlugin,
    encrypts: bool = True,
    clients_too: bool = False,
) -> str:
    """
    Return the raft.conf of `server`, which is one of `servers`. `machine` names the plugin.

    :param encrypts: whether the servers encrypt the connections between them.
    :param clients_too: whether clients and operators must encrypt, too.
    """
    encryption = f"tls_dir=../certs/127.0.0.1:{server.rpc_port}\n" if encrypts else ""
    if encrypts and not clients_too:
        encryption += "accept_no_tls=yes\n"
    port_key = "client_port" if isinstance(plugin, ClassPlugin) else f"{plugin.name}_port"
    clients = f"{port_key}={server.client_port}\n" if _accepts(plugin, port_key) else ""
    members = ",".join(f"127.0.0.1:{member.rpc_port}" for member in servers)
    return (
        "# Written by raftctl dev. `twistd raftcore --list-keys` explains every key.\n"
        f"servers={members}\n"
        f"rpc_port={server.rpc_port}\n"
        f"http_server_port={server.http_port}\n"
        f"state_machine={machine}\n"
        f"{clients}"
        f"{encryption}"
        f"{REPLAY_HINT}"
    )


def _defining_lines(text: str) -> list[str]:
    """
    Return the lines of a raft.conf that identify its cluster.

    Comments are skipped because they differ between releases, and `max_replay_time` because a comment in the generated
    file suggests that the user set it.
    """
    lines = filter(None, map(str.strip, text.splitlines()[1:]))
    return [line for line in lines if not line.startswith(("#", "max_replay_time"))]


def write_configurations(
    directory: str, servers: Sequence[Server], machine: str, plugin: IStateMachinePlugin, clients_too: bool = False
) -> None:
    """
    Write each server's raft.conf and certificate, and a certificate for clients if they need one.

    A raft.conf from an earlier run of the same cluster is left unchanged.

    :raises ValueError: `directory` holds a different cluster. Nothing was written.
    """
    names = sorted(os.listdir(directory)) if os.path.isdir(directory) else []
    found = {os.path.join(directory, name, "raft.conf") for name in names}
    found = {path for path in found if os.path.exists(path)}
    # Clusters of earlier versions have no certificates.
    encrypts = not found or "certs" in names
    texts = {
        server.config_path: config_text(server, servers, machine, plugin, encrypts, clients_too) for server in servers
    }
    settings = {path: _defining_lines(text) for path, text in texts.items()}
    if any(_defining_lines(pathlib.Path(path).read_text("utf-8")) != settings.get(path) for path in found):
        raise ValueError(
            f"{directory} holds a cluster with other --machine, --nodes, --base-port or --tls; use the same "
            "options as before, remove the directory, or choose another --dir. If you have edited a raft.conf there, "
            "undo that, and use --set instead"
        )
    if not os.path.exists(directory):
        # The directory will contain private keys, so keep it out of git.
        os.makedirs(directory)
        pathlib.Path(directory, ".gitignore").write_text("*\n", "utf-8")
    if encrypts:
        server_ids = [f"127.0.0.1:{server.rpc_port}" for server in servers]
        operators = [OPERATOR] if clients_too else []
        write_certificates(os.path.join(directory, "certs"), server_ids, operators=operators)
    for path, text in texts.items():
        if path not in found:
            os.makedirs(os.path.dirname(path), exist_ok=True)
            with open(path, "x", encoding="utf-8") as file:
                file.write(text)
