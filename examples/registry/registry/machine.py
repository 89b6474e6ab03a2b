from collections.abc import Callable, Sequence

from zope.interface import implementer

from registry.leases_pb2 import Claim, Lease, State
from txraft.interfaces import IComparedMachine, IStateMachine

MAX_SECONDS = 3600


@implementer(IStateMachine, IComparedMachine)
class Registry:
    digest_method = "1"

    def __init__(self) -> None:
        self.leases: dict[str, Lease] = {}

    def apply(self, first_index: int, commands: Sequence[bytes], time_ms: int) -> list[Lease]:
        return [self.claim(Claim.FromString(command), time_ms) for command in commands]

    def claim(self, claim: Claim, time_ms: int) -> Lease:
        """Return the new lease, or the lease of another owner that prevents it."""
        held = self.leases.get(claim.name)
        if held is not None and held.owner != claim.owner and held.expires_ms > time_ms:
            return held
        lease = Lease(owner=claim.owner, expires_ms=time_ms + 1000 * min(claim.seconds, MAX_SECONDS))
        if claim.seconds:
            self.leases[claim.name] = lease
        else:
            self.leases.pop(claim.name, None)
        return lease

    def query(self, request: bytes) -> Lease | None:
        """Return the last lease of a name, which may have expired, or None."""
        return self.leases.get(request.decode())

    def snapshot(self) -> list[bytes]:
        return [State(leases=self.leases).SerializeToString(deterministic=True)]

    def restore(self, chunks: Sequence[bytes]) -> None:
        self.leases = dict(State.FromString(b"".join(chunks)).leases)

    def digest(self, progress: Callable[[int], None]) -> dict[str, bytes]:
        progress(len(self.leases))
        rows = sorted((name, lease.owner, lease.expires_ms) for name, lease in self.leases.items())
        return {"leases": ascii(rows).encode()}
