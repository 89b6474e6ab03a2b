"""Its timer fails, too, and some of its results can't be encoded."""

from tests.support.tills import faulty


class Till(faulty.Till):
    HAS_BUGS = True
