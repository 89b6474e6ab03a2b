"""Finds a record's `field(init=False)` fields. A Python caller doesn't pass them, so JSON may omit them too."""

from __future__ import annotations

import functools
from typing import Any

from txraft.typed.values.generics import class_of
from txraft.typed.values.records import field_types
from txraft.util.fields import fields_of, post_init_of


@functools.cache
def computed_fields(annotation: Any) -> frozenset[str]:
    """
    Return the names of a record's fields that have `init=False` and no default, and so are set by `__post_init__`.
    """
    kind = class_of(annotation)
    return frozenset(each.name for each in fields_of(kind) if each.is_computed and post_init_of(kind))


annotations_of = functools.cache(field_types)
