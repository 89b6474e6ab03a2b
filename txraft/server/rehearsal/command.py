"""The command line of `raftctl rehearse`, and the text of its report."""

from __future__ import annotations

import argparse
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import msgspec

from txraft.admin.cli.mistakes import WrongUsage, checking_usage
from txraft.admin.cli.owners import become_owner
from txraft.admin.cli.recovery_target import EXAMPLES, target_argument
from txraft.admin.cli.screen import Screen
from txraft.admin.tables import printable
from txraft.config import embedded
from txraft.config.disk import stored_ids
from txraft.config.keys import Config
from txraft.config.reading import load_config
from txraft.config.sources import default_file, from_environment
from txraft.core.machine_id import machine_name
from txraft.errors import TxraftError
from txraft.util.differences import Difference

if TYPE_CHECKING:
    from txraft.server.rehearsal.rehearsing import Report

PROGRESS_S = 2.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Replay a server's recent commands with the active code and with the new code in this directory, and show "
        "what would have happened differently. Run it on the server's host; the server can keep running. The exit "
        "status is 1 if the new code raises what looks like a bug, or can't restore or migrate the state, or if "
        "nothing could be compared. Changes nothing."
    )
    parser.epilog = "Example: raftctl rehearse --config /etc/txraft/raft.conf --since 1h"
    add = parser.add_argument
    add("--config", metavar="FILE", help="raft.conf of a server on this host (default: $TXRAFT_CONFIG, or ./raft.conf)")
    since = f"begin at an index or a time, such as {EXAMPLES} (default: 1h)"
    add("--since", type=target_argument, default="1h", metavar="WHEN", help=since)
    add("--same", action="store_true", help="for a refactoring: also fail if a result or the state differs")
    add("--json", action="store_true", help="print the report as JSON, for programs")


def run(options: argparse.Namespace) -> int:
    """Run `raftctl rehearse`. Return the exit status."""
    from txraft.server.rehearsal.child import Release
    from txraft.server.rehearsal.rehearsing import rehearse

    screen, started_s = Screen(sys.stdout, sys.stderr, options.json), time.monotonic()
    config = _read_config(options.config or default_file())
    become_owner(config.data_dir, config.core_map_file)
    if not os.access(os.getcwd(), os.R_OK | os.X_OK):
        # Otherwise the search for the new code could end at the old code.
        raise TxraftError(
            f"the owner of {config.data_dir} can't read {os.getcwd()}; run this in a directory that it can"
        )
    release = Release(config.state_machine, config.machine_options)
    try:
        with _progress(screen) as show:
            report = rehearse(config, release, options.since, show)
    except TxraftError as error:
        if options.json:
            screen.answer({"ok": False, "verdict": str(error)}, ())
        screen.say(f"raftctl: {error}")
        return 1
    report.seconds = round(time.monotonic() - started_s, 3)
    is_ok, verdict = _verdict(report, options.same)
    answer = {"ok": is_ok, "verdict": verdict, **msgspec.to_builtins(report)}
    screen.answer(answer, [*map(printable, [*_lines(report, options.since.text), verdict])])
    return 0 if is_ok else 1


@contextmanager
def _progress(screen: Screen) -> Iterator[Callable[[str], None]]:
    """Provide a function that sets the progress text. A thread shows it, since the caller may block in one step."""
    texts, is_over = deque(["reading the log"], maxlen=1), threading.Event()

    def keep_showing() -> None:
        while not is_over.wait(PROGRESS_S):
            screen.progress.show_text(texts[0])

    (thread := threading.Thread(target=keep_showing)).start()
    try:
        yield texts.append
    finally:
        is_over.set()
        thread.join()


def _read_config(path: str | None) -> Config:
    """Read a server's configuration without importing the state machine, since this process may belong to root."""
    if path is None and not from_environment(os.environ):
        raise WrongUsage("name the raft.conf of a server on this host with --config")
    with checking_usage():
        overrides = embedded.machine_overrides(path)
        config = load_config(path, overrides, lambda wanted: None)
        try:
            os.stat(config.core_map_file)
        except FileNotFoundError:
            raise WrongUsage(
                f"{config.data_dir} has no data of a server; pass the raft.conf that the running server uses"
            ) from None
        name = machine_name(stored_ids(config)[1]) or None
        return load_config(path, overrides, lambda wanted: name)


def _lines(report: Report, since: str) -> Iterator[str]:
    if report.commands:
        when = time.localtime(report.since_ms / 1000)
        start = time.strftime("%H:%M" if when[:3] == time.localtime()[:3] else "%Y-%m-%d %H:%M", when)
        count = f"{report.commands:,} command{'s' * (report.commands > 1)}"
        yield f"Replayed {count} since {start}, in {report.seconds:.0f} s."
    if report.is_cut:
        yield f"Commands before entry {report.first_index:,} are left out: the code or the schema changed there."
    elif report.is_history_short:
        yield f"--since {since} is before this server's history, so the replay starts at entry {report.first_index:,}."
    if report.is_active_source and not (report.differences or report.differing_parts):
        yield f"{report.source} and its imports equal the active code. If they shouldn't, check the directory."
    if report.version:
        yield f"Version {report.version} was activated before the first command."
    yield from map(_sentence, report.differences)
    if report.differing_parts:
        yield f"The state differs in: {', '.join(report.differing_parts)}"
    elif report.differing_parts is None and not (report.failure or report.stopped_at):
        yield "The states weren't compared, because equal states have different snapshots; see docs/plugin-digests.md."
    if report.migration_s is not None and not report.migration_problem:
        yield f"The migration of the newest state took {report.migration_s:.1f} s."
        yield "The commands ran before the migration, with your copy of the old class."
    if report.commands and not (report.verified_index or report.untrusted):
        yield "The log has no digest among these entries, so the old code's replay isn't verified."


def _sentence(each: Difference) -> str:
    what = f"now raise {each.raised}" if each.raised else "return another result"
    what += f", at {each.bug_at}" if each.bug_at else ""
    what += ", but only after the two codes have refused different calls" if each.bug_at and not each.is_bug else ""
    share = f"{each.count:,} of {each.calls:,}" if each.calls else f"{each.count:,}"
    example = f": {each.call} -> {each.new}{each.old and ' instead of '}{each.old}" if each.call else ""
    return f"{each.method}: {share} calls {what}. The first is entry {each.first_index:,}{example}"


def _verdict(report: Report, wants_same: bool) -> tuple[bool, str]:
    """Return whether the release has passed, and the report's last line."""
    if report.untrusted:
        return False, f"The comparison can't be trusted, because with the old code, {report.untrusted}."
    if report.failure:
        return False, f"The new code fails: {report.failure}"
    if report.migration_problem:
        return False, f"The migration would fail: {report.migration_problem}"
    if batch := report.stopped_at:
        place = f"in the batch of entries {batch[0]:,} to {batch[-1]:,}" if batch[1:] else f"at entry {batch[0]:,}"
        return False, f"The new code would stop a server {place}, so the rehearsal ends there."
    if any(each.is_bug for each in report.differences):
        return False, "The new code raises what looks like a bug. If it's a deliberate refusal, write it with `raise`."
    if not (report.commands or report.differences):
        advice = "Try again after some commands" if report.is_cut else "Try an earlier --since"
        return False, f"There is no command to replay, so the new code wasn't tested. {advice}."
    if not (report.differences or report.differing_parts):
        return True, "No difference was found."
    if wants_same:
        return False, "The new code behaves differently, which --same doesn't allow."
    return True, "The new code behaves differently, but no bug was found."
