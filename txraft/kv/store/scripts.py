"""
Lua scripts: EVAL, EVALSHA, their read-only forms, and SCRIPT. `txraft.kv.store.interpreter` runs them.

A script that may write is a single command in the log, and runs on every server. A read-only script is a query. The
script cache is part of the replicated state, so EVALSHA works on every server, and needs only the SHA in the log. When
the cache is full, the scripts that were least recently used by a log entry are evicted.

`redis.call` uses the same command table as clients do. So the meaning of the log depends on all of
`txraft.kv.store.commands`: what a script gets from a command, including the error for an unknown command, may change
only with the version of the state machine.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext

from txraft.kv.store import sandbox
from txraft.kv.store.access import NO_KEY, refusal
from txraft.kv.store.budget import Budget, OverBudget
from txraft.kv.store.calls import (
    NO_KEYS,
    Access,
    CallRefused,
    CommandSpec,
    Given,
    integer,
)
from txraft.kv.store.capacity import OUT_OF_MEMORY, hard_limit
from txraft.kv.store.commands import Command, Kind, Limits, find_command
from txraft.kv.store.costs import PRICED, Forecast, reply_cost, search_work
from txraft.kv.store.entries import CorruptCommand
from txraft.kv.store.interpreter import Interpreter
from txraft.kv.store.lua_states import sha1_hex
from txraft.kv.store.reuse import run_alone
from txraft.kv.store.values import Keyspace, Refused, Status, printable, wrong_arity
from txraft.sessions.users import ANYBODY, User

MAX_SCRIPTS = 1000
MAX_SCRIPT_BYTES = 4 * 1024 * 1024
"""The limits of the script cache: the number of scripts, and their total size."""

MAX_WORK = 64 * 1024 * 1024
"""
In version 2, the limit on the total bytes of the requests and replies of a script's commands.

Each command is charged 1000 bytes extra.
"""

_COMMAND_WORK = 600
_ARGUMENT_WORK = 60
_ZADD_WORK = 700
_WRITE_BYTES = 150

_MAX_SHEBANG_BYTES = 256
_FLAGS = frozenset(b"allow-cross-slot-keys allow-oom allow-stale no-cluster no-writes".split())

NO_SCRIPT = Refused(b"NOSCRIPT No matching script. Please use EVAL.")
_NOT_ALLOWED = Refused(b"ERR This Redis command is not allowed from script")
_NO_COMMAND = Refused(b"ERR The user executing the script can't run this command or subcommand")
_NO_KEY = Refused(
    b"ERR The user executing the script can't access at least one of the keys mentioned in the command arguments"
)
_READ_ONLY = Refused(b"ERR Write commands are not allowed from read-only scripts.")


def keep_script(keys: Keyspace, source: bytes, name: bytes = b"") -> bytes:
    """Add a script to the cache, or mark it as recently used, and return its SHA. Pass the SHA as `name` if known."""
    name, scripts = name or sha1_hex(source), keys.scripts
    if name in scripts:
        scripts.move_to_end(name)
        return name
    scripts[name] = source
    size = sum(map(len, scripts.values()))
    while len(scripts) > MAX_SCRIPTS or size > MAX_SCRIPT_BYTES:
        size -= len(scripts.popitem(last=False)[1])
    return name


def _user_of(rights: Sequence[bytes]) -> User:
    """
    Return a user with the permissions that are encoded in a script's context. See `Given.CONTEXT`.

    :raises ValueError: the encoding is invalid.
    """
    if not rights:
        return ANYBODY
    [text] = rights
    if text[:1] not in (b"r", b"w"):
        raise ValueError("not the rights of a user")
    return User("", "", text[:1] == b"w", bytes.fromhex(text[1:].decode()))


def _seeds(seed: int) -> Iterator[bytes]:
    """Yield seeds for a script's commands, lazily, because few scripts need one and creating a `Random` is slow."""
    draw = random.Random(seed).randbytes
    while True:
        yield draw(8)


