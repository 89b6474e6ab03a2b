"""Renders the commands in the log as a client would type them, for `raftctl log`."""

from __future__ import annotations

import re
from collections.abc import Sequence

from txraft.kv.store import entries
from txraft.kv.store.calls import Given
from txraft.kv.store.entries import Op, SetFlag
from txraft.kv.store.machine import CALLS

_KEYED = {Op.SET: "SET", Op.SET_NEW: "SETNX"}
_WITH_FIELDS = {Op.SET_MANY: "MSET", Op.DELETE: "DEL", Op.WATCH: "WATCH"}
_LIMITS = {Op.LIMIT: "kv_max_state_bytes", Op.MAX_STEPS: "kv_max_script_steps"}
_FLAGS = {SetFlag.IF_ABSENT: b"NX", SetFlag.IF_PRESENT: b"XX", SetFlag.RETURN_OLD: b"GET"}
_TRANSACTION = bytes([Op.TRANSACTION])
_PLAIN = re.compile(rb"[!#-&(-\[\]-~]+")


def spell(command: bytes) -> list[str]:
    """
    Render an encoded command as a list of texts: one, or for a transaction, MULTI, each write, and EXEC.

    The texts may contain control characters.

    :raises ValueError: the bytes aren't a valid command.
    """
    if command[:1] != _TRANSACTION:
        return [_spell_one(command)]
    requests = entries.unpack_transaction(command)[1]
    return ["MULTI", *(_spell_one(each) for is_command, each in requests if is_command), "EXEC"]


def _spell_one(command: bytes) -> str:
    name, arguments = _words(Op(int.from_bytes(command[:1])), command)
    return " ".join([name, *map(_quoted, arguments)])


def _words(op: Op, command: bytes) -> tuple[str, Sequence[bytes | int]]:
    if op in _KEYED:
        return _KEYED[op], entries.unpack_keyed(command)
    if op in _WITH_FIELDS:
        return _WITH_FIELDS[op], entries.unpack_fields(command)
    if op in _LIMITS:
        return f"limit {_LIMITS[op]} to", [entries.unpack_limit(command)]
    match op:
        case Op.SET_WITH:
            key, value, flags = entries.unpack_set_with(command)
            return "SET", [key, value, *(_FLAGS[each] for each in flags)]
        case Op.SET_EXPIRING:
            key, value, expires_ms = entries.unpack_set_expiring(command)
            return "SET", [key, value, b"PX", expires_ms]
        case Op.INCREMENT:
            return "INCRBY", entries.unpack_increment(command)
        case Op.APPEND:
            return "APPEND", entries.unpack_append(command)[:2]
        case Op.FLUSH:
            # The log doesn't record which of the two was sent, and a search for either must find it.
            return "FLUSHALL (or FLUSHDB)", []
        case Op.UPGRADE:
            return "activate version", [*command[1:]]
        case Op.CALL:
            name, *arguments = entries.unpack_fields(command)
            is_given = name in CALLS and CALLS[name].given is not Given.NOTHING
            return name.decode().partition(" ")[0].upper(), arguments[is_given:]
    raise ValueError(f"{op.name} isn't allowed here")


def _quoted(word: bytes | int) -> str:
    if isinstance(word, int):
        return str(word)
    if _PLAIN.fullmatch(word):
        return word.decode()
    return '"' + word.replace(b"\\", b"\\\\").replace(b'"', b'\\"').decode(errors="backslashreplace") + '"'
