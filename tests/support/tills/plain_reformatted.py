"""A plugin's machine with the same digest, and with snapshots that the earlier code can't read."""

from tests.support.tills import plain_hashed


class Till(plain_hashed.Till):
    def snapshot(self):
        return [b"v2", *super().snapshot()]

    def restore(self, chunks):
        super().restore([b"".join(chunks).removeprefix(b"v2")])