class _Commands:
    """Executes the commands that one script calls, with the permissions of the script's user."""

    def __init__(self, keys: Keyspace, context: bytes, is_read_only: bool) -> None:
        try:
            key_bytes, value_bytes, seed, *rights = context.split()
            self._limits = Limits(int(key_bytes), int(value_bytes), _seeds(int(seed, 16)).__next__, _user_of(rights))
        except ValueError as error:
            raise CorruptCommand("not the context of a script") from error
        self._keys = keys
        self._is_read_only = is_read_only

    def _find(self, name: bytes) -> Command | None:
        command = find_command(name, max(self._keys.version, 2))
        # ACL was added later. Treat it as unknown, because scripts must behave the same on servers of all releases.
        return None if command is None or command.name == "acl" else command

    def _result_of(self, arguments: Sequence[bytes]) -> object:
        command = self._find(arguments[0])
        if command is None:
            return Refused(b"ERR Unknown Redis command called from script")
        if len(arguments) not in command.counts:
            return Refused(b"ERR Wrong number of args calling Redis command from script")
        if command.name in _LOCAL:
            return _LOCAL[command.name](self._keys, arguments)
        is_write = command.kind is Kind.WRITE
        if command.name in NAMES or not (is_write or command.kind is Kind.READ or command.name == "keys"):
            return _NOT_ALLOWED
        if is_write and self._is_read_only:
            return _READ_ONLY
        if refused := refusal(self._limits.user, command, arguments):
            return _NO_KEY if refused is NO_KEY else _NO_COMMAND
        return self._allowed_result(command, is_write, arguments)

    def _allowed_result(self, command: Command, is_write: bool, arguments: Sequence[bytes]) -> object:
        try:
            request = command.handler(self._limits, arguments)
        except CallRefused as error:
            return error.reply
        return self._execute(command, is_write, request)

    def _execute(self, command: Command, is_write: bool, request: bytes) -> object:
        return self._keys.carry_out(is_write, request)


class _CommandsOfVersion2(_Commands):
    """Implements `redis.call` for the version 2 scripts that `txraft.kv.store.sandbox` runs."""

    _work = 0

    def ask(self, arguments: Sequence[bytes]) -> bytes:
        """
        Execute a command, and return its reply in RESP2.

        :raises TooMuch: the script has exceeded `MAX_WORK`.
        """
        self._count(1000 + sum(map(len, arguments)))
        reply = sandbox.as_reply(self._result_of(arguments))
        self._count(len(reply))
        return reply

    def _allowed_result(self, command: Command, is_write: bool, arguments: Sequence[bytes]) -> object:
        if command.name == "keys":
            self._count(50 * self._keys.count)
        return super()._allowed_result(command, is_write, arguments)

    def _count(self, work: int) -> None:
        self._work += work
        if self._work > MAX_WORK:
            raise sandbox.TooMuch


