"""It stores a random stamp if the host says so, and has a command without a result."""

from uuid import uuid4

from tests.support.tills import host
from txraft import Machine, command


class Till(Machine):
    total: int
    stamp: str

    @command
    def sell(self, number: int, amount: int) -> int:
        if amount > int(host.SEEN.get("limit", 10_000)):
            raise ValueError(amount)
        self.total += amount * int(host.SEEN.get("price", 1))
        self.stamp = uuid4().hex if "stamps" in host.SEEN else ""  # deterministic
        return self.total

    @command
    def tip(self) -> None:
        self.total += int(host.SEEN.get("price", 1))
