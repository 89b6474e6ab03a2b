"""
Packs: batches of one client's calls that share one log entry, one sequence number in the session, and one answer.

Most of a short call's cost is overhead: its log entry, its record in the session and its answer. The calls of a pack
share that cost. Each call still runs like a separate command, with its own outcome, random numbers and transaction.

A pack is the prefix `PACK`, followed by a msgpack array of the encoded calls. Its answer is a msgpack array of their
outcomes. An outcome that is too long for the session is replaced by `NOT_KEPT` and a message.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from txraft.typed.calls.prefixes import PACK

NOT_KEPT = b"~"
MAX_OUTCOME_BYTES = (64 << 10) - 5
"""
The maximum size of an outcome that a session stores, the same as for a call outside a pack.

All servers must agree on this limit, so never change it.
"""
_TOO_LONG = NOT_KEPT + b"the command was carried out, but a result that takes more than 65536 bytes cannot be kept"

MAX_PACK_CALLS = 128
MAX_PACK_BYTES = 64 << 10
MAX_PACK_US = 2000
"""
The target limit for the total run time of a pack's calls, in microseconds.

A server applies a pack without yielding, which delays heartbeats. This is a fifth of the default `apply_slice_ms`.
"""

OVERHEAD_BYTES = 5
"""The maximum encoding overhead of a pack's header, and also of each call in the pack."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[bytes]).decode


def encode_pack(calls: Sequence[bytes]) -> bytes:
    """Join encoded calls into a pack: a single command, which takes one log entry."""
    return PACK + _encode(calls)


def calls_in(command: bytes) -> list[bytes]:
    """Split a batched command (a pack) into its calls. Empty if it isn't a pack of at most `MAX_PACK_CALLS` calls."""
    calls = _items(command[len(PACK) :]) if command.startswith(PACK) else []
    return calls if len(calls) <= MAX_PACK_CALLS else []


def encode_outcomes(outcomes: Sequence[bytes]) -> bytes:
    """
    Join the outcomes of a batch of calls (a pack) into one answer, replacing each oversized outcome with an error.

    The size limit applies to each outcome separately, so a long one can't make the other calls lose theirs.
    """
    if max(map(len, outcomes), default=0) > MAX_OUTCOME_BYTES:
        outcomes = [each if len(each) <= MAX_OUTCOME_BYTES else _TOO_LONG for each in outcomes]
    return _encode(outcomes)


def outcomes_in(answer: bytes) -> list[bytes]:
    """Split the answer to a batch of calls (a pack) into one outcome per call. Return [] if it isn't such an answer."""
    return _items(answer)


def _items(data: bytes) -> list[bytes]:
    try:
        return _decode(data)
    except ValueError:
        return []
