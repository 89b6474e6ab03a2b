"""
`raftctl`, the command line for operators.

`COMMANDS` lists all commands. Only the module of the command that runs is imported.
"""

from __future__ import annotations

import argparse
import importlib
import sys
from collections.abc import Container, Sequence

from txraft import __version__
from txraft.admin.cli.mistakes import WrongUsage
from txraft.admin.cli.output import OutputFailed, run_script
from txraft.compat.abbreviations import spelled_out
from txraft.errors import TxraftError
from txraft.util.loading import keep_until_exit, without_collections
from txraft.util.system import IS_WINDOWS, needs_wsl

COMMANDS = {
    "health": ("txraft.admin.cli.status", "say if the cluster is healthy, and what to do"),
    "status": ("txraft.admin.cli.status", "show a server's role, term, log and snapshots"),
    "members": ("txraft.admin.cli.status", "list the leader and the other members"),
    "why": ("txraft.admin.cli.status", "list what blocks a server at this moment"),
    "call": ("txraft.admin.cli.call", "run a command or query of your class, or list them"),
    "show": ("txraft.admin.cli.call", "print the state of your class as JSON"),
    "bootstrap": ("txraft.admin.cli.membership", "begin a cluster without a missing server"),
    "add": ("txraft.admin.cli.membership", "add servers to the cluster"),
    "remove": ("txraft.admin.cli.membership", "remove servers from the cluster"),
    "replace": ("txraft.admin.cli.membership", "replace servers by new ones"),
    "move": ("txraft.admin.cli.membership", "tell the cluster a server's new address"),
    "cancel": ("txraft.admin.cli.membership", "give up adding servers that are catching up"),
    "transfer": ("txraft.admin.cli.membership", "make another server the leader"),
    "check": ("txraft.admin.cli.replicas", "compare the states of all servers now"),
    "rebuild": ("txraft.admin.cli.replicas", "replace a server's state that differs"),
    "copy-code": ("txraft.admin.cli.copy_code", "copy your old class for a migration"),
    "migrate": ("txraft.admin.cli.replicas", "try a failed migration again"),
    "snapshot": ("txraft.admin.cli.backup", "take a snapshot on a server now"),
    "backup": ("txraft.admin.cli.backup", "save the state of a running cluster to a file"),
    "restore": ("txraft.admin.cli.backup", "create a new cluster from a backup"),
    "recover": ("txraft.admin.cli.recover", "last resort when a majority is lost for good"),
    "verify": ("txraft.admin.cli.offline", "check a stopped server's data for damage"),
    "log": ("txraft.admin.cli.log", "show or search the commands of the last days"),
    "user": ("txraft.admin.cli.user", "list, add, change or remove users"),
    "sql": ("txraft.admin.cli.sql", "read or repair the rows of a machine's Database"),
    "export": ("txraft.admin.cli.sql", "turn a backup's Database into an SQLite file"),
    "import": ("txraft.admin.cli.importing", "make a backup from an SQLite file and a class"),
    "lock": ("txraft.admin.cli.lock", "run a command on one host at a time"),
    "jobs": ("txraft.admin.cli.jobs", "show queues, locks and schedules; put or retry jobs"),
    "init": ("txraft.admin.cli.init", "write the configuration of a new cluster"),
    "certs": ("txraft.admin.cli.certs", "make certificates to encrypt a cluster"),
    "dev": ("txraft.dev.command", "run a test cluster on this host"),
    "manhole-password": ("txraft.admin.cli.manhole_password", "set a password for telnet"),
    "simulate": ("txraft.testing.command", "test simulated clusters under faults"),
    "completion": ("txraft.admin.cli.raftctl", "print a script for tab completion in a shell"),
}
"""
The module and the line of help for each command.

A module with one command has `add_arguments(parser)` and `run(options)`. One with several has `add_NAME_arguments` and
`NAME` for each. The second function returns the exit status, which is 0 only if it did what the user asked for. It may
also raise an exception; see `mistakes`. Where argparse isn't enough, a module also has `parse_words(parser, words)`.
"""

POSIX_ONLY = {"certs", "copy-code", "dev", "import", "init", "lock", "manhole-password", "recover", "restore", "verify"}
"""These commands need POSIX's signals, or its locks and rights of files."""


def add_completion_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments of `raftctl completion`."""
    import shtab

    parser.epilog = 'Example, for your ~/.bashrc: eval "$(raftctl completion bash)"'
    parser.add_argument("shell", choices=shtab.SUPPORTED_SHELLS, help="the shell that you use")


def completion(options: argparse.Namespace) -> int:
    """Run `raftctl completion`. Return the exit status."""
    import shtab

    print(shtab.complete(make_parser(), options.shell))
    return 0


def make_parser(wanted: Container[str] = COMMANDS) -> argparse.ArgumentParser:
    """Return a parser that lists all commands, and knows the arguments of the `wanted` ones."""
    parser = argparse.ArgumentParser(
        prog="raftctl",
        description="Operate a txraft cluster: check its health, change its members, back it up.",
        epilog="`raftctl COMMAND --help` explains a command. Exit status: 0 success, 1 failure, 2 wrong command line.",
    )
    parser.add_argument("--version", action="version", version=f"raftctl (txraft) {__version__}")
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    for name, (path, text) in COMMANDS.items():
        subparser = commands.add_parser(name, help=text, description=f"{text[:1].upper()}{text[1:]}.")
        if name in wanted and not (IS_WINDOWS and name in POSIX_ONLY):
            with without_collections():
                module = vars(importlib.import_module(path))
            add_arguments = module.get(f"add_{name}_arguments")
            (add_arguments or module["add_arguments"])(subparser)
            subparser.set_defaults(run=module[name if add_arguments else "run"])
    return parser


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """
    Parse the command line. The result's `run` runs the command.

    :raises SystemExit: the command line is wrong (status 2, for `health` 3), or asks for help (status 0).
    """
    words = sys.argv[1:] if arguments is None else arguments
    wanted = [word for word in words if not word.startswith("-")][:1]
    if IS_WINDOWS and POSIX_ONLY.intersection(wanted):
        raise SystemExit(needs_wsl(f"raftctl {wanted[0]}"))
    words = spelled_out(wanted[0], words) if wanted else words
    try:
        parser = make_parser(wanted)
        module = sys.modules.get(COMMANDS[wanted[0]][0]) if wanted and wanted[0] in COMMANDS else None
        return getattr(module, "parse_words", argparse.ArgumentParser.parse_args)(parser, words)
    except SystemExit as end:
        # For a monitor, 2 would mean that the cluster is unavailable.
        if end.code and wanted == ["health"]:
            from txraft.admin.cli.status import UNKNOWN

            raise SystemExit(UNKNOWN) from None
        raise


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the console script `raftctl`. Return the exit status: 0 success, 1 failure, 2 wrong command line."""
    return run_script("raftctl", lambda: _run(arguments))


def _run(arguments: Sequence[str] | None) -> int:
    options = parse(arguments)
    # With arguments, the caller is a program that goes on.
    if arguments is None:
        keep_until_exit()
    try:
        status: int = options.run(options)
    except OutputFailed:
        raise
    except (TxraftError, OSError) as error:
        print(f"raftctl: {error}", *getattr(error, "__notes__", ()), sep="\n", file=sys.stderr)
        return 2 if isinstance(error, WrongUsage) else 1
    except KeyboardInterrupt:
        # The terminal shows "^C" in front of this.
        print("\nraftctl: interrupted", file=sys.stderr)
        return 1
    return status


if __name__ == "__main__":
    sys.exit(main())
