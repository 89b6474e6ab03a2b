"""`raftctl init`: write the configuration of a new cluster."""

from __future__ import annotations

import argparse
import os
import pathlib
import shlex
from collections.abc import Callable, Sequence

from txraft import features
from txraft.admin.cli import certs
from txraft.admin.cli.init_settings import Others, bind_ip_of, read_settings, unknown_names
from txraft.admin.cli.mistakes import WrongUsage, checking_argument, writing_files
from txraft.config.keys import KEYS, REPLAY_HINT
from txraft.config.sources import DEFAULT_FILE
from txraft.config_values import unwrap
from txraft.errors import ConfigError
from txraft.net.addresses import format_address, is_wildcard, parse_address

Address = tuple[str, int]

_HEADER = "# Written by raftctl init. `python -m txraft.config.reference` explains every key.\n"
"""Identifies the files that `raftctl init` has written, including in earlier releases. Don't change it."""
_COMMON_KEYS = ("state_machine", "data_dir", "cluster_name")
_INSTALLER = pathlib.Path(__file__).with_name("install.sh")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Without SERVER, write a raft.conf for one server on this host. Otherwise, write a directory for each "
        "server, with its raft.conf, its certificate and an install script, and certificates for an operator and a "
        "client. Run the command again in the same place for a server that you will add: it gets the settings of the "
        "others. Existing files stay unchanged."
    )
    parser.epilog = "Example: raftctl init 10.0.0.1 10.0.0.2 10.0.0.3"
    parser.add_argument(
        "servers", metavar="SERVER", nargs="*", type=_addresses, help="address of a server, as host or host:rpc_port"
    )
    parser.add_argument("--dir", default=".", help="where to write (default: the current directory)")
    for option, key, metavar, what in (
        ("--machine", "state_machine", "NAME", "what the servers replicate, such as coordinator or bank:Bank"),
        ("--data-dir", "data_dir", "DIR", "where each server keeps its data"),
        ("--cluster-name", "cluster_name", "NAME", "name of the cluster"),
    ):
        parser.add_argument(
            option, dest=key, metavar=metavar, type=_value_of(key), help=f"{what} (default: {KEYS[key].default})"
        )
    parser.add_argument(
        "--auto-join",
        action="store_true",
        help="let a new or wiped server become a voter by itself (default: it waits for `raftctl add`)",
    )
    parser.add_argument(
        "--metrics-port",
        metavar="PORT",
        type=_value_of("rpc_port"),
        help="serve probes and metrics on this port, over plain HTTP (default: only on the admin port)",
    )
    parser.add_argument(
        "--operator",
        metavar="NAME",
        type=certs.client_name,
        help="name in the certificate with which you operate the cluster (default: operator)",
    )
    parser.add_argument(
        "--client",
        metavar="NAME",
        type=certs.client_name,
        help="name in the certificate with which your programs connect (default: client)",
    )


def run(options: argparse.Namespace) -> int:
    servers = list(dict.fromkeys(address for given in options.servers for address in given))
    with writing_files():
        lines = _write_cluster(options, servers) if servers else _write_one(options)
    print("\n".join(lines))
    return 0


def _fill_defaults(options: argparse.Namespace, model: pathlib.Path | None) -> None:
    """Fill in each missing option from `model`, an existing server's raft.conf, or else with the key's default."""
    texts = read_settings(model) if model else {}
    for key in _COMMON_KEYS:
        if getattr(options, key) is None:
            try:
                text = texts.get(key)
                setattr(options, key, unwrap(text, KEYS[key].kind) if text else KEYS[key].default)
            except ValueError as error:
                raise ConfigError(f"{key}={text} {error}", str(model)) from None


def _write_one(options: argparse.Namespace) -> list[str]:
    _fill_defaults(options, None)
    path = pathlib.Path(options.dir, DEFAULT_FILE)
    if os.path.lexists(path):
        raise ConfigError(f"{path} exists and stays unchanged; remove it, or choose another --dir")
    certs.make_directory(str(path.parent))
    certs.write_file(
        str(path),
        f"{_HEADER}\n# A cluster of one server, which only this host can reach.\nservers=127.0.0.1\n"
        f"{_common_lines(options, options.metrics_port)}",
        0o666,
    )
    return [f"Wrote {path}. Start the server with: twistd -n raftcore --config {shlex.quote(str(path))}"]


