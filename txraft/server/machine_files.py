"""What a server does for a machine with a `Database`: it gives its files a place, and stops if they fail."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from twisted.application.service import MultiService
from twisted.internet.defer import Deferred, fail
from twisted.python.failure import Failure
from zope.interface import implementer

from txraft.errors import ChildFailed, DatabaseFailed
from txraft.node import RaftNode
from txraft.node.snapshots.forking import Forker, IForker, Job

if TYPE_CHECKING:
    from txraft.typed.model.stores import Files


def files_of(machine: object) -> Files | None:
    """Return the files of a state machine; None if it has none."""
    return getattr(machine, "txraft_files", None)


class MachineFiles(MultiService):
    """The parent of the node, since the files must last until the snapshot at its stop is written."""

    def __init__(self, files: Files, directory: str, node: RaftNode, reactor: Any) -> None:
        super().__init__()
        node.setServiceParent(self)
        self._files, self._node, self._reactor, self._pid = files, node, reactor, os.getpid()
        files.keep_in(os.path.abspath(directory))
        files.on_trouble = self._on_trouble

    def _on_trouble(self, error: DatabaseFailed) -> None:
        # A command stops the server at once. A query may be the first to notice, and its exception stops nothing.
        if os.getpid() == self._pid:
            self._reactor.callLater(0, self._node.fail_with, error)

    def stopService(self) -> Deferred[None]:
        """Stop the node, and then free the files. The process of an embedded server goes on."""
        stopped: Deferred[Any] = super().stopService()
        return stopped.addCallback(lambda _: self._files.use(None))


@implementer(IForker)
class HoldingForker:
    """Lets each child read the rows as they were at its fork, while the server goes on writing."""

    def __init__(self, reactor: Any, silence_s: float, files: Files) -> None:
        self._forker, self._files = Forker(reactor, silence_s, files.descriptors), files

    def run(self, job: Job) -> Deferred[bytes | None]:
        try:
            held = [self._files.hold()]
        except DatabaseFailed as error:
            return fail(ChildFailed(str(error), DatabaseFailed.__name__))
        return self._forker.run(job).addBoth(self._ended, held.clear)

    def _ended(self, result: Any, release: Callable[[], None]) -> Any:
        release()
        error = result.value if isinstance(result, Failure) else None
        if isinstance(error, ChildFailed) and error.raised == DatabaseFailed.__name__ and self._files.store:
            self._files.store.fail(DatabaseFailed(str(error).partition(": ")[2]))
        return result
