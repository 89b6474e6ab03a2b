"""A plugin's machine without a digest, which computes the same state as `plain`, but different results."""

from tests.support.tills import plain


class Till(plain.Till):
    def sell(self, number, amount):
        return f"total {super().sell(number, amount)}"