def _write_cluster(options: argparse.Namespace, servers: Sequence[Address]) -> list[str]:
    home = pathlib.Path(options.dir)
    directories = {server: home / _name_of(server) for server in servers}
    new = [server for server in servers if not os.path.lexists(directories[server] / DEFAULT_FILE)]
    if not new:
        raise ConfigError(
            f"all these servers already have a directory in {home.absolute()}; nothing was changed. Edit their "
            f"{DEFAULT_FILE}, or start over in an empty directory"
        )
    known = _files_in(home)
    others = Others(known)
    notes = [*others.notes(), *unknown_names([host for host, _ in new])]
    _fill_defaults(options, min(known, default=None))
    options.auto_join |= others.all_auto_join()
    operator, client = _certificates_of(options)
    operators = [] if operator.exists() or (known and not options.operator) else [operator.name]
    clients = [] if client.exists() or (known and not options.client) else [client.name]
    given_ids = [format_address(*server) for server in servers]
    new_ids = [format_address(*server) for server in new]
    # An additional server needs a `servers` list only for auto-join. The list must include existing servers, or the new
    # server could bootstrap a separate cluster.
    contacts = [*others.listed()] if options.auto_join else []
    members = [*dict.fromkeys([*contacts, *given_ids])] if contacts or not known else []
    made = certs.write_certificates(str(home / "certs"), new_ids, clients, operators=operators)
    if end := next(iter(made.values())).authority_end:
        notes.append(f"The certificates are valid only until {end:%Y-%m-%d %H:%M} UTC, when their authority expires.")
    for server, certificate in zip(new, made, strict=False):
        _copy_files(pathlib.Path(certificate), directories[server] / "tls")
    for server in new:
        if not os.path.lexists(installer := directories[server] / _INSTALLER.name):
            certs.write_file(str(installer), _INSTALLER.read_text("utf-8"), 0o777)
        text = _server_text(options, server, members, home)
        certs.write_file(str(directories[server] / DEFAULT_FILE), text, 0o666)
    first = parse_address(servers[0][0], int(KEYS["http_server_port"].default or 0))
    joining = "join it if its servers have auto_join=yes" if contacts else f"wait for `raftctl add {' '.join(new_ids)}`"
    return [
        *(f"Wrote {directories[server]}/, with {DEFAULT_FILE}, tls/ and {_INSTALLER.name}." for server in new),
        *notes,
        f"Copy each directory to its host. Run {_INSTALLER.name} there as root, or just `twistd -n raftcore` in it.",
        f"There already is a cluster here, so the new servers {joining}. Then list them in servers= on all hosts. To "
        "correct the initial members of a cluster that has never started, start over in an empty directory."
        if known
        else f"Then look at the cluster: raftctl health --server {format_address(*first)} --tls-dir {operator}",
        *([f"Copy {client}/ to the programs that use the cluster. It is their tls_dir."] if clients else []),
        f"Keep {home / 'certs' / 'ca.key'} secret, and away from the servers: with it, anybody can join the cluster.",
    ]


def _files_in(home: pathlib.Path) -> list[pathlib.Path]:
    """Return the raft.conf of each server that `raftctl init` created in `home`, even if the user has rewritten it."""
    authorities = {path.read_bytes() for path in home.glob("certs/**/ca.pem") if path.is_file()}

    def is_ours(path: pathlib.Path) -> bool:
        copy = path.parent / "tls" / "ca.pem"
        return (copy.is_file() and copy.read_bytes() in authorities) or _HEADER.encode() in path.read_bytes()

    return [*filter(is_ours, home.glob(f"*/{DEFAULT_FILE}"))]


def _certificates_of(options: argparse.Namespace) -> tuple[pathlib.Path, pathlib.Path]:
    """
    Return the certificate directories of the operator and the client.

    The default names are "operator" and "client". If the user has given that name to the other role, the default
    becomes "admin" or "program" instead.
    """
    operator = options.operator or ("operator" if options.client != "operator" else "admin")
    client = options.client or ("client" if operator != "client" else "program")
    if operator == client:
        raise WrongUsage(f"{client} can't be a client and an operator; use two names")
    return pathlib.Path(options.dir, "certs", operator), pathlib.Path(options.dir, "certs", client)


def _copy_files(source: pathlib.Path, target: pathlib.Path) -> None:
    certs.make_directory(str(target))
    for path in filter(pathlib.Path.is_file, source.iterdir()):
        certs.write_file(str(target / path.name), path.read_text("utf-8"), path.stat().st_mode & 0o777)


def _name_of(server: Address) -> str:
    """Return the name of a server's directory. It has no colon, which scp would take as the end of a host name."""
    host, port = server
    return host if str(port) == KEYS["rpc_port"].default else f"{host}_{port}"


