"""It stores and returns the price of each sale, which comes from the host. A host can also ask for a random stamp."""

from uuid import uuid4

from tests.support.tills import host
from txraft import Machine, command


def price_of(amount):
    if amount > int(host.SEEN.get("limit", 10_000)):
        raise ValueError(amount)
    return amount * int(host.SEEN.get("price", 1))


class Till(Machine):
    receipts: dict[int, int]
    stamp: str

    @command
    def sell(self, number: int, amount: int) -> int:
        self.receipts[number] = price_of(amount)
        if amount and "stamps" in host.SEEN:
            self.stamp = uuid4().hex  # deterministic
        return self.receipts[number]
