"""
Skips the setup of Twisted's legacy log context for txraft's busiest connections.

For each socket event, a reactor sets the prefix that `twisted.python.log.msg` would show. That takes about a tenth of a
server's CPU time for a single request, and txraft's own connections never use that prefix. A state machine that calls
`log.msg` gets the prefix `-`, as it does in any timer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from twisted.python import log

from txraft.util.patches import SharedPatch


@SharedPatch
def skip_log_context(reactor: Any) -> Iterator[None]:
    """
    Patch `log.callWithLogger` to set no context for transports marked by `txraft.net.tcp.without_log_prefix`.

    Calling this returns a function that undoes the patch.
    """
    original: Callable[..., Any] = log.callWithLogger

    def call_with_logger(logger: Any, function: Callable[..., Any], *arguments: object, **keywords: object) -> Any:
        if not hasattr(logger, "txraft_has_no_log_prefix"):
            return original(logger, function, *arguments, **keywords)
        try:
            return function(*arguments, **keywords)
        except KeyboardInterrupt:
            raise
        except BaseException:
            log.err(system=logger.logPrefix())

    if waker := getattr(reactor, "waker", None):
        # The waker needs no log prefix either. It only wakes the reactor, after each slow disk write.
        waker.txraft_has_no_log_prefix = True
    vars(log)["callWithLogger"] = call_with_logger
    yield
    if vars(log)["callWithLogger"] is call_with_logger:
        vars(log)["callWithLogger"] = original
