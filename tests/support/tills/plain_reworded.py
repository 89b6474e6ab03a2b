"""A plugin's machine that does the same as the first one, and notes each call of `restore`."""

from tests.support.tills import plain


class Till(plain.Till):
    restores = 0

    def restore(self, chunks):
        self.restores += 1
        super().restore(chunks)
