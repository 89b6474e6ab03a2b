"""`raftctl log` and `raftctl verify`: read the data of a stopped server. Neither changes anything."""

from __future__ import annotations

import argparse
import base64
import json
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import closing

from txraft import features
from txraft.admin.cli.mistakes import WrongUsage, checking_usage
from txraft.admin.cli.screen import ProgressLine
from txraft.admin.operations.entries import call_in, packed_calls, without_secrets
from txraft.admin.tables import printable
from txraft.config.disk import refuse_hidden_data
from txraft.config.keys import KEYS
from txraft.config.reading import load_config
from txraft.config.sources import default_file, from_environment
from txraft.core.log import EntryKind, EntryRun
from txraft.errors import StorageError
from txraft.sessions.active_code import Activate
from txraft.sessions.comparisons import decode
from txraft.storage.files import IFileSystem
from txraft.storage.stopped import Paths, ReadOnlyFiles, StoppedLog, StoppedServer
from txraft.util.system import IS_WINDOWS, needs_wsl

_KEYS = {"log_file": "the log", "core_map_file": "the state file", "snapshot_dir": "the snapshots"}
_SHOWN_BYTES = 100

NOT_HIDDEN = "Warning: without a running server, passwords and other secrets in commands can't be hidden."


# -- the data directory


def _add_data_arguments(parser: argparse.ArgumentParser) -> None:
    where = parser.add_mutually_exclusive_group()
    where.add_argument("data_dir", nargs="?", metavar="DATA_DIR", help="data directory (data_dir) of a stopped server")
    where.add_argument(
        "--config",
        metavar="FILE",
        help="raft.conf of a server, instead of DATA_DIR (default: $TXRAFT_CONFIG, or ./raft.conf)",
    )
    for key, what in _KEYS.items():
        default = KEYS[key].default
        parser.add_argument(
            f"--{key.replace('_', '-')}",
            metavar="PATH",
            help=f"path of {what}, if raft.conf sets {key} (default: as in --config, or {default} in DATA_DIR)",
        )


def find_data(options: argparse.Namespace) -> argparse.Namespace:
    """
    Return a copy of `options` in which missing data paths are filled in from raft.conf or the defaults.

    :raises WrongUsage: neither a data directory nor a usable raft.conf was given.
    """
    found = {key: KEYS[key].default for key in _KEYS}
    if options.data_dir is None:
        path = options.config or default_file()
        if path is None and not from_environment(os.environ):
            raise WrongUsage("name the data directory of a stopped server, or its raft.conf with --config")
        with checking_usage():
            # Showing the entries doesn't require the state machine, so don't import it.
            config = load_config(path, (), lambda wanted: None)
            refuse_hidden_data(config)
        found = {key: getattr(config, key) for key in ("data_dir", *_KEYS)}
    missing = {key: value for key, value in found.items() if getattr(options, key) is None}
    return argparse.Namespace(**vars(options) | missing)


def with_data(options: argparse.Namespace, files: IFileSystem, command: Callable[[StoppedServer], int]) -> int:
    """Lock the data directory, and run `command` on it. Return the exit status."""
    if IS_WINDOWS:
        raise SystemExit(needs_wsl("a command on a data directory"))
    if os.path.isfile(options.data_dir):
        print(
            f"{options.data_dir}: this is a file; name the data directory of a stopped server. To check a backup, "
            "restore it to a new directory with `raftctl restore`.",
            file=sys.stderr,
        )
        return 1
    try:
        with closing(StoppedServer(files, paths(options))) as server:
            return command(server)
    except StorageError as error:
        print(error, file=sys.stderr)
        return 1


def paths(options: argparse.Namespace) -> Paths:
    """Return the paths of a server's files, according to the command line."""
    data_dir = os.path.abspath(options.data_dir)
    return Paths(data_dir, *(os.path.normpath(os.path.join(data_dir, getattr(options, key))) for key in _KEYS))


# -- log


def add_log_arguments(parser: argparse.ArgumentParser) -> None:
    _add_data_arguments(parser)
    parser.add_argument(
        "--from", type=_index, default=1, dest="first", metavar="INDEX", help="first entry to print (default: 1)"
    )
    parser.add_argument(
        "--to", type=_index, dest="last", metavar="INDEX", help="last entry to print (default: the end of the log)"
    )
    parser.add_argument(
        "--json",
        action="store_true",
        help="print one JSON object per line, with the whole call. A stopped server gives the data in base64",
    )


