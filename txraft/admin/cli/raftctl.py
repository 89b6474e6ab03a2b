"""
`raftctl`, the command line for operators.

`COMMANDS` lists all commands. Each one needs a function that declares its arguments, and one that runs it.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Sequence

import attrs
import shtab

from txraft import __version__
from txraft.admin.cli import backup, certs, dev, init, membership, offline, recover, replicas, status, user
from txraft.admin.cli import manhole_password as manhole_password
from txraft.testing import command as simulate


@attrs.frozen
class Command:
    """
    One subcommand of `raftctl`.

    `run` returns the exit status. It returns 0 only if the command did what the user asked for.
    """

    name: str
    help: str
    add_arguments: Callable[[argparse.ArgumentParser], None]
    run: Callable[[argparse.Namespace], int]


def _add_completion_arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = 'Example, for your ~/.bashrc: eval "$(raftctl completion bash)"'
    parser.add_argument("shell", choices=shtab.SUPPORTED_SHELLS, help="the shell that you use")


def _completion(options: argparse.Namespace) -> int:
    print(shtab.complete(_make_parser(), options.shell))
    return 0


COMMANDS = (
    Command("health", "say whether the cluster is well, and what to do", status.add_health_arguments, status.health),
    Command("status", "show a server's role, term, log and snapshots", status.add_status_arguments, status.status),
    Command("members", "list the leader and the other members", status.add_members_arguments, status.members),
    Command("why", "list what blocks a server at this moment", status.add_why_arguments, status.why),
    Command(
        "bootstrap",
        "begin a cluster without a missing server",
        membership.add_bootstrap_arguments,
        membership.bootstrap,
    ),
    Command("add", "add servers to the cluster", membership.add_add_arguments, membership.add),
    Command("remove", "remove servers from the cluster", membership.add_remove_arguments, membership.remove),
    Command("replace", "replace servers by new ones", membership.add_replace_arguments, membership.replace),
    Command("move", "tell the cluster a server's new address", membership.add_move_arguments, membership.move),
    Command("transfer", "make another server the leader", membership.add_transfer_arguments, membership.transfer),
    Command("check", "compare the states of all servers now", replicas.add_check_arguments, replicas.check),
    Command("rebuild", "replace a server's state that differs", replicas.add_rebuild_arguments, replicas.rebuild),
    Command("snapshot", "take a snapshot on a server now", backup.add_snapshot_arguments, backup.snapshot),
    Command("backup", "save the state of a running cluster to a file", backup.add_backup_arguments, backup.backup),
    Command("restore", "create a new cluster from a backup", backup.add_restore_arguments, backup.restore),
    Command("recover", "last resort when a majority is lost for good", recover.add_arguments, recover.run),
    Command("verify", "check a stopped server's data for damage", offline.add_verify_arguments, offline.verify),
    Command("log", "print the log entries of a stopped server", offline.add_log_arguments, offline.log),
    Command("user", "list, add, change or remove users", user.add_arguments, user.run),
    Command("init", "write the configuration of a new cluster", init.add_arguments, init.run),
    Command("certs", "make certificates to encrypt a cluster", certs.add_arguments, certs.run),
    Command("dev", "run a test cluster on this machine", dev.add_arguments, dev.run),
    Command("manhole-password", "set a password for telnet", manhole_password.add_arguments, manhole_password.run),
    Command("simulate", "test simulated clusters under faults", simulate.add_arguments, simulate.run),
    Command("completion", "print a script for tab completion in a shell", _add_completion_arguments, _completion),
)


def _make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="raftctl",
        description="Operate a txraft cluster: check its health, change its members, back it up.",
        epilog="`raftctl COMMAND --help` explains a command. Exit status: 0 success, 1 failure, 2 wrong command line.",
    )
    parser.add_argument("--version", action="version", version=f"raftctl (txraft) {__version__}")
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    for command in COMMANDS:
        description = f"{command.help[:1].upper()}{command.help[1:]}."
        subparser = commands.add_parser(command.name, help=command.help, description=description)
        command.add_arguments(subparser)
        subparser.set_defaults(run=command.run)
    return parser


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """
    Parse the command line. The result's `run` runs the command.

    :raises SystemExit: the command line is wrong (status 2, for `health` 3), or asks for help (status 0).
    """
    try:
        return _make_parser().parse_args(arguments)
    except SystemExit as end:
        # For a monitor, 2 would mean that the cluster is unavailable.
        if end.code and [*(sys.argv[1:] if arguments is None else arguments)][:1] == ["health"]:
            raise SystemExit(status.UNKNOWN) from None
        raise


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the console script `raftctl`. Return the exit status: 0 success, 1 failure, 2 wrong command line."""
    options = parse(arguments)
    try:
        status: int = options.run(options)
    except KeyboardInterrupt:
        # The terminal shows "^C" in front of this.
        print("\nraftctl: interrupted", file=sys.stderr)
        return 1
    return status


if __name__ == "__main__":
    sys.exit(main())
