"""
For `--check-config`: restores the newest snapshot with a plugin's installed code, in the process of `restore_child`.

Only an exception that a server would get as well fails the check. Any other obstacle gives a note or a warning.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing

import msgspec

from txraft.config_values import build_options
from txraft.deploy.replay.control_run import setup_of
from txraft.deploy.source_archive.channel import Kind
from txraft.deploy.source_archive.process import Child
from txraft.errors import CannotStart, ChildFailed, StorageError
from txraft.interfaces import IStateMachine
from txraft.node.diagnosis.memory import available_bytes, resident_bytes
from txraft.server import restore_child
from txraft.server.isolation import NO_MEMORY, Skipped
from txraft.server.plan import Plan
from txraft.server.restore_child import Outcome, Trial
from txraft.storage.snapshot_file import SnapshotFileReader
from txraft.storage.snapshots import extras_in, snapshot_paths
from txraft.storage.stopped import ReadOnlyFiles, is_about_to_start
from txraft.user_code.import_trace import scratch_directory
from txraft.user_code.launching import search_path
from txraft.user_code.references import obstacle_of, reference_to

LINK = "docs/plugin-snapshots.md#check-a-release"
WAITS_S = (3.0, 27.0, *[30.0] * 9)
"""After each of these periods, the check reports that it is still working. After the last one, it gives up."""


def check_restore(plan: Plan, machine: IStateMachine, modules: Collection[str], is_other_source: bool) -> str:
    """
    Restore the newest snapshot in a child process, which changes no file. Return a line for the operator.

    :param modules: the names of the machine's modules.
    :param is_other_source: whether the snapshot is known to be from different source code. Otherwise, a server that
        can't restore a timed snapshot may replay its log instead.
    :raises CannotStart: a server would stop, because `restore` fails.
    """
    directory = plan.config.snapshot_dir
    try:
        # An open file stays readable if the running server replaces this snapshot.
        with closing(SnapshotFileReader(ReadOnlyFiles(), snapshot_paths(ReadOnlyFiles(), directory)[-1])) as reader:
            trial = _plan_trial(plan, machine, modules, reader)
            index = trial.snapshot.meta.last_index
            may_replay = not is_other_source and index in extras_in(os.listdir(directory))
            outcome = _run(trial, reader, plan.config.data_dir)
            # If an empty state can't be restored either, the failure isn't due to the snapshot's format.
            control = msgspec.structs.replace(trial, is_control=True)
            if outcome.needs_control and _run(control, reader, plan.config.data_dir).message:
                raise ChildFailed(
                    f"it raised {outcome.cause}. It also fails for a snapshot of its own, so it may need the plugin's "
                    "service, the network, or writes by a C library, which the check denies"
                )
    except (ChildFailed, StorageError, OSError, IndexError) as error:
        is_skipped = isinstance(error, Skipped) or getattr(error, "raised", "") == Skipped.__name__
        return f"{'note' if is_skipped else 'warning'}: `restore` wasn't checked: {error}; see {LINK}"
    if not outcome.message:
        return f"note: this code has restored the snapshot at entry {index}"
    if may_replay:
        return f"warning: `restore` raised {outcome.cause}, so the server will have to replay its log, if it can"
    raise CannotStart(f"{outcome.message}\nThe cause: {outcome.cause}")


def _plan_trial(plan: Plan, machine: IStateMachine, modules: Collection[str], reader: SnapshotFileReader) -> Trial:
    """Return the child's job. :raises Skipped: the trial can't run here."""
    if is_about_to_start(plan.config.data_dir):
        # The server is about to restore the snapshot itself.
        raise Skipped("that would only prolong this server's start under systemd")
    if (reference := reference_to(plan.plugin)) is None:
        raise Skipped(obstacle_of(plan.plugin))
    # Leave the other half to the running server, which may fork for a snapshot.
    max_memory_bytes = available_bytes() // 2
    if max_memory_bytes < resident_bytes() + reader.size:
        raise Skipped(NO_MEMORY)
    options = build_options(plan.plugin, plan.config.machine_options)
    return Trial(reference, options, setup_of(machine, modules), reader.outline(), max_memory_bytes)


def _run(trial: Trial, reader: SnapshotFileReader, data_dir: str) -> Outcome:
    """Run a trial, and report on stderr while it is slow. :raises ChildFailed: the trial has no outcome."""
    with scratch_directory(data_dir) as scratch:
        child = Child("", os.path.join(scratch, "child"), search_path(), None, restore_child.__name__)
        with closing(child), ThreadPoolExecutor(1) as thread:
            try:
                outcome, waited_s = thread.submit(_talk, child, trial, reader), 0.0
                for wait_s in WAITS_S:
                    if wait([outcome], wait_s).done:
                        return outcome.result()
                    waited_s += wait_s
                    print(f"still restoring the snapshot with this code, after {waited_s:g} s", file=sys.stderr)
                raise ChildFailed(f"it hasn't returned within {waited_s:g} s")
            finally:
                child.interrupt()


def _talk(child: Child, trial: Trial, reader: SnapshotFileReader) -> Outcome:
    child.start(trial)
    while (frame := child.receive())[0] is Kind.NEXT:
        child.send(Kind.CHUNK, reader.next_chunk())
    return msgspec.msgpack.decode(frame[1], type=Outcome)
