"""A class with a slow command, for real servers."""

import time

from txraft import Machine, command, query


class Mill(Machine):
    done: list[int]

    @command
    def grind(self, number: int) -> None:
        time.sleep(0.02)
        self.done.append(number)

    @query
    def ground(self) -> list[int]:
        return self.done
