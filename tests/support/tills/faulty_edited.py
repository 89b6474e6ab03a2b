"""Different code with the same behaviour and version."""

from tests.support.tills import faulty_timed


class Till(faulty_timed.Till):
    def change(self, kind: int, key: int) -> None:
        super().change(kind, key)
