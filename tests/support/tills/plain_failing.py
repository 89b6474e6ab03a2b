"""A plugin's machine that counts at most 1000, and raises at the second sale."""

from tests.support.tills import plain_capped


class Till(plain_capped.Till):
    def sell(self, number, amount):
        if number == 1:
            raise KeyError("a customer's secret")
        return super().sell(number, amount)
