"""
Starts, communicates with and stops the child process that replays a log with a source archive.

Each child has its own thread, which starts it and does all the blocking waits. So this module needs no SIGCHLD handler,
which the reactor of an embedded server doesn't have.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import threading
from collections.abc import Iterator
from typing import Any

import msgspec
from twisted.internet.defer import Deferred

from txraft.deploy.replay.replay_job import FailedAtEntry, FailedAtImport
from txraft.deploy.source_archive import channel
from txraft.deploy.source_archive.channel import Kind
from txraft.errors import ChildFailed, MachineError
from txraft.storage.writer import WriterThread
from txraft.user_code.launching import child_command
from txraft.util.directory_guards import require_original

STARTING_S = 30.0
"""The minimum timeout for the child to start Python and import txraft, during which it can't send heartbeats."""

_EXIT_S = 1.0
_PROGRAM = "from {} import main; main()"

_home = "/"
"""The working directory at startup, as spelled in `$PWD`. It may be a symbolic link such as `current`."""
with contextlib.suppress(OSError):
    _home = os.getcwd()
    if os.path.samefile(os.environ.get("PWD", ""), _home):
        _home = os.environ["PWD"]


class Process:
    """
    Lets the reactor control a child process. Each method calls the blocking `Child` in a thread, and returns a
    Deferred.

    Call `start` first, and always call `close`. If the child process fails, the Deferreds fail with `ChildFailed`.
    """

    def __init__(self, reactor: Any, child: Child) -> None:
        self._thread = WriterThread(reactor, "txraft-kept-source")
        self._child = child

    def start(self, job: msgspec.Struct) -> Deferred[None]:
        """Start the child process, and send it `job`, the message that describes its work."""
        return self._thread.run(self._child.start, job)

    def send(self, kind: Kind, data: bytes | None) -> Deferred[None]:
        """
        Send the child the next piece of data that it has requested. None signals the end of the data of this `kind`.
        """
        return self._thread.run(self._child.send, kind, data)

    def send_next(self, kind: Kind, pieces: Iterator[bytes]) -> Deferred[None]:
        """
        Send the child the next item of `pieces`. The iterator runs in a thread, so that it doesn't block the reactor.
        """
        return self._thread.run(lambda: self._child.send(kind, next(pieces, None)))

    def receive(self) -> Deferred[tuple[Kind, bytes]]:
        """Return a Deferred with the type and data of the child's next message. Heartbeats are skipped."""
        return self._thread.run(self._child.receive)

    def close(self) -> Deferred[None]:
        """Kill the child process, and delete its temporary files. The Deferred fires after that, and never fails."""
        self._child.interrupt()
        self._thread.run(self._child.close).addErrback(lambda _: None)
        return self._thread.stop()


