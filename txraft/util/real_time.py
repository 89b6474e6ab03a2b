"""
The real clock and date classes, unaffected by freezegun. A program's tests may run txraft under `freeze_time`.

freezegun replaces `time.monotonic`, `date` and `datetime` in the globals of all modules, so this module hides them in
wrappers. That also works if it is first imported while time is frozen.
"""

import datetime
import sys
import time
from collections.abc import Callable
from functools import partial
from types import FunctionType, SimpleNamespace
from typing import TYPE_CHECKING, Any, TypeVar, cast

__all__ = ["dt", "is_fake", "monotonic", "real_class"]

T = TypeVar("T")


def is_fake(thing: object) -> bool:
    """Return whether a class or a function is one of freezegun's replacements."""
    return isinstance(thing, type | FunctionType) and thing.__module__ == "freezegun.api"


def real_class(kind: T) -> T:
    """Return `date` for `FakeDate`, `datetime` for `FakeDatetime`, and any other annotation unchanged."""
    return cast(T, cast(Any, kind).__bases__[0]) if is_fake(kind) else kind


monotonic: Callable[[], float] = partial(
    sys.modules["freezegun.api"].real_monotonic if is_fake(time.monotonic) else time.monotonic
)

if TYPE_CHECKING:
    import datetime as dt
else:
    dt = SimpleNamespace(**{name: real_class(getattr(datetime, name)) for name in datetime.__all__})
