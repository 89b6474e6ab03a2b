"""
`stale`, which lets one server answer a query from its own state. See `txraft.node.requests.stale` for the rules.

A stale query is a copy of the query's function, tagged with the maximum age. So it is encoded and decoded like the
original, and only the code that sends a call reads `max_age_ms`.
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
from txraft.util.durations import max_age_ms_of

F = TypeVar("F", bound=Callable[..., Any])
Method = Callable[..., Any]


def stale(query: F, max_age: float | timedelta | None = None) -> F:
    """
    Return a query that one server answers from its own state, without asking the others.

        stale(flags.is_on, max_age=60)("search")                    # with `connect`
        await client.call(stale(Flags.is_on, max_age=60), "search")  # with other clients, and embedded servers

    It is faster than the ordinary query, and it works without a majority. But its result may miss the latest commands,
    even your own, and may be older than an earlier result. If a server can't answer, the client tries the others. After
    its timeout, the call raises `Unavailable`.

    :param query: what you would call without this function, or pass to `call`.
    :param max_age: a server answers only if it has heard from a leader within this many seconds, and has applied what
        was committed then. A leader must have heard from a majority. None means no limit. If `max_age` is below
        `max_election_timeout`, a server whose state is too old may run an ordinary query instead, which needs a
        majority.
    :raises TypeError: `query` is a command, or isn't a query at all.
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
    """Return the maximum age of a stale query, which is always positive. Return 0 for any other method."""
    return getattr(method, "txraft_max_age_ms", 0)


def require_not_stale(method: Method) -> None:
    """Raise `TypeError` if `method` is a stale query, because those can't be watched."""
    if max_age_ms(method):
        raise TypeError(f"a stale query can't be watched; pass {method.__qualname__} without `stale`")


@functools.cache
def with_bound(query: Method, bound_ms: int) -> Method:
    """
    Return a placeholder function that represents `query` as a stale query with the maximum age `bound_ms`.

    :raises TypeError: `query` isn't a query.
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
        f"{query!r} isn't a query; pass a query of the class, such as Bank.balance, or of an object from `connect`"
    )


def _milliseconds(max_age: object) -> int:
    exact = max_age_ms_of(max_age)
    # Each distinct bound has its own function and codecs, which are cached forever. Round down to three significant
    # digits, so that a program which computes its bounds creates only a few of them.
    step: int = 10 ** max(0, len(str(exact)) - 3)
    return exact - exact % step
