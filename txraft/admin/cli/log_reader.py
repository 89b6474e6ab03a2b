"""
`log_reader FILE` shows the log of a stopped server, and changes it by hand.

It reads commands from standard input:

    show           print the entries
    append TEXT    add the command TEXT, if the state machine takes text; only if this server is the only voter
    chop INDEX     remove the entry at INDEX and all entries after it
    quit           exit; the end of the input does the same

`append` and `chop` ask before they change anything. Type yes on the next line to go on.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Callable, Sequence

import attrs

from txraft.admin.cli.offline import NOT_HIDDEN, lines, paths, preface, with_data
from txraft.admin.cli.output import run_script
from txraft.admin.cli.owners import files_of_server
from txraft.config.plugins import command_from_text, find_state_machine
from txraft.core.log import EntryKind, EntryRun
from txraft.core.machine_id import machine_name
from txraft.core.membership import NOBODY, Membership
from txraft.errors import StorageError, TxraftError
from txraft.storage.stopped import StoppedLog, StoppedServer

CHOP_WARNING = (
    "Warning: this server may have acknowledged these entries to clients or to the leader. In a cluster of several "
    "servers, removing them can lose writes. Instead, move the data directory away, remove the server from the "
    "cluster, and add it again."
)


@attrs.frozen
class Reader:
    """
    An interactive `log_reader` session on one stopped server's log.

    :param ask: returns the next line of input, or "" at its end.
    :param say: prints a line.
    """

    _server: StoppedServer
    _ask: Callable[[], str]
    _say: Callable[[str], None]

    def run(self) -> int:
        """Run commands until the input ends. Return the exit status: 0 if all of them succeeded."""
        status = 0
        while line := self._ask():
            try:
                match line.strip().split(" ", 1):
                    case ["quit"]:
                        break
                    case ["show"]:
                        self._show()
                    case ["append", text]:
                        self._append(text)
                    case ["chop", word]:
                        self._chop(word)
                    case _ if line.strip():
                        raise ValueError(f"expected show, append TEXT, chop INDEX or quit, not {line.strip()!r}")
            except (TxraftError, ValueError) as error:
                self._say(str(error))
                status = 1
        return status

    def _show(self) -> None:
        found = self._server.log()
        print(NOT_HIDDEN, file=sys.stderr)
        for line in preface(found):
            self._say(line)
        for run in found.log.runs:
            for line in lines(run, 1, found.last_index, as_json=False):
                self._say(line)

    def _append(self, text: str) -> None:
        found = self._server.log()
        identity = self._server.state()[0]
        server_id = identity.server_id
        voters = _membership(found).voters
        if voters != (server_id,):
            raise StorageError(
                f"nothing was appended: the voters are {', '.join(voters) or 'not known'}, and an entry on only one of "
                "them could contradict the log of the others. Start the cluster, and send the command to it"
            )
        if not identity.machine:
            raise StorageError(
                "nothing was appended: this data was written by an earlier release, and doesn't record which state "
                "machine it is for. Start and stop the server first"
            )
        command = command_from_text(find_state_machine(machine_name(identity.machine)), {}, text)
        last = found.log.runs[-1] if found.log.runs else None
        term = last.term if last else found.snapshot.meta.last_term if found.snapshot else 0
        time_ms = max(last.time_ms if last else 0, time.time_ns() // 1_000_000)
        if self._confirm(f"append {text!r} as entry {found.last_index + 1} of term {term}?"):
            self._server.append([EntryRun(found.last_index + 1, term, EntryKind.COMMAND, time_ms, [command])])
            self._say("done")

    def _chop(self, word: str) -> None:
        if not word.isascii() or not word.isdigit():
            raise ValueError(f"{word!r} is not the index of an entry; use a number")
        count = self._server.check_chop(int(word))
        self._say(CHOP_WARNING)
        if (commit_index := self._server.log().log.commit_index) >= int(word):
            self._say(f"Everything up to entry {commit_index} is committed.")
        for path in self._server.snapshots_with(int(word)):
            self._say(f"This also deletes the timed snapshot {path}. The next start replays the log instead.")
        if self._confirm(f"remove {count} entries, from {word} on?"):
            self._server.chop(int(word))
            self._say("done")

    def _confirm(self, question: str) -> bool:
        self._say(f"{question} yes or no")
        is_confirmed = self._ask().strip() == "yes"
        if not is_confirmed:
            self._say("nothing was changed")
        return is_confirmed


def _membership(found: StoppedLog) -> Membership:
    """Return the membership at the end of the log."""
    for run in reversed(found.log.runs):
        if run.kind is EntryKind.CONFIGURATION:
            return Membership.decode(run.commands[-1])
    return Membership.decode(found.snapshot.meta.membership) if found.snapshot else NOBODY


def _read_line() -> str:
    """Return the next line of standard input. Ctrl-C is treated as end of input."""
    try:
        return sys.stdin.readline()
    except KeyboardInterrupt:
        return ""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the console script `log_reader`. Return the exit status."""
    return run_script("log_reader", lambda: _run(arguments))


def _run(arguments: Sequence[str] | None) -> int:
    parser = argparse.ArgumentParser(
        prog="log_reader", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("file", metavar="FILE", help="log_file or data_dir of a stopped server")
    parser.add_argument(
        "--core-map-file", default="raft.state", metavar="PATH", help="state file beside the log (default: raft.state)"
    )
    parser.add_argument(
        "--snapshot-dir", default="snapshots", metavar="PATH", help="snapshots beside the log (default: snapshots)"
    )
    options = parser.parse_args(arguments)
    is_directory = os.path.isdir(options.file)
    options.data_dir = options.file if is_directory else os.path.dirname(os.path.abspath(options.file))
    options.log_file = "raft.log" if is_directory else os.path.basename(options.file)
    files = files_of_server(options.data_dir, paths(options).core_map_file)
    return with_data(options, files, lambda server: Reader(server, _read_line, print).run())


if __name__ == "__main__":
    sys.exit(main())
