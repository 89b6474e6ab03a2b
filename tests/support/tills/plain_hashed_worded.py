"""A plugin's machine with a digest, which computes the same state as `plain_hashed`, but different results."""

from tests.support.tills import plain_hashed


class Till(plain_hashed.Till):
    def sell(self, number, amount):
        return f"total {super().sell(number, amount)}"
