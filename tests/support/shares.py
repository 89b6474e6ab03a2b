"""A class with a feed in which some events can't be converted to JSON."""

import pydantic

from txraft import Machine, command
from txraft.parts import Feed


class Share(pydantic.BaseModel):
    parts: int

    @pydantic.computed_field
    def size(self) -> float:
        return 1 / self.parts


class Shares(Machine):
    shares: Feed[Share]

    @command
    def divide(self, parts: list[int]) -> None:
        for each in parts:
            self.shares.append(Share(parts=each))
