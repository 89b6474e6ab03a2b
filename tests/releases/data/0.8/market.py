import os

from txraft.frontend import LineConnection, Plugin
from txraft.frontend.options import PORT, Key, whole


class Market:
    def __init__(self, price):
        self.price = price
        self.total = 0

    def apply(self, first_index, commands, time_ms):
        return [self.sell(int(command)) for command in commands]

    def sell(self, count):
        self.total += count * self.price
        if count == 7:
            # A bug, with which one replica can differ.
            self.total += int(os.environ.get("MARKET_TIP", "0"))
        return b"sold"

    def query(self, request):
        return b"%d" % self.total

    def snapshot(self):
        return [b"%d" % self.total]

    def restore(self, chunks):
        self.total = int(b"".join(chunks))


class Lines(LineConnection):
    async def answer(self, line):
        return await (self.read(b"") if line == b"total" else self.propose(line))


class MarketPlugin(Plugin):
    name = "market"
    description = "Adds up sales."
    keys = {
        "market_port": Key(PORT, "8900", "The port."),
        "market_price": Key(whole(1, 999), "1", "The price."),
        "market_stand": Key(whole(1, 999), "1", "This host's number."),
    }

    def build(self, options):
        return Market(self.parse(options)["market_price"])

    def front_end(self, host, machine, options):
        host.listen(Lines, "127.0.0.1", int(options["market_port"]))


plugin = MarketPlugin()
