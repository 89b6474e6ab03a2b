"""
Asks a fresh interpreter what the import of a machine loads and reads. `tracer` is that interpreter's program.

The server can't watch its own import. A program may have loaded half of the modules before it has imported txraft, and
the answer must be the same however the server was launched.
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
from txraft.user_code.fingerprint import Module
from txraft.user_code.launching import child_command, search_path
from txraft.user_code.references import Reference

SILENCE_S = 30.0
"""The child ends if it imports no further module for this long."""
MAX_BYTES = 16 << 20
"""The most bytes of data files in a source archive."""
NESTED = "txraft.import_trace"
"""An audit event, by which the child notices that the import starts a server."""
MISSING, PRESENT, DIRECTORY = "", "file", "directory"

_PROGRAM = "from txraft.user_code.tracer import main; main()"


class TraceRequest(Struct, frozen=True):
    """
    Tells the child process of an import trace which state machines to import and build.

    :ivar modules: those of the user's that are known so far. The first one has the machine.
    :ivar machines: the classes or the plugin to build, by fingerprint.
    :ivar options: the plugin's keys; None for classes.
    :ivar compared: the modules whose `values_of` are wanted.
    """

    modules: list[Module]
    machines: dict[str, Reference]
    options: dict[str, str] | None
    data_dir: str
    compared: list[str] = []


class DataFile(Struct, frozen=True):
    """
    A file that the user's code reads while it is imported, such as an SQL schema, with its content.

    :ivar name: the same on each host, such as "shop/schema.sql".
    :ivar readers: the modules whose import reads it, and the fingerprints of the machines whose building does.
    """

    name: str
    path: str
    data: bytes
    readers: frozenset[str] = frozenset()


class FileManifest(Struct, frozen=True):
    """
    Records which files existed in the user's project when its code was archived, by absolute path.

    A replay uses this to hide files that a later release has added, and to detect those that it has changed.

    :ivar marks: `MISSING`, `PRESENT` or `DIRECTORY`; or the hash of a file that a command may read.
    :ivar listings: what the import has found in directories, in that order.
    :ivar neighbours: the same for the directories of the modules.
    """

    directory: str = ""
    marks: dict[str, str] = {}
    listings: dict[str, list[str]] = {}
    neighbours: dict[str, list[str]] = {}


class ImportTrace(Struct):
    """
    The modules and files that the import of a state machine has used. After a failure, those used until then.

    :ivar loads: the modules that each reader (see `DataFile`) has asked for.
    :ivar modules: the user's modules that were loaded, and the others in their packages.
    :ivar failure: why the import has failed; empty if it hasn't.
    """

    loads: dict[str, set[str]] = {}
    modules: dict[str, Module] = {}
    absent: set[str] = set()
    files: list[DataFile] = []
    file_manifest: FileManifest | None = None
    values: dict[str, dict[str, str]] = {}
    failure: str = ""
    warnings: list[str] = []


def trace_import(request: TraceRequest) -> ImportTrace:
    """
    Import a state machine in a child process, and return which modules and files that import has used.

    This blocks for as long as the import takes, plus about 0.2 s.
    """
    sys.audit(NESTED)
    try:
        with _scratch(request.data_dir) as scratch:
            pathlib.Path(scratch, "request").write_bytes(msgspec.msgpack.encode(request))
            status = _run(child_command(_PROGRAM, [scratch], search_path()))
            with contextlib.suppress(FileNotFoundError, msgspec.DecodeError):
                return msgspec.msgpack.decode(pathlib.Path(scratch, "trace").read_bytes(), type=ImportTrace)
    except (OSError, UnicodeError, ChildFailed) as error:
        return ImportTrace(failure=f"Python can't be started: {error}")
    except subprocess.TimeoutExpired:
        # The import has replaced the child's alarm.
        status = -signal.SIGALRM
    if status == -signal.SIGALRM:
        return ImportTrace(failure=f"it showed no progress for {SILENCE_S:g} s while it was imported")
    return ImportTrace(failure=f"its process ended with exit status {status} while it was imported")


def _scratch(data_dir: str) -> tempfile.TemporaryDirectory[str]:
    # A container's root may be read-only, and a disk may be full. A failed import trace would look like a change of the
    # code.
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
