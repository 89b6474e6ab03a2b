"""
Reports a daemon's startup to the operator who ran `twistd` without `-n`: on the terminal, and by the exit status.

By default, the foreground `twistd` process exits before the reactor runs, and so before the snapshot is restored. It
also truncates an error to 100 bytes. So the daemon sends its status through a separate pipe. The timeout is enforced in
the foreground process, because a `restore` may hold the daemon's GIL.
"""

from __future__ import annotations

import json
import os
import select
import threading
from contextlib import suppress
from typing import Literal

from twisted.logger import ILogObserver, Logger

from txraft.server.process.log_streams import capture_streams

log = Logger()

RESTORE_WAIT_S = 3.0
"""How long the foreground `twistd` process waits for the snapshot to be restored, or for a failed daemon to exit."""
_MAX_TEXT = 2000
_RESTARTED_ON_DEMAND = ("txraft", "sentry")
"""Name prefixes of threads whose libraries restart them after a fork, so that losing them needs no warning."""


class DaemonStart:
    """
    Both ends of the pipe through which a daemon reports its startup to the foreground `twistd` process.

    Create it just before `twistd` forks. The daemon calls the public methods.

    :param observer: writes the server's log; None with `twistd --logger`.
    """

    def __init__(self, observer: ILogObserver | None) -> None:
        self._observer = observer
        self._reader, self._writer = os.pipe()
        self._is_open = True
        self._forker: tuple[int, int] | None = (os.getpid(), threading.get_ident())
        self._threads = {thread.name for thread in threading.enumerate()}
        os.register_at_fork(after_in_parent=self._wait_in_foreground)

    def after_fork(self) -> None:
        """
        In the daemon, redirect the original stdout and stderr to the log, and warn about threads lost in the fork.
        """
        if self._observer is not None and self._forker is not None and self._forker[0] != os.getpid():
            capture_streams(self._observer)
        # A program that only borrows the options of `twistd` hasn't forked, and its next fork must not be mistaken for
        # daemonizing.
        self._forker = None
        # If a plugin's child process kept the pipe open, the foreground process wouldn't notice the daemon's death.
        os.register_at_fork(after_in_child=self._close)
        self.tell("starting")
        lost = self._threads - {thread.name for thread in threading.enumerate()}
        if names := sorted(name for name in lost if not name.startswith(_RESTARTED_ON_DEMAND)):
            sentence = (
                "threads that started before twistd forked are missing in the daemon, so work for them would hang. "
                "Start them in your service's startService, or run `twistd -n`; see docs/state-machine.md#threads. "
                f"The threads: {', '.join(names)}"
            )
            log.warn("{sentence}", sentence=sentence)
            self.tell("starting", f"warning: {sentence}")

    def tell(self, stage: Literal["starting", "restoring", "failed", "over"], text: str = "") -> None:
        """Send the startup stage, and a message for the terminal. After "over", `twistd` decides the exit status."""
        if self._is_open:
            os.write(self._writer, json.dumps([stage, text[:_MAX_TEXT]]).encode() + b"\n")
        if stage == "over":
            self._close()

    def _close(self) -> None:
        if self._is_open:
            self._is_open = False
            os.close(self._writer)
            os.close(self._reader)

    def _wait_in_foreground(self) -> None:
        """
        In the foreground process, print the daemon's messages. Exit with status 1 if it fails, else return to `twistd`.
        """
        if self._forker != (os.getpid(), threading.get_ident()):
            return
        os.close(self._writer)
        # Python would ignore a Ctrl-C in this hook, and the command would report success.
        with suppress(KeyboardInterrupt):
            if not self._has_failed():
                return
        os._exit(1)

    def _has_failed(self) -> bool:
        stage = "forking"
        with open(self._reader, "rb", buffering=0) as pipe:
            while stage != "over":
                if stage in ("restoring", "failed") and not select.select([pipe], [], [], RESTORE_WAIT_S)[0]:
                    if stage == "restoring":
                        _show("the server is still restoring its snapshot; `raftctl health` shows when it is ready")
                    return stage == "failed"
                if not (line := pipe.readline()):
                    if stage in ("starting", "restoring"):
                        _show("the server died while it started; see its log, or run `twistd -n`")
                    # twistd reports its own errors, such as a pid file that it can't write.
                    return stage != "forking"
                stage, text = json.loads(line)
                if text:
                    _show(text)
        return False


def _show(text: str) -> None:
    # twistd has redirected `sys.stderr` to the log.
    with suppress(OSError):
        os.write(2, f"{text}\n".encode(errors="backslashreplace"))
