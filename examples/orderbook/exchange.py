"""Replicates the order book in book.py. Only this class needs annotations, which describe the calls."""

from book import Book

from txraft import Machine, command, query

Trade = tuple[int, int, int]
Depth = list[tuple[int, int]]


class Exchange(Machine):
    book: Book = Book()

    @command
    def place(self, is_buy: bool, quantity: int, price: int | None = None) -> tuple[int, list[Trade]]:
        """Place an order, and return its id and its trades. Without a price, it is a market order."""
        return self.book.place(is_buy, quantity, price)

    @command
    def cancel(self, id: int) -> int:
        """Remove a waiting order, and return its remaining quantity."""
        return self.book.cancel(id)

    @query
    def depth(self, levels: int = 10) -> tuple[Depth, Depth]:
        """Return the best bids and asks, each as a price and a quantity."""
        return self.book.bids.depth(levels), self.book.asks.depth(levels)

    @query
    def recent_trades(self) -> list[Trade]:
        return list(self.book.recent_trades)
