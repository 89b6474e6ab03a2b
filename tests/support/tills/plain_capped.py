"""A plugin's machine that counts at most 1000."""

from tests.support.tills import plain


class Till(plain.Till):
    most = 1000
