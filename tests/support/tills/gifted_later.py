"""`gifted` with a higher version."""

from tests.support.tills import gifted


class Till(gifted.Till):
    version = 2
