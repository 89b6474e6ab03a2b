"""
The file `initial-state`, which holds a plugin's state before entry 1, if that plugin keeps data in files of its own.

A replay without a snapshot starts from whatever `build` returns. A machine that opens `till.sqlite` already has the
effects of the commands then, and would apply them twice. So the server and its children first restore this state.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import msgspec

from txraft.interfaces import IPreparedRestore
from txraft.node.machine.state import State, chunks_of
from txraft.storage.files import FileSystem, sync
from txraft.util.atomic import replacing

NAME = "initial-state"


class InitialState(msgspec.Struct, frozen=True):
    """
    The contents of the file, as a MessagePack map.

    :ivar code: the fingerprint of the code whose use of files was last examined.
    :ivar files: the plugin's *own files*, which it both reads and writes. Constant data and audit logs aren't included.
    :ivar chunks: the machine's snapshot before entry 1; None if that is unknown, or the plugin uses no file at all.
    :ivar uses_files: whether the plugin has read or looked for any file.
    :ivar may_fork: False if its `snapshot` uses its own files. A forked child loses the open files, and would see later
        commands in those that it opens itself.
    """

    code: str | None = None
    files: tuple[str, ...] = ()
    chunks: list[bytes] | None = None
    uses_files: bool = False
    may_fork: bool = True

    @classmethod
    def read(cls, data_dir: str) -> InitialState:
        """Return a server's record, or an empty one if the file is missing or damaged."""
        with suppress(OSError, msgspec.DecodeError):
            return msgspec.msgpack.decode(Path(data_dir, NAME).read_bytes(), type=cls)
        return cls()

    def write(self, data_dir: str) -> None:
        """Durably replace the file. Call this only while the directory is locked. May raise any error of the disk."""
        path = os.path.join(data_dir, NAME)
        new = f"{path}.new"
        with replacing(path, new), open(new, "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(msgspec.msgpack.encode(self))
            file.flush()
            sync(file.fileno())
        FileSystem().fsync_directory(data_dir)

    def reset(self, state: State) -> None:
        """
        Undo what earlier commands have left in a new machine's own files. Raises what its `restore` raises.

        :raises ValueError: `restore` has left the old data in place, for example because it only adds rows.
        """
        if not self.files or self.chunks is None or (before := chunks_or_none(state)) == self.chunks:
            return
        restore_chunks(state, self.chunks)
        # Compare only the sizes, because a snapshot may contain a timestamp, or a set in a different order.
        if before and sum(map(len, before)) != sum(map(len, self.chunks)) and chunks_or_none(state) == before:
            raise ValueError("it has left the old data in place")


def chunks_or_none(state: State) -> list[bytes] | None:
    """Return the machine's snapshot, or None if that fails, as it may for a stub or an empty state."""
    with suppress(Exception):
        return state.run(lambda: [*map(bytes, chunks_of(state.machine))])
    return None


def restore_chunks(state: State, chunks: list[bytes]) -> None:
    """Replace the machine's state, but not the sessions."""
    if (prepared := IPreparedRestore(state.machine, None)) is None:
        state.run(state.machine.restore, chunks)
        return
    restoring = prepared.restoring()
    for chunk in chunks:
        restoring.add(chunk)
    restoring.finish()
