"""A plugin's machine that counts at most 100."""

from tests.support.tills import plain


class Till(plain.Till):
    most = 100
