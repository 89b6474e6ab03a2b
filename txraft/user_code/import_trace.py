"""
Runs a trial import of a state machine in a fresh interpreter, to find the modules and files that it loads and reads.
`tracer` is that interpreter's program.

The server can't trace its own import, because a program may have loaded half of the modules before it imports txraft,
and the result must not depend on how the server was launched.
"""

from __future__ import annotations

import contextlib
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
from itertools import product

import msgspec
from msgspec import Struct

from txraft.errors import ChildFailed
from txraft.user_code.launching import child_command, search_path
from txraft.user_code.modules import Module
from txraft.user_code.references import Reference

SILENCE_S = 30.0
"""The trial import times out if it imports no further module for this long."""
MAX_BYTES = 16 << 20
"""The maximum total size of the data files in a source archive."""
NESTED = "txraft.import_trace"
"""The name of the audit event by which the child detects that the import starts a server, and so a nested trace."""
EFFECTS = {
    **dict.fromkeys(("socket.connect", "socket.sendto", "socket.sendmsg"), "uses the network"),
    **dict.fromkeys(("subprocess.Popen", "os.system", "os.posix_spawn", "os.exec", "os.fork"), "starts a process"),
    **dict.fromkeys(("os.kill", "os.killpg"), "sends a signal"),
}
"""Maps each audit event that the trial import blocks to its description in the warning."""
MISSING, PRESENT, DIRECTORY = "", "file", "directory"

_PROGRAM = "from txraft.user_code.tracer import main; main()"


class TraceRequest(Struct, frozen=True):
    """
    The request to a child process for a trial import: which state machines to import and build, in order to find the
    modules and files that they use.

    :ivar modules: the user's modules that are known so far. The first defines the state machine.
    :ivar machines: how to import each class or plugin to build, keyed by its fingerprint.
    :ivar options: the configuration options for building a plugin; None if `machines` contains classes.
    :ivar compared: the modules whose constants and functions the child must hash, so that the parent can detect
        changes.
    """

    modules: list[Module]
    machines: dict[str, Reference]
    options: dict[str, str] | None
    data_dir: str
    compared: list[str] = []


class DataFile(Struct, frozen=True):
    """
    A file that the user's code reads while it is imported, such as an SQL schema, with its content.

    :ivar name: the file's path within the project, such as "shop/schema.sql", which is the same on each host.
    :ivar readers: the names of the modules that read the file at their import, and the fingerprints of the state
        machines that read it while they are constructed.
    """

    name: str
    path: str
    data: bytes
    readers: frozenset[str] = frozenset()


class FileManifest(Struct, frozen=True):
    """
    Records which files existed in the user's project when its code was archived, by absolute path.

    A log replay with that code uses this record to hide files that were added later, and to detect changed files.

    :ivar marks: each path's status: `MISSING`, `PRESENT`, `DIRECTORY`, or the content's hash if a command may read it.
    :ivar listings: the names in each directory that the code listed during its import, in the order that it saw them.
    :ivar neighbours: the names in each directory that contains one of the user's modules.
    """

    directory: str = ""
    marks: dict[str, str] = {}
    listings: dict[str, list[str]] = {}
    neighbours: dict[str, list[str]] = {}


class ImportTrace(Struct):
    """
    The modules and files that a trial import of a state machine has used, up to its end or its failure.

    :ivar loads: the imported module names, by importer: a module's name, or the fingerprint of a machine being built.
    :ivar modules: the user's modules that were loaded, plus all other modules of the same packages.
    :ivar failure: why the import has failed; empty if it hasn't.
    :ivar early: the trace that txraft 0.6 would find, which ends at the first blocked side effect and omits databases;
        None if that is the whole trace.
    """

    loads: dict[str, set[str]] = {}
    modules: dict[str, Module] = {}
    absent: set[str] = set()
    files: list[DataFile] = []
    file_manifest: FileManifest | None = None
    values: dict[str, dict[str, str]] = {}
    failure: str = ""
    warnings: list[str] = []
    early: ImportTrace | None = None


def trace_import(request: TraceRequest) -> ImportTrace:
    """
    Import a state machine in a child process, and return which modules and files that import has used.

    This blocks for as long as the import takes, plus about 0.2 s.
    """
    sys.audit(NESTED)
    try:
        with scratch_directory(request.data_dir) as scratch:
            pathlib.Path(scratch, "request").write_bytes(msgspec.msgpack.encode(request))
            status = _run(child_command(_PROGRAM, [scratch], search_path()))
            early = _read(scratch, "early")
            if trace := _read(scratch, "trace") or early:
                return msgspec.structs.replace(trace, early=early)
    except (OSError, UnicodeError, ChildFailed) as error:
        return ImportTrace(failure=f"Python can't be started: {error}")
    except subprocess.TimeoutExpired:
        # The imported code has replaced the child's alarm, so the outer timeout expired instead.
        status = -signal.SIGALRM
    if status == -signal.SIGALRM:
        return ImportTrace(failure=f"it showed no progress for {SILENCE_S:g} s while it was imported")
    return ImportTrace(failure=f"its process ended with exit status {status} while it was imported")


def _read(scratch: str, name: str) -> ImportTrace | None:
    try:
        return msgspec.msgpack.decode(pathlib.Path(scratch, name).read_bytes(), type=ImportTrace)
    except (FileNotFoundError, msgspec.DecodeError):
        return None


def scratch_directory(data_dir: str) -> tempfile.TemporaryDirectory[str]:
    """Return a new temporary directory for a child process's overlay. :raises OSError: none can be created."""
    # Try several directories, since a container's root may be read-only, and a disk may be full. A failed import trace
    # would look like a code change.
    for wanted_bytes, place in product((2 * MAX_BYTES, 0), (None, data_dir, "/dev/shm")):
        with contextlib.suppress(OSError):
            if shutil.disk_usage(tempfile.gettempdir() if place is None else place or os.curdir).free >= wanted_bytes:
                return tempfile.TemporaryDirectory(prefix=".txraft-", dir=place, ignore_cleanup_errors=True)
    return tempfile.TemporaryDirectory(prefix=".txraft-", dir=os.path.dirname(data_dir), ignore_cleanup_errors=True)


def _run(command: list[str]) -> int:
    null = subprocess.DEVNULL
    return subprocess.call(
        command, stdin=null, stdout=null, stderr=null, start_new_session=True, timeout=20 * SILENCE_S
    )
