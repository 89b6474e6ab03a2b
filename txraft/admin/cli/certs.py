"""`raftctl certs`: create the TLS certificates for servers, clients and operators."""

from __future__ import annotations

import argparse
import os
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING

from txraft.admin.cli.mistakes import WrongUsage, checking_argument, writing_files
from txraft.admin.cli.owners import creating
from txraft.admin.private_files import read_private, write_private
from txraft.errors import ConfigError
from txraft.net.addresses import format_address, parse_address

if TYPE_CHECKING:
    from txraft.net.authority import Pair

DAYS = 825
"""How long a certificate is valid by default. Some systems refuse certificates that are valid for longer."""

_CLIENT = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Make certificates for servers, clients and operators, signed by the cluster's own authority (CA). The first "
        "run also makes the authority, unless the directory has a ca.pem and a ca.key from another tool. Run the "
        "command again to add servers, or to renew their certificates. Each certificate gets a directory of its own. "
        "Copy a server's directory to the server, and name it as tls_dir in raft.conf."
    )
    parser.add_argument("servers", metavar="SERVER_ID", nargs="*", type=_server_id, help="such as 10.0.0.1:29922")
    for flag, whose in (("--client", "a client"), ("--operator", "an operator, who may change the cluster")):
        text = f"make a certificate for {whose}; can be repeated"
        parser.add_argument(flag, metavar="NAME", action="append", default=[], type=client_name, help=text)
    parser.add_argument("--dir", default="certs", help="where to write them (default: %(default)s)")
    parser.add_argument(
        "--days", type=_days, default=DAYS, help="how long they are valid (default: %(default)s, which is 27 months)"
    )


def run(options: argparse.Namespace) -> int:
    """Run `raftctl certs`. Return the exit status: 0 for success, 1 for a file error, 2 if no names were given."""
    if not options.servers and not options.client and not options.operator:
        raise WrongUsage("name the servers by their ids, such as 10.0.0.1:29922, or use --client or --operator NAME")
    if both := sorted({*options.client} & {*options.operator}):
        raise WrongUsage(f"{both[0]} can't be a client and an operator; use two names")
    authority = os.path.join(options.dir, "ca.pem")
    is_new = not os.path.lexists(authority)
    with writing_files():
        made = write_certificates(options.dir, options.servers, options.client, options.days, options.operator)
    if is_new:
        print(
            f"{authority}: this is a new authority (CA). If your cluster already has a CA, it will refuse these "
            "certificates. In that case, delete them, and run the command again with --dir set to the directory of "
            "the cluster's ca.key."
        )
    for directory, pair in made.items():
        if pair.authority_end is None:
            print(f"{directory}: valid for {options.days} days")
        else:
            print(f"{directory}: valid only until {pair.authority_end:%Y-%m-%d %H:%M} UTC, when its authority expires")
    print(f"Keep {os.path.join(options.dir, 'ca.key')} secret: with this file, anybody can join the cluster.")
    return 0


def write_certificates(
    directory: str,
    servers: Sequence[str],
    clients: Sequence[str] = (),
    days: int = DAYS,
    operators: Sequence[str] = (),
) -> dict[str, Pair]:
    """
    Write a certificate directory for each server, client and operator, and return the certificates by directory.

    Existing certificates are replaced. Unless the CA can sign all certificates, none is written.

    :raises ConfigError: the CA's files are unusable or aren't in `directory`, or a required package is missing.
    :raises OSError: a file can't be written.
    """
    try:
        from txraft.net.authority import Authority, make_authority
    except ImportError as error:
        raise ConfigError(f"{error.name} is not installed: pip install 'txraft[tls]'") from None
    for name in (*clients, *operators):
        _check_kind(os.path.join(directory, name), name in operators)
    if _has_no_authority(directory):
        _check_new([os.path.join(directory, name) for name in (*servers, *clients, *operators)])
        make_directory(directory)
        _write(directory, "ca", make_authority())
    certificate, key = (os.path.join(directory, name) for name in ("ca.pem", "ca.key"))
    try:
        authority = Authority(read_private(certificate, "the cluster's CA", 0), read_private(key, "the cluster's CA"))
        kinds = (servers, authority.server), (clients, authority.client), (operators, authority.operator)
        made = {name: make(name, days) for names, make in kinds for name in names}
    except ValueError as error:
        raise ConfigError(f"{directory}: {error}") from None
    for name, pair in made.items():
        make_directory(own := os.path.join(directory, name))
        _write(own, "server" if name in servers else "client", pair)
        write_file(os.path.join(own, "ca.pem"), authority.trusted, 0o644)
    return {os.path.join(directory, name): pair for name, pair in made.items()}


def _check_kind(directory: str, is_operator: bool) -> None:
    """
    Refuse to replace a client certificate with an operator certificate, or vice versa.

    A program may still be using a copy of the existing certificate.

    :raises ConfigError: `directory` holds a certificate of the other kind.
    """
    from cryptography import x509

    from txraft.net.certificates import operator_in

    try:
        with open(os.path.join(directory, "client.pem"), "rb") as file:
            present = x509.load_pem_x509_certificate(file.read())
    except (OSError, ValueError):
        return
    if bool(operator_in(present)) is not is_operator:
        whose = "a client's" if is_operator else "an operator's"
        raise ConfigError(f"{directory} has {whose} certificate; use another name, or delete this directory")


def _has_no_authority(directory: str) -> bool:
    return not any(os.path.lexists(os.path.join(directory, name)) for name in ("ca.pem", "ca.key"))


def _check_new(directories: Sequence[str]) -> None:
    """
    Refuse to replace an existing certificate with one that is signed by a newly created CA.

    That would happen if the command is run on a server's host, which has certificates but no ca.key.

    :raises ConfigError: one of the directories already has a certificate.
    """
    for directory in directories:
        if os.path.lexists(os.path.join(directory, "ca.pem")):
            raise ConfigError(
                f"{directory} has a certificate of an authority (CA) that isn't here; run this command in the "
                "directory of that CA's ca.key, or specify that directory with --dir. For a new cluster, delete "
                f"{directory} first"
            )


def _write(directory: str, name: str, pair: Pair) -> None:
    write_file(os.path.join(directory, f"{name}.key"), pair.key, 0o600)
    write_file(os.path.join(directory, f"{name}.pem"), pair.certificate, 0o644)


def write_file(path: str, content: str, mode: int) -> None:
    """
    Create or replace a file. Even when run as root, an existing file keeps its owner, and a new file is owned by the
    directory's owner.
    """
    with creating(path):
        write_private(path, content, replace=True, mode=mode)


def make_directory(path: str) -> None:
    """
    Create a directory and its parents if they are missing. Even when run as root, each new directory is owned by its
    parent's owner.
    """
    with creating(path):
        os.makedirs(path, exist_ok=True)


@checking_argument()
def _server_id(text: str) -> str:
    return format_address(*parse_address(text, None))


def client_name(text: str) -> str:
    """An argparse type: validate and return the name of a client or an operator."""
    if not _CLIENT.fullmatch(text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a name; use 1 to 64 of the characters A-Z a-z 0-9 _ . -")
    return text


def _days(text: str) -> int:
    if not text.isascii() or not text.isdigit() or not 1 <= int(text) <= 3650:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of days from 1 to 3650")
    return int(text)
