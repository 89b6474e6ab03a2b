"""
What SIGHUP and SIGUSR1 do to a server that runs in `twistd`. By default, both would end the process.

Both reopen the log file, because logrotate may have renamed it. SIGHUP also reloads raft.conf.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Mapping
from types import FrameType
from typing import Any

import attrs
from twisted.internet.defer import Deferred
from twisted.logger import ILogObserver, Logger

from txraft.config.keys import KEYS, Config
from txraft.errors import ConfigError
from txraft.server import logs

log = Logger()


class LogFile:
    """
    The file to which `twistd` logs.

    It replaces Twisted's class of this name, which has two gaps. That class doesn't append, so logrotate's
    `copytruncate` leaves a hole in the file. And if it can't open the new file, it has closed the old one already.

    :param owner: uid and gid of a new file; -1 for those of this process.
    :raises OSError: the file can't be opened.
    """

    def __init__(self, path: str, owner: tuple[int, int] = (-1, -1)) -> None:
        self.path = path
        is_new = not os.path.exists(path)
        self._file = open(path, "ab", buffering=0)  # noqa: SIM115  # open as long as the process
        if is_new:
            os.fchown(self._file.fileno(), *owner)

    def observer(self, log_format: str = "text", server_id: str = "") -> ILogObserver:
        """Return the observer that writes to this file."""
        return logs.observer(self._file, log_format, server_id)

    def reopen(self) -> None:
        """
        Write to the file that has this path now. It is created if it doesn't exist.

        :raises OSError: the file can't be opened. The log still goes to the old one.
        """
        with open(self.path, "ab", buffering=0) as new:
            os.dup2(new.fileno(), self._file.fileno(), inheritable=False)


def open_log(twistd: Mapping[str, Any]) -> LogFile | None:
    """
    Return the file to which `twistd` logs with these options, or None if it logs elsewhere.

    :raises OSError: the file can't be opened.
    """
    path = twistd["logfile"]
    if twistd["logger"] or twistd["syslog"] or path == "-" or (twistd["nodaemon"] and not path):
        return None
    # With --uid, the process changes its user later. It must still be able to reopen the file.
    uid, gid = (-1 if number is None else number for number in (twistd["uid"], twistd["gid"]))
    return LogFile(os.path.abspath(path or "twistd.log"), (uid, gid))


@attrs.define(eq=False)
class Reload:
    """
    Takes over the changes in raft.conf and in the files that it names.

    :param config: the configuration that is in force.
    :param read: reads the files again. Fires with the new `Config`, or fails with an `ExceptionGroup` of `ConfigError`.
    :param effects: what to do with the new `Config` for each key that needs no restart. May raise `ConfigError`.
    """

    _config: Config
    _read: Callable[[], Deferred[Config]]
    _effects: Mapping[str, Callable[[Config], None]]

    def __call__(self) -> Deferred[None]:
        """Log what was reloaded, and which changes need a restart. If raft.conf has an error, nothing changes."""
        done = Deferred.fromCoroutine(self._reload())
        return done.addErrback(lambda failure: log.failure("raft.conf was not reloaded", failure))

    async def _reload(self) -> None:
        try:
            new = await self._read()
        except ExceptionGroup as problems:
            for problem in problems.exceptions:
                log.error("raft.conf was not reloaded: {problem}", problem=str(problem))
        else:
            self._take(new)

    def _take(self, new: Config) -> None:
        reloaded = []
        for key, take_effect in self._effects.items():
            # A key that was removed needs a restart. Without its token, the admin port would be open to everybody.
            if getattr(new, key) is None:
                continue
            try:
                take_effect(new)
            except ConfigError as error:
                log.error("not reloaded: {problem}", problem=str(new.located(error)))
            else:
                reloaded.append(key)
                self._config = attrs.evolve(self._config, **{key: getattr(new, key)})
        log.info(
            "reloaded from {file}: {keys}", file=new.file or "the environment", keys=", ".join(reloaded) or "nothing"
        )
        pending = changed_keys(self._config, new)
        if pending:
            log.warn("restart this server to make these changes take effect: {keys}", keys=", ".join(pending))


def changed_keys(old: Config, new: Config) -> list[str]:
    """Return the keys with different values, in the order of raft.conf. Those of the state machine come last."""
    shared = [key for key in KEYS if getattr(old, key) != getattr(new, key)]
    own = old.machine_options.items() ^ new.machine_options.items()
    return [*shared, *sorted({key for key, _ in own})]


def handle_signals(reactor: Any, log_file: LogFile | None, reload: Callable[[], object]) -> None:
    """
    Install the handlers.

    :param log_file: None if the log goes to stdout, or elsewhere. Then there is nothing to reopen.
    """

    def reopen() -> None:
        if log_file is None:
            return
        try:
            log_file.reopen()
        except OSError as error:
            log.error("can't reopen the log, so it still goes to the old file: {problem}", problem=str(error))
        else:
            log.info("reopened {path}", path=log_file.path)

    def hang_up() -> None:
        reopen()
        reload()

    def install(number: int, handle: Callable[[], None]) -> None:
        def in_reactor(_number: int, _frame: FrameType | None) -> None:
            reactor.callFromThread(handle)

        signal.signal(number, in_reactor)

    install(signal.SIGHUP, hang_up)
    install(signal.SIGUSR1, reopen)
