"""The typed class of `sizing.py`: the shop of `deployments.py`, with a bug that makes one replica differ."""

from __future__ import annotations

from deployment_shop import Shop

from txraft import query


class FaultyShop(Shop):
    @query
    def damage(self) -> None:
        """Change one order, only on the server that answers."""
        self.orders[0].customer = "nobody"  # deterministic
