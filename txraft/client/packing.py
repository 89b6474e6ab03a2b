"""
Which commands a client sends as one pack, and when it takes a pack apart. `txraft.typed.calls.packs` has the format.

Commands that wait together travel as a pack, once the server has sent `Costs`. Drivers don't notice that: each call
keeps its id, its deadline and its outcome.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import repeat
from math import inf

import attrs

from txraft.client.calls import COMMAND, Call
from txraft.typed.calls import packs
from txraft.typed.calls.methods import name_of_call
from txraft.typed.calls.wire import Pack, Welcome

exhaust: Callable[[Iterable[object]], None] = deque[object](maxlen=0).extend
"""Exhausts an iterator, much faster than a loop."""


@attrs.define
class CallCosts:
    """
    How long a server expects calls to take, in microseconds.

    :ivar by_start: the same as `by_name`, by the bytes of a call up to the end of the name. Those are quicker to get.
    """

    by_name: dict[str, int]
    by_start: dict[bytes, float] = attrs.field(factory=dict)

    def first_of(self, calls: Iterable[Call], max_bytes: int, timeout_s: float) -> list[Call]:
        """Return as many of the first calls as may be in one pack. It is withdrawn whole, so it has one timeout."""
        members, by_start = [], self.by_start
        start, call_us = b"/", inf
        left_us: float = packs.MAX_PACK_US
        overhead = packs.OVERHEAD_BYTES
        left_bytes = max_bytes - overhead
        for call in calls:
            # A call that has a place in a session may be in the log, so it must keep that place.
            if call.session is not None or call.is_over or call.is_alone or call.timeout_s != timeout_s:
                break
            body = call.body
            if not body.startswith(start):
                # Not in the headers of the array and the name, where a length can look like a slash.
                start = body[: body.find(b"/", 3) + 1]
                call_us = by_start.get(start) or by_start.setdefault(start, self._of(body))
            left_us -= call_us
            left_bytes -= len(body) + overhead
            if left_us < 0 or left_bytes < 0:
                break
            members.append(call)
        return members

    def _of(self, body: bytes) -> float:
        """A method that has never run may take any time."""
        try:
            return self.by_name.get(name_of_call(body), inf)
        except ValueError:
            return inf


def make_pack(pack_id: int, members: Sequence[Call]) -> Call:
    """Return a new pack, in which these commands travel from now on."""
    body = packs.encode_pack([call.body for call in members])
    pack = Call(pack_id, COMMAND, body, inf, is_alone=True, members=members, wanted=len(members))
    # In one step, which Ctrl-C can't interrupt. A member that didn't know its pack would be sent twice.
    exhaust(map(setattr, members, repeat("pack"), repeat(pack)))
    return pack


def must_unpack(pack: Call, welcome: Welcome) -> bool:
    """
    Whether the calls of a pack must be sent without it.

    A pack that may be in the log is repeated byte for byte, also with the calls that nobody waits for. Their callers
    know that the outcome is unknown. In any other pack, such a caller was told that nothing was done.
    """
    is_unfit = pack.wanted < len(pack.members) or len(pack.body) > welcome.max_command_bytes
    return is_unfit and not pack.may_have_run


def rest_of(pack: Call, request_id: int) -> Pack:
    """
    Return a request with the calls of a sent pack that are still wanted.

    It has the pack's sequence. So if the whole pack runs after all, the session keeps this one from running, too.
    """
    assert pack.session is not None
    body = packs.encode_pack([call.body for call in pack.members if not call.is_over])
    return Pack(request_id, pack.session.id, pack.sequence, pack.session.lowest, body)


def unpack(pack: Call) -> Sequence[Call]:
    """End a pack, and return its calls."""
    members = pack.members
    close_pack(pack)
    for call in members:
        call.pack = None
    return members


def close_pack(pack: Call) -> None:
    """End a pack, and free its place in the session."""
    # Without its members, the pack is in no cycle that would wait for the garbage collector.
    pack.is_over, pack.members = True, ()
    if pack.session is not None:
        pack.session.unanswered.pop(pack.sequence, None)
