"""
Asks a fresh interpreter what the import of a machine loads and reads. `surveyor` is that interpreter's program.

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
"""The most bytes of data files in a copy."""
NESTED = "txraft.survey"
"""An audit event, by which the child notices that the import starts a server."""
MISSING, PRESENT, DIRECTORY = "", "file", "directory"

_PROGRAM = "from txraft.user_code.tracer import main; main()"


class Request(Struct, frozen=True):
    """
    What the child has to do.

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
    A file of the user's that is no imported module.

    :ivar name: the same on each host, such as "shop/schema.sql".
    :ivar readers: the modules whose import reads it, and the fingerprints of the machines whose building does.
    """

    name: str
    path: str
    data: bytes
    readers: frozenset[str] = frozenset()


class FileManifest(Struct, frozen=True):
    """
    What the code saw around itself, by absolute path. With this, a replay can tell what a later release has changed.

    :ivar marks: `MISSING`, `PRESENT` or `DIRECTORY`; or the hash of a file that a command may read.
    :ivar listings: what the import has found in directories, in that order.
    :ivar neighbours: the same for the directories of the modules.
    """

    directory: str = ""
    marks: dict[str, str] = {}
    listings: dict[str, list[str]] = {}
    neighbours: dict[str, list[str]] = {}


class Findings(Struct):
    """
    The child's answer. If the import has failed, it has what was found until then.

    :ivar loads: the modules that each reader (see `DataFile`) has asked for.
    :ivar modules: the user's modules that were loaded, and the others in their packages.
    :ivar failure: why the import has failed; empty if it hasn't.
    """

    loads: dict[str, set[str]] = {}
    modules: dict[str, Module] = {}
    absent: set[str] = set()
    files: list[DataFile] = []
    surroundings: FileManifest | None = None
    values: dict[str, dict[str, str]] = {}
    failure: str = ""
    warnings: list[str] = []


def survey(request: Request) -> Findings:
    """Run a child, and block until it has ended. That takes as long as the import, plus about 0.2 s."""
    sys.audit(NESTED)
    try:
        with _scratch(request.data_dir) as scratch:
            pathlib.Path(scratch, "request").write_bytes(msgspec.msgpack.encode(request))
            status = _run(child_command(_PROGRAM, [scratch], search_path()))
            with contextlib.suppress(FileNotFoundError, msgspec.DecodeError):
                return msgspec.msgpack.decode(pathlib.Path(scratch, "findings").read_bytes(), type=Findings)
    except (OSError, UnicodeError, ChildFailed) as error:
        return Findings(failure=f"Python can't be started: {error}")
    except subprocess.TimeoutExpired:
        # The import has replaced the child's alarm.
        status = -signal.SIGALRM
    if status == -signal.SIGALRM:
        return Findings(failure=f"it showed no progress for {SILENCE_S:g} s while it was imported")
    return Findings(failure=f"its process ended with exit status {status} while it was imported")


def _scratch(data_dir: str) -> tempfile.TemporaryDirectory[str]:
    # A container's root may be read-only, and a disk may be full. A failed survey would look like a change of the code.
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
