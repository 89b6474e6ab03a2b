"""
Details of a `Database`'s errors that a command must not see yet, but that its caller may.

A command can catch an error and store its attributes, so a new attribute or message needs a new revision. The caller's
copy doesn't, because neither the state nor the result checksums depend on it. See `txraft.typed.model.revisions`.
"""

from __future__ import annotations

import weakref

from txraft.errors import ConstraintError, DatabaseError

NEEDS_VERSION = (
    "In a command of this cluster, {} needs a higher `version` of your class, which you deploy while all members run "
    "txraft 0.15 or later; see docs/parts.md#revisions"
)

_OURS = DatabaseError, ConstraintError  # A subclass may be the user's, and needn't be hashable.
_withheld: weakref.WeakKeyDictionary[BaseException, dict[str, object]] = weakref.WeakKeyDictionary()


def withhold(error: DatabaseError) -> None:
    """Remove an error's attributes and notes until `reveal` is called."""
    if type(error) in _OURS:
        _withheld[error], error.__dict__ = vars(error), {}


def reveal(error: BaseException) -> None:
    """Complete an exception that has ended a call, before it is encoded for the caller."""
    if type(error) in _OURS:
        error.__dict__ = _withheld.pop(error, {}) | vars(error)
    elif isinstance(error, AttributeError) and type(error.obj) is ConstraintError and error.obj in _withheld:
        error.add_note(NEEDS_VERSION.format("`ConstraintError.kind`"))
