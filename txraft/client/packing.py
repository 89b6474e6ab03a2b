"""
Batch a client's commands into packs, and split packs again. `txraft.typed.calls.packs` defines the format.

Once the server has sent `Costs`, commands that are queued together are sent as a pack. This is transparent to drivers:
each call keeps its own id, deadline and outcome.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import repeat
from math import inf

import attrs

from txraft.client.calls import COMMAND, PendingCall
from txraft.typed.calls import packs
from txraft.typed.calls.methods import name_of_call
from txraft.typed.calls.wire import Pack, Welcome

exhaust: Callable[[Iterable[object]], None] = deque[object](maxlen=0).extend
"""Exhausts an iterator, much faster than a loop."""


@attrs.define
class CallCosts:
    """
    The server's estimates of how long each method's calls take, in microseconds.

    :ivar by_start: a cache of `by_name`, keyed by a call's leading bytes up to the end of its name, which avoids
        decoding.
    """

    by_name: dict[str, int]
    by_start: dict[bytes, float] = attrs.field(factory=dict)

    def first_of(self, calls: Iterable[PendingCall], max_bytes: int, timeout_s: float) -> list[PendingCall]:
        """
        Return the longest prefix of `calls` that fits into one pack. All must share one timeout, as a pack is withdrawn
        whole.
        """
        members, by_start = [], self.by_start
        start, call_us = b"/", inf
        left_us: float = packs.MAX_PACK_US
        overhead = packs.OVERHEAD_BYTES
        left_bytes = max_bytes - overhead
        for call in calls:
            # A call that already has a sequence number may be in the log, so it must keep that number.
            if call.session is not None or call.is_over or call.is_alone or call.timeout_s != timeout_s:
                break
            body = call.body
            if not body.startswith(start):
                # Skip the headers of the array and of the name, in which a length byte can look like a slash.
                start = body[: body.find(b"/", 3) + 1]
                call_us = by_start.get(start) or by_start.setdefault(start, self._of(body))
            left_us -= call_us
            left_bytes -= len(body) + overhead
            if left_us < 0 or left_bytes < 0:
                break
            members.append(call)
        return members

    def _of(self, body: bytes) -> float:
        """Return the estimated duration of an encoded call in microseconds; infinite if its method has never run."""
        try:
            return self.by_name.get(name_of_call(body), inf)
        except ValueError:
            return inf


def make_pack(pack_id: int, members: Sequence[PendingCall]) -> PendingCall:
    """Create a pack of these commands, and link each of them to it."""
    body = packs.encode_pack([call.body for call in members])
    pack = PendingCall(pack_id, COMMAND, body, inf, is_alone=True, members=members, wanted=len(members))
    # Link them in one step, which Ctrl-C can't interrupt. A member without the link would be sent twice.
    exhaust(map(setattr, members, repeat("pack"), repeat(pack)))
    return pack


def must_unpack(pack: PendingCall, welcome: Welcome) -> bool:
    """
    Return whether a pack must be split before it is sent, because it is too large or has abandoned calls.

    A pack that may already be in the log is never split. It is resent byte for byte, including its abandoned calls,
    whose callers were told that the outcome is unknown. In any other pack, those callers were told that nothing was
    done.
    """
    is_unfit = pack.wanted < len(pack.members) or len(pack.body) > welcome.max_command_bytes
    return is_unfit and not pack.may_have_run


def rest_of(pack: PendingCall, request_id: int) -> Pack:
    """
    Return a request with only those calls of a sent pack that are still wanted.

    It reuses the pack's sequence number, so if the original pack runs after all, the session suppresses this one.
    """
    assert pack.session is not None
    body = packs.encode_pack([call.body for call in pack.members if not call.is_over])
    return Pack(request_id, pack.session.id, pack.sequence, pack.session.lowest, body)


def unpack(pack: PendingCall) -> Sequence[PendingCall]:
    """Dissolve a pack, and return its calls."""
    members = pack.members
    close_pack(pack)
    for call in members:
        call.pack = None
    return members


def close_pack(pack: PendingCall) -> None:
    """Mark a pack as finished, and release its sequence number in the session."""
    # Clearing the members breaks the reference cycle, which would otherwise wait for the garbage collector.
    pack.is_over, pack.members = True, ()
    if pack.session is not None:
        pack.session.unanswered.pop(pack.sequence, None)
