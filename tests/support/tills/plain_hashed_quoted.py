"""`quoted` as a plugin's machine, with a digest."""

from tests.support.tills import plain_hashed, plain_quoted


class Till(plain_quoted.Till, plain_hashed.Till):
    pass
