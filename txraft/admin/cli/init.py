"""`raftctl init`: write the configuration of a new cluster."""

from __future__ import annotations

import argparse
import os
import pathlib
import shlex
import shutil
import sys
from collections.abc import Callable, Sequence

from txraft.admin.cli import certs
from txraft.config.keys import KEYS
from txraft.config.sources import DEFAULT_FILE
from txraft.errors import ConfigError
from txraft.kv.options import OPTIONS
from txraft.net.addresses import format_address, is_ip_address, is_wildcard, parse_address

Address = tuple[str, int]

_HEADER = "# Written by raftctl init. `python -m txraft.config.reference` explains every key.\n"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments of `raftctl init`."""
    parser.description = (
        "Without SERVER, write a raft.conf for one server on this machine. Otherwise, write a directory for each "
        "server, with its raft.conf and its certificate. Run the command again in the same place for a server that "
        "you will add. Existing files stay unchanged."
    )
    parser.epilog = "Example: raftctl init 10.0.0.1 10.0.0.2 10.0.0.3"
    parser.add_argument(
        "servers", metavar="SERVER", nargs="*", type=_addresses, help="address of a machine, as host or host:rpc_port"
    )
    parser.add_argument("--dir", default=".", help="where to write (default: the current directory)")
    for option, key, metavar, what in (
        ("--machine", "state_machine", "NAME", "what the servers replicate, such as bank:Bank"),
        ("--data-dir", "data_dir", "DIR", "where each server keeps its data"),
        ("--cluster-name", "cluster_name", "NAME", "name of the cluster"),
    ):
        parser.add_argument(
            option,
            metavar=metavar,
            type=_value_of(key),
            default=KEYS[key].default,
            help=f"{what} (default: %(default)s)",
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
        default="operator",
        help="name in the certificate with which you operate the cluster (default: %(default)s)",
    )


def run(options: argparse.Namespace) -> int:
    """Run `raftctl init`. Return the exit status."""
    servers = list(dict.fromkeys(address for given in options.servers for address in given))
    try:
        lines = _write_cluster(options, servers) if servers else _write_one(options)
    except ConfigError as error:
        print(f"raftctl: {error}", file=sys.stderr)
        return 1
    except OSError as error:
        print(f"raftctl: can't write {error.filename2 or error.filename}: {error.strerror}", file=sys.stderr)
        return 1
    print("\n".join(lines))
    return 0


def _write_one(options: argparse.Namespace) -> list[str]:
    path = pathlib.Path(options.dir, DEFAULT_FILE)
    if os.path.lexists(path):
        raise ConfigError(f"{path} exists and stays unchanged; remove it, or choose another --dir")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(
        f"{_HEADER}\n# A cluster of one server, which only this machine can reach.\nservers=127.0.0.1\n"
        f"{_common_lines(options)}",
        "utf-8",
    )
    return [f"Wrote {path}. Start the server with: twistd -n raftcore --config {shlex.quote(str(path))}"]


def _write_cluster(options: argparse.Namespace, servers: Sequence[Address]) -> list[str]:
    home = pathlib.Path(options.dir)
    directories = {server: home / _name_of(server) for server in servers}
    new = [server for server in servers if not os.path.lexists(directories[server] / DEFAULT_FILE)]
    if not new:
        raise ConfigError(f"all these servers already have a directory in {home.absolute()}; nothing was changed")
    known = [path for path in home.glob(f"*/{DEFAULT_FILE}") if path.read_bytes().startswith(_HEADER.encode())]
    operator = home / "certs" / options.operator
    operators = [] if operator.exists() else [options.operator]
    made = certs.write_certificates(str(home / "certs"), [format_address(*each) for each in new], operators=operators)
    for server, certificate in zip(new, made, strict=False):
        shutil.copytree(certificate, directories[server] / "tls", dirs_exist_ok=True)
    for server in new:
        host = server[0]
        # Several servers on one machine need ports and data directories of their own.
        place = len(list(home.glob(f"{host}/{DEFAULT_FILE}")) + list(home.glob(f"{host}_*/{DEFAULT_FILE}")))
        text = _server_text(options, server, place, () if known else servers)
        (directories[server] / DEFAULT_FILE).write_text(text, "utf-8")
    first = parse_address(servers[0][0], int(KEYS["http_server_port"].default or 0))
    ids = " ".join(format_address(*server) for server in new)
    return [
        *(f"Wrote {directories[server]}/, with {DEFAULT_FILE} and tls/." for server in new),
        "Copy each directory to its machine, and run `twistd -n raftcore` in it.",
        f"There already is a cluster here, so they wait for `raftctl add {ids}`."
        if known
        else f"Then look at the cluster: raftctl health --server {format_address(*first)} --tls-dir {operator}",
        f"Keep {home / 'certs' / 'ca.key'} secret, and away from the servers: with it, anybody can join the cluster.",
    ]


def _name_of(server: Address) -> str:
    """Return the name of a server's directory. scp would take a colon for the end of a host name."""
    host, port = server
    return host if str(port) == KEYS["rpc_port"].default else f"{host}_{port}"


