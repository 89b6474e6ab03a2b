"""
Replaces the random values that a part in a class body has drawn, as in `signer: Signer = Signer(bits=256)`.

That object is built at the import, with a public seed. Each machine gets a copy of it, so `__init__` must run again
before the copy can become a cluster's state.
"""

from __future__ import annotations

import copy
from typing import Any

from txraft.typed.model.machine import ARGUMENTS, Machine, Unsaved, attributes_of, part_types
from txraft.typed.model.scope import drawing_from, entered
from txraft.typed.snapshots.digest import digest_of
from txraft.typed.snapshots.initial import copies_of_state
from txraft.typed.values.encoding import Codec


def redraw(part: Machine, kind: Any) -> None:
    """
    Give the copy `part` the values that its `__init__` draws in the running `Scope`.

    An attribute that the user's code changed after `__init__` stays as it is. `kind` is the part's annotation.
    """
    args, kwargs = vars(part).get(ARGUMENTS, Unsaved()).value or ((), {})
    with entered(drawing_from(None)):
        public = type(part)(*args, **kwargs)
    _replace_unchanged(part, public, type(part)(*args, **kwargs), kind)


def _digest(value: object) -> bytes:
    return digest_of(value, lambda count: None)


def _replace_unchanged(part: Machine, before: Machine, after: Machine, kind: Any) -> None:
    whole = copies_of_state(after, kind)
    for name, each in attributes_of(kind, is_part=True).items():
        own, old = vars(part)[name], vars(before)[name]
        encode = _digest if id(vars(after)[name]) in whole else Codec(each).encode
        # A record may have no `__eq__`, and the encoding of a set depends on its order.
        if own == old or encode(own) == encode(old):
            vars(part)[name] = copy.deepcopy(vars(after)[name], {**whole})
    for name, inner in part_types(kind).items():
        _replace_unchanged(vars(part)[name], vars(before)[name], vars(after)[name], inner)
