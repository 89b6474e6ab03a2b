"""
Makes a server safe for a plugin that keeps its state in files of its own. See `txraft.deploy.replay.initial_state`.

A child process finds those files: see `own_files_child`. If they hold data although the state before entry 1 is
unknown, as after an upgrade or on a wiped server, the server refuses to start, since only the operator may discard it.
"""

from __future__ import annotations

import subprocess
from contextlib import suppress
from pathlib import Path

import msgspec
from twisted.application.service import Service

from txraft.config.disk import paths_of
from txraft.config_values import build_options
from txraft.deploy.replay.initial_state import NAME, InitialState, chunks_or_none
from txraft.errors import CannotStart, ChildFailed, FatalError, StorageError
from txraft.interfaces import IStateMachine
from txraft.node import RaftNode
from txraft.node.machine.state import State
from txraft.server.own_files_child import Findings, Trial, present
from txraft.server.plan import Plan
from txraft.storage.snapshots import snapshot_paths
from txraft.storage.stopped import ReadOnlyFiles
from txraft.user_code.fingerprint import code_of
from txraft.user_code.import_trace import scratch_directory
from txraft.user_code.launching import child_command, search_path
from txraft.user_code.references import reference_to

_TIMEOUT_S = 120.0


class OwnFiles(Service):
    """
    Records a plugin's initial state, or restores it before a replay from entry 1. It must start right after the node.

    :ivar node: set this before the service starts.
    :ivar initial: the record that the start will store.
    """

    node: RaftNode

    def __init__(self, plan: Plan, machine: IStateMachine) -> None:
        """This may block for a child process. :raises CannotStart: the files hold data that a replay would repeat."""
        self._plan, self._state = plan, State(machine)
        self.initial = self._stored = stored = InitialState.read(plan.config.data_dir)
        fingerprint = code.fingerprint if (code := code_of(type(machine))) else ""
        may_replay_all = True
        with suppress(StorageError):
            may_replay_all = not snapshot_paths(ReadOnlyFiles(), plan.config.snapshot_dir)
        # Only a command may reveal that the plugin rewrites a file that it has read, so look again before a replay.
        is_known = bool(stored.files) and stored.chunks is not None
        if stored.code == fingerprint and not (may_replay_all and stored.uses_files and not is_known):
            return
        found = self._try()
        files, uses_files = tuple(sorted({*stored.files, *found.files})), stored.uses_files or found.uses_files
        may_fork = found.may_fork and (stored.may_fork or not found.uses_files)
        self.initial = InitialState(fingerprint, files, stored.chunks, uses_files, may_fork)
        if may_replay_all and stored.chunks is None and self._has_old_data(found):
            raise CannotStart(
                f"the state machine keeps data in {', '.join(present(found.files))}, and this server would apply the "
                "log on top of that data, so commands would count twice. Move it away while the server is stopped, or "
                "empty its tables; the log then recreates what commands have written. "
                "See docs/plugin-snapshots.md#if-your-state-is-in-a-file"
            )

    def _has_old_data(self, found: Findings) -> bool:
        """Return whether the machine would start with a different state without its own files."""
        if not (found.byte_counts and present(found.files)):
            return False
        # A plugin may require tables that something else has created.
        without = self._try(hidden=found.files).byte_counts or self._try(emptied=found.files).byte_counts
        # The last trial rules out a snapshot that merely contains a timestamp.
        return without not in (b"", found.byte_counts) and self._try().byte_counts == found.byte_counts

    def _try(self, hidden: tuple[str, ...] = (), emptied: tuple[str, ...] = ()) -> Findings:
        """Run a `Trial` in a child process. The findings are empty if the plugin can't be built there."""
        plugin, config = self._plan.plugin, self._plan.config
        if (reference := reference_to(plugin)) is None:
            return Findings()
        trial = Trial(reference, build_options(plugin, config.machine_options), paths_of(config), hidden, emptied)
        failures = OSError, ChildFailed, subprocess.TimeoutExpired, msgspec.DecodeError
        with suppress(*failures), scratch_directory(config.data_dir) as scratch:
            subprocess.run(
                child_command("from txraft.server.own_files_child import main; main()", [scratch], search_path()),
                input=msgspec.msgpack.encode(trial),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
                timeout=_TIMEOUT_S,
                check=False,
            )
            return msgspec.msgpack.decode(Path(scratch, "findings").read_bytes(), type=Findings)
        return Findings()

    def startService(self) -> None:
        """Reset or record the state. The node has locked the data directory by now, but hasn't applied any entry."""
        super().startService()
        record = self.initial
        if self.node.snapshots.newest_index == 0 and record.uses_files:
            if record.chunks is None or not record.files:
                record = msgspec.structs.replace(record, chunks=chunks_or_none(self._state))
            else:
                self._reset()
        if record != self._stored:
            # A server must start on a full disk, too. Without the record, the next start refuses any old data.
            with suppress(OSError, StorageError):
                record.write(self._plan.config.data_dir)

    def _reset(self) -> None:
        try:
            self.initial.reset(self._state)
        except Exception as error:
            self.node.fail_with(
                FatalError(
                    f"the state machine's `restore` can't return to the state before the first command ({error!r}), so "
                    f"commands would count twice. Correct `restore`, or move {', '.join(present(self.initial.files))} "
                    f"and {Path(self._plan.config.data_dir, NAME)} away; the log then recreates the data"
                )
            )