def _server_text(options: argparse.Namespace, server: Address, place: int, members: Sequence[Address]) -> str:
    """
    Return the raft.conf of a server.

    :param place: how many other servers its machine has.
    :param members: the first members of a new cluster. Empty for a server that will be added.
    """
    host, port = server
    admin_port, kv_port, client_port = (
        int((KEYS | OPTIONS)[key].default or 0) for key in ("http_server_port", "kv_port", "client_port")
    )
    lines = [_HEADER]
    if members:
        lines += ["# The first members. The line is the same on all machines, and may stay as it is for ever."]
        lines += [f"servers={','.join(format_address(*member) for member in members)}", ""]
    lines += ["# This server, as the others reach it.", f"interface={host}", f"rpc_port={port}"]
    bind_ip = host if is_ip_address(host) else "0.0.0.0"
    if bind_ip != host:
        lines += ["# Listen on all addresses, because a machine's own name often means 127.0.1.1."]
        lines += [f"rpc_bind_ip={bind_ip}"]
    lines += ["", "# Where operators connect.", f"http_bind_ip={bind_ip}", f"http_server_port={admin_port - place}", ""]
    if options.machine == "kv":
        lines += ["# Where Redis clients connect.", f"kv_interface={bind_ip}", f"kv_port={kv_port + place}"]
        lines += [f"kv_address={format_address(host, kv_port + place)}", ""] if bind_ip != host else [""]
    elif ":" in options.machine:
        lines += ["# Where clients connect.", f"client_port={client_port - place}", ""]
    lines += [
        "# This server's certificate. Clients and operators need one, too: see `raftctl certs`.",
        "tls_dir=tls",
        "",
    ]
    return "\n".join(lines) + _common_lines(options, place)


def _common_lines(options: argparse.Namespace, place: int = 0) -> str:
    is_shared = place and options.data_dir.startswith(("/", "~", "$"))
    data_dir = f"{options.data_dir}-{place + 1}" if is_shared else options.data_dir
    metrics = (
        options.metrics_port and f"\n# Where Prometheus connects.\nmetrics_port={int(options.metrics_port) + place}\n"
    )
    return (
        f"{metrics or ''}"
        f"\n# A relative path starts at the directory of this file.\ndata_dir={shlex.quote(data_dir)}\n"
        f"\n# What the cluster replicates: kv, the key-value store, or module:Class.\nstate_machine={options.machine}\n"
        f"\n# Give each of your clusters a name of its own.\ncluster_name={options.cluster_name}\n"
    )


def _addresses(text: str) -> list[Address]:
    """Return the servers in one argument, which may have commas between them. For argparse."""
    try:
        found = [parse_address(part, int(KEYS["rpc_port"].default or 0)) for part in text.split(",") if part]
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    if any(is_wildcard(host) for host, _ in found):
        raise argparse.ArgumentTypeError(f"{text!r} means all addresses; name the one that other servers can reach")
    return found


def _value_of(key: str) -> Callable[[str], str]:
    """Return a function for argparse that checks a text as the value of a key."""

    def checked(text: str) -> str:
        try:
            if "'" in text or not text.isprintable():
                raise ValueError("has a quote or an invisible character; choose a plain name")
            KEYS[key].kind.parse(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(f"{text!r} {error}") from None
        return text

    return checked
