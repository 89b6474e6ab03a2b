"""Server support for a `Database`: assigns its files a directory, stops the server if they fail, and checks indexes."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

import msgspec
from twisted.application.service import MultiService
from twisted.internet.defer import Deferred, fail, maybeDeferred
from twisted.python.failure import Failure
from zope.interface import implementer

from txraft import reason_codes
from txraft.errors import ChildFailed, DatabaseFailed
from txraft.machine_extras import extras_of
from txraft.node import RaftNode
from txraft.node.forking import Forker, IForker, Job
from txraft.node.reason import Reason
from txraft.util.clock import Periodic
from txraft.util.exiting import can_fork

if TYPE_CHECKING:
    from txraft.typed.model.stores import Files, Store

LOOK_S = 0.25
"""How often to check whether the database has been replaced, for example by a start, a snapshot or a migration."""
AGAIN_S = 60.0
AGAIN_FACTOR = 50
"""
An index check that failed or found stale indexes is repeated after this multiple of its duration.

The delay is at least `AGAIN_S`.
"""
INLINE_S = 0.05
"""The time limit for the index check on a server that can't fork, where the check blocks the reactor."""


def database_service(node: RaftNode, directory: str, reactor: Any, silence_s: float) -> MultiService:
    """
    Return the parent service of a node whose machine has a `Database`, with the check of its indexes.

    :param directory: where to keep the database's files.
    :param silence_s: the check's forked child is killed if it reports no progress for this long.
    """
    files = cast("Files", extras_of(node.machine).txraft_files)
    service = MachineFiles(files, directory, node, reactor)
    check = IndexCheck(reactor, files, HoldingForker(reactor, silence_s, files) if can_fork() else None)
    check.setServiceParent(service)
    node.checks.append(check.reasons)
    return service


class MachineFiles(MultiService):
    """
    Manages the files of a `Database`. It is the node's parent service, since the node's final snapshot needs them.
    """

    def __init__(self, files: Files, directory: str, node: RaftNode, reactor: Any) -> None:
        super().__init__()
        node.setServiceParent(self)
        self._files, self._node, self._reactor, self._pid = files, node, reactor, os.getpid()
        files.keep_in(os.path.abspath(directory))
        files.on_trouble = self._on_trouble

    def _on_trouble(self, error: DatabaseFailed) -> None:
        # A command that hits the error stops the server immediately. But a query may hit it first, and a query's
        # exception doesn't stop the server.
        if os.getpid() == self._pid:
            self._reactor.callLater(0, self._node.fail_with, error)

    def stopService(self) -> Deferred[None]:
        """Stop the node, and then release the files, since the process of an embedded server keeps running."""
        stopped: Deferred[Any] = super().stopService()
        return stopped.addCallback(lambda _: self._files.use(None))


class IndexCheck(Periodic):
    """
    Checks for stale SQLite indexes in a forked child, whenever this server's database has been replaced.

    See `txraft.parts.database.indexes`.

    :param forker: None if this system can't fork.
    """

    def __init__(self, clock: Any, files: Files, forker: IForker | None) -> None:
        super().__init__(clock, LOOK_S, self._look)
        self._clock, self._files, self._forker = clock, files, forker
        self._checked: tuple[Store, int] | None = None
        self._child: Deferred[Any] | None = None
        self._again_at = math.inf
        self._stale: list[str] = []

    def reasons(self) -> list[Reason]:
        """Return a health reason if the last check found stale indexes. See `RaftNode.checks`."""
        sentence = (
            f"An index is stale in the table {', '.join(self._stale)}, as can happen after updating SQLite or the C "
            "library. Queries may miss rows, and UNIQUE may accept duplicates. "
            "Finish that update on all servers, and then run `raftctl sql --write REINDEX`; "
            "see docs/database.md#update-sqlite."
        )
        return [Reason(reason_codes.STALE_INDEX, sentence)] if self._stale else []

    def stopService(self) -> None:
        super().stopService()
        if self._child is not None:
            self._child.cancel()

    def _look(self) -> None:
        store, now = self._files.store, self._clock.seconds()
        if self._child is not None:
            return
        if store is None or not store.is_open or store.trouble is not None:
            self._stale, self._checked = [], None
        elif self._checked != (store, store.installs) or now >= self._again_at:
            self._checked, self._again_at = (store, store.installs), math.inf
            self._child = maybeDeferred(self._find, store)
            self._child.addBoth(self._on_result, now)

    def _find(self, store: Store) -> Any:
        find, deadline = store.stale_indexes(), time.monotonic() + INLINE_S
        if find is None or self._forker is None:
            return [] if find is None else find(lambda: time.monotonic() > deadline)

        def job(alive: Callable[[], Any]) -> bytes:
            return msgspec.msgpack.encode(find(lambda: bool(alive())))

        return self._forker.run(job).addCallback(lambda data: msgspec.msgpack.decode(data or b""))

    def _on_result(self, found: list[str] | Failure, began: float) -> None:
        self._child, now = None, self._clock.seconds()
        if not isinstance(found, Failure):
            self._stale = found
        if isinstance(found, Failure) or found:
            self._again_at = now + max(AGAIN_S, AGAIN_FACTOR * (now - began))


@implementer(IForker)
class HoldingForker:
    """
    A forker that holds a frozen view of the database for each child, so that the child reads the rows as of its fork.

    The server can keep writing in the meantime.
    """

    def __init__(self, reactor: Any, silence_s: float, files: Files) -> None:
        self._forker, self._files = Forker(reactor, silence_s, files.descriptors), files

    def run(self, job: Job) -> Deferred[bytes | None]:
        try:
            held = [self._files.hold()]
        except DatabaseFailed as error:
            return fail(ChildFailed(str(error), DatabaseFailed.__name__))
        with self._files.forking() as take_locks:
            done = self._forker.run(job, take_locks)
        return done.addBoth(self._ended, held.clear)

    def _ended(self, result: Any, release: Callable[[], None]) -> Any:
        release()
        error = result.value if isinstance(result, Failure) else None
        if isinstance(error, ChildFailed) and error.raised == DatabaseFailed.__name__ and self._files.store:
            self._files.store.fail(DatabaseFailed(error.detail))
        return result
