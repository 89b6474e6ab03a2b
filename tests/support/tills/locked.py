"""The first code with locks."""

from tests.support.tills import first
from txraft.parts import Locks


class Till(first.Till):
    locks: Locks
