"""
Default implementations of the members that were added to `ITransport` and `ILogStore` after the first release.

A program's own implementation of these interfaces keeps working, without the features that need a newer member. Every
new member must get a default here; `tests/releases/test_own_classes.py` checks that.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeVar, cast

from twisted.internet.defer import Deferred, succeed

from txraft.core.levels import Level
from txraft.seams import Timing

_T = TypeVar("_T")


class TransportDefaults:
    """
    Defaults for a transport that knows only its peers' identities. Followers then redirect clients instead of
    forwarding.
    """

    is_disowned = False

    def watch_claims(self, claimed: Callable[[str], None]) -> None:
        pass

    def set_history(
        self,
        start: tuple[int, int] | None,
        acknowledged: Callable[[str, int], tuple[int, int]],
        outdated: Callable[[str], None],
    ) -> None:
        pass

    def set_timing(self, timing: Timing) -> None:
        pass

    def require_level(self, level: Level) -> None:
        pass

    def takes_requests(self, server_id: str) -> bool | None:
        return False

    def timings(self) -> Mapping[str, Timing]:
        return {}


class LogStoreDefaults:
    """Defaults for an older `ILogStore`. They assume that the disk is never full, and that files are never deleted."""

    full = ""

    def wait(self) -> None:
        pass

    def find_room(self) -> None:
        pass

    def bar(self, reason: str) -> Deferred[None]:
        return succeed(None)

    def note_served(self, index: int) -> Deferred[None]:
        return succeed(None)

    def restore_files(self) -> Deferred[bool]:
        return succeed(False)


def with_defaults(provider: _T, defaults: object) -> _T:
    """Return `provider` itself if it has all members of `defaults`, else a proxy that adds the missing ones."""
    names = (name for name in vars(type(defaults)) if not name.startswith("_"))
    # Check the class first, because a property may only work after the provider has started.
    if all(hasattr(type(provider), name) or hasattr(provider, name) for name in names):
        return provider
    return cast(_T, _Completed(provider, defaults))


class _Completed:
    def __init__(self, provider: object, defaults: object) -> None:
        self._provider, self._defaults = provider, defaults

    def __getattr__(self, name: str) -> Any:
        try:
            return getattr(self._provider, name)
        except AttributeError:
            if not hasattr(self._defaults, name):
                raise
            return getattr(self._defaults, name)
