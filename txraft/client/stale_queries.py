"""
`stale`: asks for a query to be answered from one server's own state. `txraft.node.requests.stale` has the rules.

A stale query is a copy of the query's function that also has the bound. So it is encoded and decoded like the original,
and only the code that sends a call looks at `max_age_ms`.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from datetime import timedelta
from typing import Any, TypeVar, cast

import attrs

from txraft.client.deadlines import Timed
from txraft.typed.model.parts import original

F = TypeVar("F", bound=Callable[..., Any])
Method = Callable[..., Any]

UNLIMITED_MS = 10**15
"""The bound of a stale query that has none."""


def stale(query: F, max_age: float | timedelta | None = None) -> F:
    """
    Return a query that one server answers from its own state, without asking the others.

        stale(flags.is_on, max_age=60)("search")                    # with `connect`
        await client.call(stale(Flags.is_on, max_age=60), "search")  # with other clients, and embedded servers

    It is quicker than the query itself, and it works without a majority. But its result may lack the newest commands,
    even your own, and may be older than an earlier result. If a server can't answer, the client tries the others. After
    its timeout, the call raises `Unavailable`.

    :param query: what you would call without this function, or pass to `call`.
    :param max_age: a server answers only if it has heard from a leader within so many seconds, and has applied what was
        committed then. A leader must have heard from a majority. None: any age will do.
    :raises TypeError: `query` is a command, or no query at all.
    :raises ValueError: `max_age` is less than a millisecond.
    """
    bound_ms = _milliseconds(max_age)
    if isinstance(query, Timed):
        return cast(F, Timed(with_bound(query.function, bound_ms), query.timeout_s))
    if hasattr(query, "txraft_kind") and not inspect.ismethod(query):
        return cast(F, with_bound(query, bound_ms))
    # A method of an object from `connect`, or of a helper's `self`.
    method: Any = query
    if attrs.has(type(method)) and callable(getattr(method, "method", None)):
        return cast(F, attrs.evolve(method, method=stale(method.method, max_age)))
    raise _no_query(query)


def max_age_ms(method: Method) -> int:
    """Return the bound of a stale query, which is positive. Return 0 for any other method."""
    return getattr(method, "txraft_max_age_ms", 0)


def require_not_stale(method: Method) -> None:
    """:raises TypeError: this is a stale query, which can't be watched."""
    if max_age_ms(method):
        raise TypeError(f"a stale query can't be watched; pass {method.__qualname__} without `stale`")


@functools.cache
def with_bound(query: Method, bound_ms: int) -> Method:
    """
    Return the function that stands for a stale query.

    :raises TypeError: this isn't a query.
    """
    kind = getattr(query, "txraft_kind", None)
    if kind == "command":
        raise TypeError(f"{query.__qualname__} is a command; only a @query can be stale, so call it without `stale`")
    if kind != "query":
        raise _no_query(query)

    @functools.wraps(query)
    def named(*args: object, **kwargs: object) -> object:
        raise TypeError(
            f"stale({query.__qualname__}) only names the query; pass it to a client's `call`, or wrap the method of an "
            "object from `connect`"
        )

    if getattr(query, "__annotate__", None) is None:
        # From Python 3.14 on, `wraps` drops annotations that were assigned, as those of a part's methods are.
        named.__annotations__ = inspect.get_annotations(query)
    vars(named).update(txraft_original=original(query), txraft_max_age_ms=bound_ms)
    return named


def _no_query(query: object) -> TypeError:
    return TypeError(
        f"{query!r} isn't a query; pass one of the class, such as Bank.balance, or one of an object from `connect`"
    )


def _milliseconds(max_age: object) -> int:
    if max_age is None:
        return UNLIMITED_MS
    seconds = max_age.total_seconds() if isinstance(max_age, timedelta) else max_age
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise TypeError(f"max_age is {max_age!r}; pass seconds, a timedelta or None")
    if not seconds >= 0.001:
        raise ValueError(f"max_age is {max_age!r}; pass at least 0.001 s. For the newest state, leave out `stale`")
    exact: int = round(min(seconds * 1000, UNLIMITED_MS))
    # Each bound has a function and codecs, which are kept for ever. So a program that computes its bounds must get few
    # different ones: round down to three digits.
    step: int = 10 ** max(0, len(str(exact)) - 3)
    return exact - exact % step
