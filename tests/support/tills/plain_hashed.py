"""A plugin's machine with a digest."""

from zope.interface import implementer

from tests.support.tills import plain
from txraft.interfaces import IComparedMachine


@implementer(IComparedMachine)
class Till(plain.Till):
    def digest(self, progress):
        return {"receipts": repr([*self.receipts.items()]).encode()}
