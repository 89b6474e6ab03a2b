"""Keeps the old names of arguments working. See docs/promises.md."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, TypeVar

_T = TypeVar("_T", bound=Callable[..., Any])


def also_takes(**new_names: str) -> Callable[[_T], _T]:
    """
    Decorate a function or a class so that it also accepts keyword arguments under their names from an earlier release.

    :param new_names: the current name for each old one.
    """

    def decorate(target: Any) -> Any:
        if isinstance(target, type):
            target.__init__ = decorate(target.__init__)  # type: ignore[misc]
            return target

        @functools.wraps(target)
        def call(*arguments: Any, **keywords: Any) -> Any:
            old = {new: keywords.pop(name) for name, new in new_names.items() if name in keywords}
            return target(*arguments, **old, **keywords)

        call.new_names = new_names  # type: ignore[attr-defined]
        return call

    return decorate