class Child:
    """
    A handle of one child process that runs a source archive. Its methods block, so the reactor uses `Process` instead.

    :param archive: the path of the zip file with the user's code; empty if the child needs no source archive.
    :param scratch: a directory that the child creates, and that `close` deletes.
    :param search_path: the child's `sys.path`.
    :param silence_s: the child counts as failed after this many seconds without a message. None: no timeout.
    :param program: the module whose `main` function the child runs.
    :ivar has_fixed_seed: see `ReplayRequest`. Set it before `start`.
    """

    has_fixed_seed = False

    def __init__(
        self,
        archive: str,
        scratch: str,
        search_path: list[str],
        silence_s: float | None,
        program: str = f"{__package__}.child",
    ) -> None:
        self._archive = archive
        self._search_path = search_path
        self._silence_s = silence_s
        self._scratch = scratch
        self._program = _PROGRAM.format(program)
        self._socket: socket.socket | None = None
        self._child: subprocess.Popen[bytes] | None = None
        self._doing = "Python was starting"
        self._is_closed = False
        self._closing = threading.Lock()

    def interrupt(self) -> None:
        """
        Shut the connection to the child down, so that a blocked `send` or `receive` fails. Any thread may call this.
        """
        with self._closing:
            self._is_closed = True
            if self._socket is not None:
                # This wakes up the thread that is blocked on the socket.
                with contextlib.suppress(OSError):
                    self._socket.shutdown(socket.SHUT_RDWR)

    def start(self, job: msgspec.Struct) -> None:
        try:
            require_original(self._scratch)
            with self._closing:
                if self._is_closed:
                    return
                self._socket, other = socket.socketpair()
            with other:
                other.setblocking(True)
                arguments = [str(other.fileno()), str(os.getpid()), self._archive, self._scratch]
                home = _fallback_directory()
                self._child = subprocess.Popen(
                    child_command(self._program, arguments, self._search_path + ([home] if home else [])),
                    cwd=home,
                    env=_with_fixed_seed() if self.has_fixed_seed else None,
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.PIPE,
                    pass_fds=[other.fileno()],
                    start_new_session=True,
                )
        except OSError as error:
            raise ChildFailed(f"Python can't be started: {error}") from None
        self._socket.settimeout(self._silence_s and max(STARTING_S, self._silence_s))
        self.send(Kind.JOB, msgspec.msgpack.encode(job))

    def send(self, kind: Kind, data: bytes | None) -> None:
        with self._talking() as connection:
            channel.send(connection, Kind.END if data is None else kind, data or b"")

    def receive(self) -> tuple[Kind, bytes]:
        with self._talking() as connection:
            while (frame := channel.receive(connection))[0] is Kind.ALIVE:
                self._doing = frame[1].decode()
                connection.settimeout(self._silence_s)
        if frame[0] is Kind.FAILED:
            raised, _, why = frame[1].decode().partition(" ")
            # The child itself refuses an archive without an exception, or with `ChildFailed`.
            is_at_import = self._doing == channel.IMPORTING and raised not in ("", ChildFailed.__name__)
            is_of_code = is_at_import or raised == MachineError.__name__
            raise self._failure(why, raised) if is_of_code else ChildFailed(why, raised)
        return frame

    @contextlib.contextmanager
    def _talking(self) -> Iterator[socket.socket]:
        assert self._socket is not None, "`start` comes first"
        try:
            yield self._socket
        except TimeoutError:
            raise self._failure(
                f"it showed no progress for {self._socket.gettimeout():g} s while {self._doing}; if it is merely "
                "slow, raise snapshot_child_timeout"
            ) from None
        except (OSError, ValueError):
            raise (ChildFailed("it was cancelled") if self._is_closed else self._failure(self._exit_reason())) from None

    def _failure(self, why: str, raised: str = "") -> ChildFailed:
        """Return the exception for a failed child process, with the index of the entry being applied, if any."""
        with contextlib.suppress(OSError), open(os.path.join(self._scratch, channel.POSITION), "rb") as file:
            if index := int.from_bytes(file.read(8)):
                return FailedAtEntry(why, raised, index)
        return (FailedAtImport if self._doing == channel.IMPORTING else ChildFailed)(why, raised)

    def _exit_reason(self) -> str:
        assert self._child is not None and self._child.stderr is not None
        try:
            status = self._child.wait(_EXIT_S)
        except subprocess.TimeoutExpired:
            return f"its process has closed its connection while {self._doing}"
        if status < 0:
            hint = ", perhaps for lack of memory" if -status == signal.SIGKILL else ""
            return f"its process was ended by signal {-status} while {self._doing}{hint}"
        os.set_blocking(self._child.stderr.fileno(), False)
        said = (self._child.stderr.read() or b"").decode(errors="replace").strip().splitlines()
        return ": ".join([f"its process ended with exit status {status} while {self._doing}", *said[-1:]])

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
        if self._child is not None:
            # Leaving the block waits for the child, and closes the pipe.
            with self._child, contextlib.suppress(OSError):
                if self._child.poll() is None:
                    os.killpg(self._child.pid, signal.SIGKILL)
        with contextlib.suppress(OSError):
            require_original(self._scratch)
            shutil.rmtree(self._scratch, ignore_errors=True)


def _with_fixed_seed() -> dict[str, str]:
    """
    Return the environment with a fixed `PYTHONHASHSEED`. If the server has a fixed seed, keep it, since the state may
    depend on it.
    """
    seed = os.environ.get("PYTHONHASHSEED", "")
    return {**os.environ, "PYTHONHASHSEED": "1" if seed in ("", "random") else seed}


def _fallback_directory() -> str | None:
    """Return a working directory for the child if a deployment has deleted the server's; otherwise None."""
    try:
        os.getcwd()
    except FileNotFoundError:
        return _home if os.path.isdir(_home) else "/"
    return None