def _index(text: str) -> int:
    if not text.isascii() or not text.isdigit() or int(text) == 0:
        raise argparse.ArgumentTypeError(f"{text!r} is not the index of an entry; use a number from 1")
    return int(text)


def log(options: argparse.Namespace) -> int:
    """Run `raftctl log`. Return the exit status: 1 if the log is damaged, or has none of the requested entries."""
    return with_data(find_data(options), ReadOnlyFiles(), lambda server: _print_log(options, server))


def _print_log(options: argparse.Namespace, server: StoppedServer) -> int:
    found = server.log()
    runs = found.log.runs
    last = found.last_index if options.last is None else options.last
    has_entries = bool(runs) and max(options.first, runs[0].first_index) <= min(last, found.last_index)
    if has_entries:
        print(NOT_HIDDEN, file=sys.stderr)
    if not options.json:
        for line in preface(found):
            print(line)
    for run in runs:
        for line in lines(run, options.first, last, options.json):
            print(line)
    if has_entries or not runs:
        return 0
    print(
        f"no entries from {options.first} to {last}; the log has {runs[0].first_index} to {found.last_index}",
        file=sys.stderr,
    )
    return 1


def preface(found: StoppedLog) -> Iterator[str]:
    """
    Yield the header lines that precede the entries: the snapshot, the commit index, and what the next start will
    discard.
    """
    if found.snapshot is not None:
        meta = found.snapshot.meta
        yield f"snapshot: has everything up to entry {meta.last_index} of term {meta.last_term}"
    if found.log.commit_index:
        yield f"commit index: at least {found.log.commit_index}"
    if found.is_void:
        yield "the snapshot replaces these entries; the next start removes them"
    if found.torn_bytes:
        yield f"incomplete record of {found.torn_bytes} bytes after the last entry; the next start removes it"


def lines(run: EntryRun, first: int, last: int, as_json: bool) -> Iterator[str]:
    """
    Yield a printable line for each entry of `run` from index `first` to `last`, inclusive.

    Unless `as_json` is true, a pack yields one line per call.
    """
    kind = EntryKind(run.kind).name.lower()
    stop = min(run.last_index, last) + 1
    for index in range(max(run.first_index, first), stop):
        data = without_secrets(run.kind, run.commands[index - run.first_index])
        call, packed = call_in(run.kind, data), packed_calls(run.kind, data)
        if as_json:
            entry = {"index": index, "term": run.term, "kind": kind, "time_ms": run.time_ms}
            shown = {name: value for name, value in (("call", call), ("calls", packed)) if value}
            yield json.dumps({**entry, "data": base64.b64encode(data).decode(), **shown})
        elif call:
            for each in packed or [call]:
                yield f"{index} term {run.term} {kind} {each} at {features.show_time(run.time_ms)}"
        elif run.kind is EntryKind.CHECK and isinstance(code := decode(data), Activate):
            what = f"activate code {printable(code.fingerprint)} from entry {code.first_index}"
            yield f"{index} term {run.term} {kind} {what}"
        else:
            more = f"... ({len(data)} bytes)" if len(data) > _SHOWN_BYTES else ""
            yield f"{index} term {run.term} {kind} {repr(data[:_SHOWN_BYTES])[1:]}{more}"


# -- verify


def add_verify_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Check every checksum in the data of a stopped server, and print a line for each file: 'ok' or 'BAD'. The exit "
        "status is 0 if nothing is damaged. Changes nothing."
    )
    _add_data_arguments(parser)


def verify(options: argparse.Namespace) -> int:
    """Run `raftctl verify`. Return the exit status: 0 if nothing is damaged."""
    return with_data(find_data(options), ReadOnlyFiles(), _verify)


def _verify(server: StoppedServer) -> int:
    progress = ProgressLine(sys.stderr, sys.stderr.isatty())
    status = 0
    for finding in server.verify(progress.bar_counter(server.size())):
        progress.end()
        if finding.problem:
            status = 1
            print(f"BAD  {finding.problem}")
        else:
            print(f"ok   {finding.path}: {finding.what}")
    return status
