"""`quoted` as a plugin's machine, without digests."""

from tests.support.tills import host, plain


class Till(plain.Till):
    def sell(self, number, amount):
        return self.receipts.setdefault(number, amount * int(host.SEEN.get("price", 1)))
