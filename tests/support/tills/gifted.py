"""`listing` with a subclass of its record. It has the same version, so the cluster's schema doesn't list `Gift`."""

from dataclasses import dataclass

from tests.support.tills import listing
from txraft import command


@dataclass
class Gift(listing.Sale):
    wrapping: str = "paper"


class Till(listing.Till):
    @command
    def sell(self, number: int, amount: int) -> int:
        total = super().sell(number, amount)
        self.sales[-1] = Gift(number)
        return total
