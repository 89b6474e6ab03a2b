"""The first code as a plugin's machine, without digests."""

import json

from zope.interface import implementer

from txraft.interfaces import IStateMachine


@implementer(IStateMachine)
class Till:
    version = 1
    most = 1_000_000

    def __init__(self):
        self.total, self.receipts = 0, {}

    def apply(self, first_index, commands, time_ms):
        return [self.sell(*json.loads(command)) for command in commands]

    def sell(self, number, amount):
        if number not in self.receipts:
            self.total = self.receipts[number] = self.total + min(amount, self.most)
        return self.receipts[number]

    def query(self, request):
        return self.total

    def snapshot(self):
        return [json.dumps([self.total, [*self.receipts.items()]]).encode()]

    def restore(self, chunks):
        self.total, receipts = json.loads(b"".join(chunks))
        self.receipts = dict(receipts)