def _server_text(options: argparse.Namespace, server: Address, members: Sequence[str], home: pathlib.Path) -> str:
    """
    Return the content of a server's raft.conf.

    :param members: the value for the `servers` key. Empty for a server that waits for `raftctl add`.
    """
    host, port = server
    bind_ip, others = bind_ip_of(host), Others(_files_in(home))
    is_typed = ":" in options.state_machine or options.state_machine == "coordinator"
    needed = ["http_server_port", *(["kv_port"] if options.state_machine == "kv" else ["client_port"] * is_typed)]
    ports = {key: str((KEYS | features.OPTIONS)[key].default) for key in needed}
    if options.metrics_port:
        others.shared["metrics_port"] = options.metrics_port
    if options.auto_join:
        others.shared.pop("auto_join", None)
    settings = others.settings_for(host, port, ports)

    def line(key: str, default: str = "") -> list[str]:
        """Return the line for `key`, or no line if the user has removed that key from all other servers' files."""
        return (
            [] if key not in settings and others.is_unset_everywhere(key) else [f"{key}={settings.pop(key, default)}"]
        )

    lines = [_HEADER]
    if members:
        lines += ["# All members. When they change, update this line on every host. That needs no restart."]
        lines += [f"servers={','.join(members)}", ""]
    lines += ["# This server, as the others reach it.", f"interface={host}", f"rpc_port={port}"]
    if bind_ip != host:
        lines += ["# Listen on all addresses, because a host's own name often means 127.0.1.1."]
        lines += [f"rpc_bind_ip={settings.pop('rpc_bind_ip', bind_ip)}"]
    lines += ["", "# Where operators connect.", *line("http_bind_ip", bind_ip), *line("http_server_port"), ""]
    if options.state_machine == "kv":
        kv_port = settings["kv_port"]
        lines += ["# Where Redis clients connect.", *line("kv_interface", bind_ip), *line("kv_port")]
        lines += [f"kv_address={host}:{kv_port}", ""] if bind_ip != host and kv_port.isdecimal() else [""]
    elif is_typed:
        lines += ["# Where clients connect.", *line("client_port"), ""]
    if tls_dir := line("tls_dir", "tls"):
        lines += [
            "# This server's certificate. Clients and operators need one, too: see `raftctl certs`.",
            *tls_dir,
            "",
        ]
    # Servers that share a host need separate data directories.
    place = len([*home.glob(f"{host}/{DEFAULT_FILE}"), *home.glob(f"{host}_*/{DEFAULT_FILE}")])
    text = "\n".join(lines) + _common_lines(options, settings.pop("metrics_port", ""), place)
    rest = "".join(f"{key}={value}\n" for key, value in settings.items())
    return text + (f"\n# As on the other servers.\n{rest}" if rest else "")


def _common_lines(options: argparse.Namespace, metrics_port: str | None, place: int = 0) -> str:
    is_shared = place and options.data_dir.startswith(("/", "~", "$"))
    data_dir = f"{options.data_dir}-{place + 1}" if is_shared else options.data_dir
    metrics = f"\n# Where Prometheus connects.\nmetrics_port={metrics_port}\n" if metrics_port else ""
    joining = "\n# A new or wiped server becomes a voter by itself.\nauto_join=yes\n" if options.auto_join else ""
    return (
        f"{metrics}{joining}"
        f"\n# A relative path starts at the directory of this file.\ndata_dir={shlex.quote(data_dir)}\n"
        "\n# What the cluster replicates: kv, the key-value store; coordinator, for locks and jobs; or module:Class.\n"
        f"state_machine={options.state_machine}\n"
        f"\n{REPLAY_HINT}"
        f"\n# Give each of your clusters a name of its own.\ncluster_name={options.cluster_name}\n"
    )


def _addresses(text: str) -> list[Address]:
    """An argparse type: parse one argument, which may be a comma-separated list, into server addresses."""
    with checking_argument():
        found = [parse_address(part, int(KEYS["rpc_port"].default or 0)) for part in text.split(",") if part]
    if any(is_wildcard(host) for host, _ in found):
        raise argparse.ArgumentTypeError(f"{text!r} means all addresses; name the one that other servers can reach")
    return found


def _value_of(key: str) -> Callable[[str], str]:
    """Return an argparse type that validates its argument as a value for the raft.conf key `key`."""

    def checked(text: str) -> str:
        with checking_argument(repr(text)):
            if "'" in text or not text.isprintable():
                raise ValueError("has a quote or an invisible character; choose a plain name")
            KEYS[key].kind.parse(text)
        return text

    return checked
