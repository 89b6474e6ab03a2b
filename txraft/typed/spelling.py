"""The entries of a typed machine as people read them, at full length, for `raftctl log`."""

from __future__ import annotations

import re
from typing import Any

import msgspec

from txraft.typed.calls.packs import calls_in
from txraft.typed.calls.prefixes import FLOOR, FROM_LEADER, REPAIR, SCRIPT, SWITCH, UPGRADE
from txraft.typed.json.description import describe_machine
from txraft.typed.json.json_calls import read_call
from txraft.typed.json.json_values import dumps, readable
from txraft.typed.versions.schemas import upgrades
from txraft.typed.versions.scripts import script_in

_SECRET = re.compile(r"(password|passwd|passphrase|secret|token|(api|secret|private)[-_]?key)(_hash)?$", re.IGNORECASE)


class Spelling:
    """
    Also spells the calls of earlier versions, since it needs no class for that.

    The active class only says which parameters have a name such as `password`. Their texts are hidden.
    """

    def __init__(self, replica: Any) -> None:
        self._secrets = {
            name: [at for at, each in enumerate(method.parameters) if _SECRET.search(each.name)]
            for name, method in describe_machine(replica).methods.items()
        }

    def spell(self, command: bytes) -> list[str]:
        """
        Return what an entry does, or each call of a pack. The texts may have control characters.

        :raises ValueError: these bytes are no entry of a typed machine.
        """
        if calls := calls_in(command):
            return [*map(self._call, calls)]
        if command.startswith(FROM_LEADER) or not command.startswith(UPGRADE):
            return [self._call(command)]
        if command.startswith(REPAIR):
            return [f"sql: {command[len(REPAIR) :].decode()}"]
        if command.startswith(SCRIPT):
            return [f"sql: {script_in(command)}"]
        if command.startswith(FLOOR):
            return ["raise the tokens and job ids, after a restore or a recovery"]
        if command.startswith(SWITCH):
            return [_migration(msgspec.msgpack.decode(command[len(SWITCH) :]))]
        return [f"activate version {upgrades.decode(command[len(UPGRADE) :]).schema.version}"]

    def _call(self, call: bytes) -> str:
        if (found := read_call(call.removeprefix(FROM_LEADER))) is None:
            return f"a call of {len(call):,} bytes that can't be read"
        name, arguments = found
        secrets = self._secrets.get(name, ())
        shown = [_without_secrets(each, at in secrets) for at, each in enumerate(arguments)]
        return f"{name}({readable(dumps(shown))[1:-1]})"


def _without_secrets(value: Any, is_secret: bool) -> Any:
    if type(value) is dict:
        return {key: _without_secrets(each, is_secret or bool(_SECRET.search(str(key)))) for key, each in value.items()}
    if type(value) is list:
        return [_without_secrets(each, is_secret) for each in value]
    # A number stays: the token of a lock is no secret.
    return "(hidden)" if is_secret and isinstance(value, str | bytes) else value


def _migration(entry: dict[str, Any]) -> str:
    if entry["type"] == "begin":
        return f"begin a migration from version {entry['after']['']}"
    if entry.get("digest"):
        return f"activate the migration of entry {entry['index']}"
    if not entry["index"]:
        return "try the failed migration again"
    return f"abandon the migration of entry {entry['index']}: {entry.get('problem') or 'it may be tried again'}"
