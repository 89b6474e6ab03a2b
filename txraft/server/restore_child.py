"""
The child process in which `--check-config` restores a snapshot with a plugin's installed code. See `check_restore`.

It is the replay's child, with the installed files instead of an archive. The overlay redirects Python's writes, and the
kernel denies all others. So `restore` may fail here although it would work in a server, and `Outcome` says when.
"""

from __future__ import annotations

import errno
import os
import sys
import traceback
from collections.abc import Sequence
from inspect import getattr_static
from types import FrameType
from typing import Any, NoReturn

import msgspec

from txraft.config.plugins import plugin_of
from txraft.config_values import build_with
from txraft.deploy.replay.control_run import Setup, lacked_setup
from txraft.deploy.source_archive import channel, child
from txraft.deploy.source_archive.channel import Kind
from txraft.errors import ChildFailed, FatalError
from txraft.interfaces import IStateMachine
from txraft.node.machine.state import RestoreFailed, Restoring, State, snapshot_of
from txraft.seams import Snapshot
from txraft.server.isolation import NO_MEMORY, Skipped, isolate
from txraft.server.service import describe_failure
from txraft.user_code.overlay import Overlay
from txraft.user_code.ownership import is_platform_frame
from txraft.user_code.redaction import origin_of
from txraft.user_code.references import Reference, resolve
from txraft.util.tracebacks import chain_of

_LEAVING_PYTHON = {
    *("ctypes.dlopen", "ctypes.dlsym", "socket.__new__", "os.kill", "os.killpg"),
    *("subprocess.Popen", "os.system", "os.posix_spawn", "os.fork"),
}
"""The audit events after which the kernel may have denied something, without an `OSError` that shows it."""


class Trial(msgspec.Struct, frozen=True):
    """
    The child's job: build the plugin's machine with `options`, and restore the snapshot whose chunks follow.

    :ivar setup: the result of `setup_of` after the plugin's `service` has been called, which the child doesn't do.
    :ivar is_control: whether to restore the new machine's own snapshot instead.
    """

    plugin: Reference
    options: dict[str, str]
    setup: Setup
    snapshot: Snapshot
    max_memory_bytes: int
    is_control: bool = False


class Outcome(msgspec.Struct, frozen=True):
    """
    The result of a `Trial`, which the child sends in its `END` frame.

    :ivar message: the message with which a server would stop; empty if the snapshot was restored.
    :ivar cause: the exception of the user's code, and its location.
    :ivar needs_control: whether the child's restrictions may be the reason, although the exception doesn't show that.
    """

    message: str = ""
    cause: str = ""
    needs_control: bool = False


def main() -> NoReturn:
    """Run the child process, and exit."""
    child.main(_RestoreChild)


class _RestoreChild(child.ReplayChild):
    _has_c_code = False
    """Whether the plugin has loaded C code or a program that the overlay doesn't cover."""
    _has_left_python = False
    """Whether an event of `_LEAVING_PYTHON` has occurred during the restore."""

    def work(self) -> None:
        trial = msgspec.msgpack.decode(channel.receive(self._connection)[1], type=Trial)
        os.mkdir(self._scratch, 0o700)
        isolate(self._scratch, trial.max_memory_bytes)
        Overlay(self._scratch).install()
        sys.addaudithook(self._audit)
        self._begin("it was imported")
        machine = build_with(plugin_of(resolve(trial.plugin), trial.plugin.attribute), trial.options)
        lacked = lacked_setup(machine, trial.setup)
        self._begin("it restored the snapshot")
        self._has_left_python = False
        try:
            self._restore(machine, trial)
            outcome = Outcome()
        except FatalError as error:
            outcome = self._judge(error, machine, lacked)
        self._send(Kind.END, msgspec.msgpack.encode(outcome))

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        # Only the import of an extension module has a path. Of Python's own, only the dbm modules open files unnoticed.
        if event == "import" and arguments[1]:
            self._has_c_code |= arguments[0] not in sys.stdlib_module_names or arguments[0].endswith("dbm")
        elif event in _LEAVING_PYTHON:
            self._has_c_code = self._has_left_python = True

    def _restore(self, machine: IStateMachine, trial: Trial) -> None:
        chunks = snapshot_of(machine) if trial.is_control else self._pieces()
        restoring = Restoring(State(machine), trial.snapshot)
        try:
            for chunk in chunks:
                restoring.add(chunk)
            restoring.finish()
        except SystemExit as error:
            raise RestoreFailed(trial.snapshot.meta.last_index) from error

    def _judge(self, error: FatalError, machine: IStateMachine, lacked: tuple[str, ...]) -> Outcome:
        """
        Describe a failed restore.

        :param lacked: the variables that the plugin's service would have set up in a server.
        :raises ChildFailed: the failure says nothing about a server, which has fewer restrictions.
        """
        causes, raised = [*chain_of(error)], error.__cause__ or error
        if any(isinstance(each, MemoryError) for each in causes):
            self.give_up(NO_MEMORY, Skipped.__name__)
        _, place = origin_of(raised)
        cause = f"{type(raised).__name__}: {raised}{place and f' (at {place})'}"
        if self._has_left_python or any(map(_is_denial, causes)):
            raise ChildFailed(f"it raised {cause}, but the check denies some access to files and the network")
        frames = [frame for each in causes for frame, _ in traceback.walk_tb(each.__traceback__)]
        frames = [frame for frame in frames if not is_platform_frame(frame)]
        used = {name for frame in frames for name in frame.f_code.co_names}
        if names := ", ".join(sorted(used.intersection(lacked))):
            raise ChildFailed(f"it raised {cause}, but it uses {names}, which only the plugin's service sets up")
        if any(_is_unset(each, machine, frames) for each in causes):
            raise ChildFailed(
                f"it raised {cause}, but the check doesn't start the plugin's service, which may set that"
            )
        # `startService` may also set attributes of other objects.
        is_doubtful = self._has_c_code or any(isinstance(each, AttributeError) for each in causes)
        return Outcome(describe_failure(error), cause, is_doubtful)

    def explain(self, error: BaseException) -> str:
        if isinstance(error, ChildFailed):
            return str(error)
        return NO_MEMORY if isinstance(error, MemoryError) else super().explain(error)


def _is_denial(error: BaseException) -> bool:
    """Return whether the child's restrictions may have caused this exception of the system, SQLite or a C library."""
    # The overlay opens a large SQLite file read-only.
    by_sqlite = getattr(error, "sqlite_errorname", "").startswith(("SQLITE_READONLY", "SQLITE_CANTOPEN"))
    return by_sqlite or bool(isinstance(error, OSError) and error.errno) or os.strerror(errno.EACCES) in str(error)


def _is_unset(error: BaseException, machine: IStateMachine, frames: Sequence[FrameType]) -> bool:
    """
    Return whether this exception may be due to an attribute of the machine that is missing or None, or to a global
    variable that is None. `frames` are those of the user's code that led to it.
    """
    if "'NoneType'" not in str(error):
        return isinstance(error, AttributeError) and error.obj is machine
    return any(
        getattr_static(machine, name, frame.f_globals.get(name, ...)) is None
        for frame in frames
        for name in frame.f_code.co_names
    )