class _BudgetedCommands(_Commands):
    """Executes a script's commands, and charges them to a budget. See `txraft.kv.store.interpreter.Commands`."""

    def __init__(self, keys: Keyspace, context: bytes, is_read_only: bool, budget: Budget) -> None:
        super().__init__(keys, context, is_read_only)
        self._budget = budget

    def _pay_for(self, arguments: Sequence[bytes]) -> None:
        self._budget.spend(_COMMAND_WORK + _ARGUMENT_WORK * len(arguments) + sum(map(len, arguments)) // 8)

    def execute(self, arguments: Sequence[bytes]) -> object:
        self._pay_for(arguments)
        return self._result_of(arguments)

    def permits(self, arguments: Sequence[bytes]) -> object:
        self._pay_for(arguments)
        command = self._find(arguments[0])
        if command is None:
            return Refused(b"ERR Invalid command passed to redis.acl_check_cmd()")
        is_complete = len(arguments) in command.counts
        return int(not (is_complete and refusal(self._limits.user, command, arguments)))

    def _execute(self, command: Command, is_write: bool, request: bytes) -> object:
        keys, budget = self._keys, self._budget
        if is_write and budget.is_query:
            return _READ_ONLY
        if is_write:
            budget.spend(_ZADD_WORK if command.name in ("zadd", "zincrby") else 0, len(request) + _WRITE_BYTES)
        if command.name.encode() in PRICED or (is_write and budget.copies):
            self._pay_in_advance(keys.fields_of(is_write, request))
        result = keys.carry_out(is_write, request)
        if isinstance(result, list | dict):
            budget.spend(reply_cost(result)[0])
        return result

    def _pay_in_advance(self, fields: Sequence[bytes]) -> None:
        budget, forecast = self._budget, Forecast(self._keys)
        forecast.add(fields)
        growth = forecast.growth(budget.copied_keys)
        work = search_work(self._keys, fields) + forecast.work + 3 * growth.work * budget.copies
        budget.spend(_COMMAND_WORK + work, forecast.memory + growth.memory * budget.copies)


def _ping(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    if len(arguments) > 2:
        return wrong_arity("ping")
    return arguments[1] if len(arguments) == 2 else Status(b"PONG")


def _time(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    """Handle TIME in a script: return its entry's time. A query uses this server's clock, as the log may be idle."""
    is_query = keys.budget is not None and keys.budget.is_query
    time_us = time.time_ns() // 1000 if is_query else keys.time_ms * 1000
    return [b"%d" % part for part in divmod(time_us, 10**6)]


def _select(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return True if arguments[1] == b"0" else Refused(b"ERR DB index is out of range")


_LOCAL: dict[str, Callable[[Keyspace, Sequence[bytes]], object]] = {
    "echo": lambda keys, arguments: arguments[1],
    "ping": _ping,
    "select": _select,
    "time": _time,
}
"""The handlers for keyless commands that scripts may call. When a client sends one, the server answers it locally."""


def _parse_shebang(script: bytes) -> tuple[frozenset[bytes] | None, bytes]:
    """
    Split off a first line such as `#!lua flags=no-writes`. Return its flags (None without one) and the Lua source.

    :raises CallRefused: the shebang line is invalid.
    """
    if not script.startswith(b"#!"):
        return None, script
    line, newline, rest = script.partition(b"\n")
    if not newline:
        raise CallRefused(Refused(b"ERR Invalid script shebang"))
    if line.count(b'"') % 2 or line.count(b"'") % 2 or len(line) > _MAX_SHEBANG_BYTES:
        raise CallRefused(Refused(b"ERR Invalid engine in script shebang"))
    engine, *options = line.translate(None, b"\"'").split()
    if engine != b"#!lua":
        raise CallRefused(Refused(b"ERR Unexpected engine in script shebang: " + printable(engine)))
    flags: list[bytes] = []
    for option in options:
        if not option.startswith(b"flags="):
            raise CallRefused(Refused(b"ERR Unknown lua shebang option: " + printable(option)))
        flags += option[6:].split(b",") if option[6:] else ()
    for flag in flags:
        if flag not in _FLAGS:
            raise CallRefused(Refused(b"ERR Unexpected flag in script shebang: " + printable(flag)))
    return frozenset(flags), newline + rest


def _uses_version_2(keys: Keyspace) -> bool:
    """Return whether a script must run under version 2's rules. Queries never do, since they always have a budget."""
    return keys.version < 3 and keys.budget is None


def _budget_of(keys: Keyspace) -> AbstractContextManager[Budget]:
    """Return the budget of the running transaction or query, or a new budget for a script that is its own entry."""
    return keys.new_budget() if keys.budget is None else nullcontext(keys.budget)


def _interpreter_of(budget: Budget) -> Interpreter:
    budget.interpreter = budget.interpreter or Interpreter(budget)
    return budget.interpreter


def _run(keys: Keyspace, context: bytes, script: bytes, given: list[list[bytes]], is_read_only: bool) -> object:
    """Run a script, and return its result. Unless this is a query, add the script to the cache if it is valid."""
    flags, source = _parse_shebang(script)
    has_no_writes = flags is not None and b"no-writes" in flags
    if flags is not None and is_read_only and not has_no_writes:
        return Refused(b"ERR Can not execute a script with write flag using *_ro command.")
    name, was_full = sha1_hex(script), keys.is_full
    if flags is not None and was_full and not has_no_writes:
        if b"allow-oom" not in flags:
            return OUT_OF_MEMORY
        keys.is_full = keys.used_bytes > hard_limit(keys.max_bytes)
    with _budget_of(keys) as budget:
        commands = _BudgetedCommands(keys, context, is_read_only or has_no_writes, budget)
        try:
            budget.spend(len(script) // 2)
            if budget.has_many_scripts:
                is_valid, result = _interpreter_of(budget).run(name, source, given, commands)
            else:
                is_valid, result = run_alone(budget, name, source, given, commands)
        except OverBudget as error:
            kept = b"" if is_read_only or has_no_writes or budget.is_query else b"; its writes up to then were made"
            is_valid, result = False, Refused(b"ERR script stopped: it has reached %b%b" % (error.limit, kept))
        finally:
            if flags is not None:
                keys.is_full = was_full
        if is_valid and not budget.is_query:
            keep_script(keys, script, name)
    return result


def _run_version_2(
    keys: Keyspace, context: bytes, script: bytes, given: list[list[bytes]], is_read_only: bool
) -> object:
    result = sandbox.run(script, given[0], given[1], _CommandsOfVersion2(keys, context, is_read_only).ask)
    if not (isinstance(result, Refused) and result.text.startswith(sandbox.NOT_A_SCRIPT)):
        keep_script(keys, script)
    return result


def _eval(is_by_name: bool, is_read_only: bool) -> Callable[[Keyspace, Sequence[bytes]], object]:
    """Build the handler for EVAL script numkeys [key...] [argument...], or for EVALSHA or a read-only variant."""

    def evaluate(keys: Keyspace, arguments: Sequence[bytes]) -> object:
        context, script, number, *rest = arguments
        if is_by_name and len(script) != 40:
            return NO_SCRIPT
        count = integer(number)
        if count > len(rest):
            raise CallRefused(Refused(b"ERR Number of keys can't be greater than number of args"))
        if count < 0:
            raise CallRefused(Refused(b"ERR Number of keys can't be negative"))
        source = keys.scripts.get(script.lower()) if is_by_name else script
        if source is None:
            return NO_SCRIPT
        run = _run_version_2 if _uses_version_2(keys) else _run
        return run(keys, context, source, [rest[:count], rest[count:]], is_read_only)

    return evaluate


def _load(keys: Keyspace, script: bytes) -> object:
    """Handle SCRIPT LOAD: cache a script without running it, and return its SHA. A query only compiles it."""
    if _uses_version_2(keys):
        return sandbox.check(script) or keep_script(keys, script)
    name, source = sha1_hex(script), _parse_shebang(script)[1]
    with _budget_of(keys) as budget:
        try:
            problem = _interpreter_of(budget).check(name, source)
        except OverBudget as error:
            return Refused(b"ERR script not loaded: compiling it has reached " + error.limit)
        return problem or (name if budget.is_query else keep_script(keys, script))


def wrong_subcommand(arguments: Sequence[bytes]) -> Refused | None:
    """
    Return the error for an unknown SCRIPT subcommand or a wrong argument count, and otherwise None.

    `arguments` starts with the subcommand.
    """
    name, count = arguments[0].upper(), len(arguments) - 1
    if name not in (b"LOAD", b"EXISTS", b"FLUSH", b"KILL"):
        return Refused(b"ERR unknown subcommand '%b'. Try SCRIPT HELP." % printable(arguments[0][:128]))
    if (name == b"LOAD" and count != 1) or (name == b"EXISTS" and not count) or (name == b"KILL" and count):
        return wrong_arity(f"script|{name.decode().lower()}")
    return None


def _script(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    """SCRIPT LOAD script | EXISTS sha... | FLUSH [ASYNC | SYNC] | KILL"""
    if refused := wrong_subcommand(arguments):
        return refused
    name, rest = arguments[0].upper(), arguments[1:]
    if name == b"LOAD":
        return _load(keys, rest[0])
    if name == b"EXISTS":
        return [int(sha.lower() in keys.scripts) for sha in rest]
    if name == b"KILL":
        return Refused(b"NOTBUSY No scripts in execution right now.")
    if len(rest) > 1 or (rest and rest[0].upper() not in (b"SYNC", b"ASYNC")):
        return Refused(b"ERR SCRIPT FLUSH only support SYNC|ASYNC option")
    if keys.budget is not None and keys.budget.is_query:
        return _READ_ONLY
    keys.scripts.clear()
    return True


CALLS = (
    CommandSpec("eval", -3, Access.WRITE, _eval(False, False), NO_KEYS, Given.CONTEXT),
    CommandSpec("eval_ro", -3, Access.WRITE, _eval(False, True), NO_KEYS, Given.CONTEXT),
    CommandSpec("evalsha", -3, Access.WRITE, _eval(True, False), NO_KEYS, Given.CONTEXT),
    CommandSpec("evalsha_ro", -3, Access.WRITE, _eval(True, True), NO_KEYS, Given.CONTEXT),
    CommandSpec("script", -2, Access.WRITE, _script, NO_KEYS),
)
NAMES = frozenset(call.name for call in CALLS)
