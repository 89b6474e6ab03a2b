"""A plugin's machine with a digest that counts at most 100."""

from tests.support.tills import plain_hashed


class Till(plain_hashed.Till):
    most = 100
