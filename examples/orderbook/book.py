"""A limit order book with price-time priority. This module knows nothing of txraft, which replicates it unchanged."""

from collections import deque

from sortedcontainers import SortedDict


class Order:
    """An order that trades at any price. Whatever it can't trade immediately is discarded."""

    __slots__ = "id", "remaining"

    def __init__(self, id, quantity):
        if quantity <= 0:
            raise ValueError(f"the quantity {quantity} is not positive")
        self.id = id
        self.remaining = quantity

    def accepts(self, level):
        return True


class LimitOrder(Order):
    """An order that trades at its price or a better one. The rest of it waits in the book."""

    __slots__ = "level", "price"

    def __init__(self, id, quantity, price):
        super().__init__(id, quantity)
        if price <= 0:
            raise ValueError(f"the price {price} is not positive")
        self.price = price
        self.level = None

    def accepts(self, level):
        return level.side.rank(level.price) <= level.side.rank(self.price)


class Level:
    """The waiting orders of one side at one price, oldest first."""

    def __init__(self, side, price):
        self.side = side
        self.price = price
        self.orders = deque()


class Side:
    """The price levels of the buyers or the sellers. A subclass defines `rank`, which is lowest for the best price."""

    def __init__(self):
        self.levels = SortedDict()

    def best(self):
        return self.levels.peekitem(0)[1] if self.levels else None

    def add(self, order):
        rank = self.rank(order.price)
        if rank not in self.levels:
            self.levels[rank] = Level(self, order.price)
        order.level = self.levels[rank]
        order.level.orders.append(order)

    def remove(self, order):
        order.level.orders.remove(order)
        if not order.level.orders:
            del self.levels[self.rank(order.price)]

    def depth(self, count):
        """Return the price and the total quantity of the `count` best levels."""
        levels = self.levels.values()[:count]
        return [(level.price, sum(order.remaining for order in level.orders)) for level in levels]


class Bids(Side):
    def rank(self, price):
        return -price


class Asks(Side):
    def rank(self, price):
        return price


class Book:
    """Matches buyers with sellers. A trade is a tuple of the waiting order's id, the price and the quantity."""

    def __init__(self):
        self.bids = Bids()
        self.asks = Asks()
        self.waiting = {}
        self.recent_trades = deque(maxlen=100)
        self.last_id = 0

    def place(self, is_buy, quantity, price=None):
        """Place an order, and return its id and its trades. Without a price, it is a market order."""
        self.last_id += 1
        order = Order(self.last_id, quantity) if price is None else LimitOrder(self.last_id, quantity, price)
        own, other = (self.bids, self.asks) if is_buy else (self.asks, self.bids)
        trades = []
        while order.remaining and (level := other.best()) and order.accepts(level):
            trades.append(self._trade(order, level.orders[0]))
        if order.remaining and price is not None:
            own.add(order)
            self.waiting[order.id] = order
        self.recent_trades.extend(trades)
        return order.id, trades

    def cancel(self, id):
        """Remove a waiting order, and return its remaining quantity."""
        if id not in self.waiting:
            raise ValueError(f"order {id} is not waiting")
        order = self.waiting.pop(id)
        order.level.side.remove(order)
        return order.remaining

    def _trade(self, order, waiting):
        quantity = min(order.remaining, waiting.remaining)
        order.remaining -= quantity
        waiting.remaining -= quantity
        if not waiting.remaining:
            self.cancel(waiting.id)
        return waiting.id, waiting.price, quantity
