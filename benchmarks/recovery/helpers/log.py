"""Lengthens the log of a stopped server, for `recovery/measure.py --quick`."""

from __future__ import annotations

import contextlib
import itertools
import pathlib
from collections import deque

from msgspec.structs import replace

from txraft.config.reading import load_config
from txraft.core.log import EntryKind, EntryRun
from txraft.sessions.table import decode_entry
from txraft.storage.files import FileSystem, Syncs
from txraft.storage.state_file import StateFile
from txraft.storage.wal import WriteAheadLog


def repeat_last_calls(directory: pathlib.Path, period: int, count: int) -> None:
    """Append `count` entries that repeat the last `period` calls, each with a record and a time of its own."""
    files = FileSystem()
    syncs = Syncs(files, enabled=False)
    with contextlib.chdir(directory):
        config = load_config(None)  # The servers keep their files in the default places.
        identity, _ = StateFile(files, syncs, config.core_map_file).read()
        log = WriteAheadLog(files, syncs, config.log_file, config.log_segment_bytes, identity.incarnation)
        with contextlib.closing(log):
            runs = log.recover()
            last = runs[-1]
            calls = deque((run for run in runs if run.kind in (EntryKind.COMMAND, EntryKind.SESSION)), period)
            for step, call in zip(range(1, count + 1), itertools.cycle(calls)):
                [command] = call.commands
                if call.kind is EntryKind.SESSION:
                    # With its old number, the call would count as a repetition.
                    sequence = decode_entry(calls[-1].commands[0]).sequence + step
                    command = replace(decode_entry(command), sequence=sequence, lowest=sequence).encode()
                index = last.last_index + step
                run = EntryRun(index, last.term, call.kind, last.time_ms, [command], last.elapsed_ms + step)
                log.append([run], commit_index=index - 1)
