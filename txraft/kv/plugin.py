"""
The kv machine as a plugin.

Twisted imports this module whenever it lists plugins, so the store and its server are imported only when needed.
"""

from __future__ import annotations

import random
from hashlib import sha1
from typing import Any

from zope.interface import implementer

from txraft.errors import ConfigError
from txraft.frontend import Host, Plugin
from txraft.interfaces import ISimulatedPlugin, IStateMachine, ITextPlugin
from txraft.kv.options import OPTIONS, parse_options
from txraft.kv.store.budget import MAX_WORK, MIN_WORK
from txraft.kv.store.entries import (
    Op,
    Query,
    SetFlag,
    pack_append,
    pack_fields,
    pack_increment,
    pack_keyed,
    pack_limit,
    pack_max_steps,
    pack_scan,
    pack_set_expiring,
    pack_set_with,
    pack_transaction,
)
from txraft.kv.store.values import MAX_INTEGER
from txraft.kv.store.versions import VERSION

SIMULATED_VALUE_BYTES = 40
"""The maximum value length in simulated clusters. It is small, so that APPEND commands hit the limit."""


@implementer(ITextPlugin, ISimulatedPlugin)
class KeyValuePlugin(Plugin):
    """
    The plugin for the built-in key-value store. Its raft.conf keys are in `txraft.kv.options`.

    The methods are documented in `Plugin`, `ITextPlugin` and `ISimulatedPlugin`.
    """

    name = "kv"
    description = "keys and values, for Redis clients and for telnet"
    version = VERSION
    keys = OPTIONS

    def build(self, options: dict[str, str]) -> IStateMachine:
        from txraft.kv.store.machine import KeyValueMachine

        parse_options(options)
        return KeyValueMachine()

    def front_end(self, host: Host, machine: Any, options: dict[str, str]) -> None:
        from txraft.kv.store.machine import KeyValueMachine

        if not isinstance(machine, KeyValueMachine):
            raise ConfigError(f"state_machine: the kv service needs the kv machine, not {type(machine).__name__}")
        # Under asyncio, open the port only if `kv_port` is set. Earlier releases opened none there, so a program that
        # doesn't set it may be running several servers, which would compete for the default port.
        if host.has_installed_reactor or "kv_port" in options:
            from txraft.kv.server.service import serve

            serve(host, machine, parse_options(options))

    def command_from_text(self, text: str, options: dict[str, str]) -> bytes:
        """Return the command for `set KEY VALUE` or `del KEY`, as telnet clients type it."""
        from txraft.kv.server.lines import INVALID, parse_plain_line
        from txraft.kv.store.commands import Kind, Limits, WrongRequest

        parsed = parse_options(options)
        try:
            kind, request = parse_plain_line(Limits(parsed.max_key_bytes, parsed.max_value_bytes), text.encode())
        except WrongRequest as error:
            problem = "expected set KEY VALUE or del KEY" if error.reply is INVALID else error.reply.text.decode()
            raise ValueError(problem) from error
        if kind is not Kind.WRITE:
            raise ValueError("expected set KEY VALUE or del KEY")
        return request

    def command(self, rng: random.Random) -> bytes:
        """Return a random command on one of a few keys, for simulations. Occasionally return invalid bytes."""
        key, value = _key(rng), _value(rng)
        match rng.choices([*Op, None], (20, 20, 10, 10, 10, 15, 15, 1, 30, 5, 5, 0, 10, 1, 1, 1))[0]:
            case Op.CALL:
                return _call(rng)
            case Op.LIMIT:
                return pack_limit(rng.choice((0, 0, 3000, 6000)))
            case Op.MAX_STEPS:
                return pack_max_steps(rng.choice((0, MIN_WORK, MAX_WORK)))
            case Op.WATCH:
                return pack_fields(Op.WATCH, [key])
            case Op.TRANSACTION:
                # Whether a key counts as changed depends on the index of its WATCH, which is unknown here. So pick one
                # of the two extremes.
                watched = {key: rng.choice((0, 2**63))} if rng.random() < 0.5 else {}
                return pack_transaction(watched, [(True, _call(rng)), (False, bytes([Query.GET]) + key)])
            case Op.SET_WITH:
                return pack_set_with(key, value, SetFlag(rng.randrange(8)))
            case Op.SET_EXPIRING:
                return pack_set_expiring(key, value, rng.randrange(1, 2000))
            case Op.SET_MANY:
                return pack_fields(Op.SET_MANY, [key, value, _key(rng), _value(rng)])
            case Op.DELETE:
                return pack_fields(Op.DELETE, [key, _key(rng)])
            case Op.INCREMENT:
                return pack_increment(key, rng.choice((1, -7, MAX_INTEGER)))
            case Op.APPEND:
                return pack_append(key, value, SIMULATED_VALUE_BYTES)
            case Op.FLUSH:
                return bytes([Op.FLUSH])
            case None:
                # Leave out the UPGRADE opcode, because servers stop at an entry that activates a later version.
                return rng.randbytes(rng.randrange(9)).replace(bytes([Op.UPGRADE]), b"")
            case op:
                return pack_keyed(op, key, value)

    def query(self, rng: random.Random) -> bytes:
        """Return a random query, for simulations. SCAN always starts at 0, because other cursors differ by server."""
        match rng.choice([*Query]):
            case Query.GET_MANY | Query.EXISTS as kind:
                return pack_fields(kind, [_key(rng), _key(rng)])
            case Query.SIZE:
                return bytes([Query.SIZE])
            case Query.CALL:
                return pack_fields(Query.CALL, [rng.choice((b"hgetall", b"smembers", b"zcard", b"getset")), _key(rng)])
            case Query.KEYS:
                return bytes([Query.KEYS]) + rng.choice((b"*", b"k1*"))
            case Query.SCAN:
                return pack_scan(0, rng.randrange(1, 20), b"*")
            case kind:
                return bytes([kind]) + _key(rng)

    def check(self, machine: Any) -> None:
        """
        Check that KEYS and DBSIZE report the same number of keys.

        :raises AssertionError: the counts differ.
        """
        keys = machine.query(bytes([Query.KEYS]) + b"*")
        assert isinstance(keys, list)
        assert len(keys) == len(machine) == machine.query(bytes([Query.SIZE])), (keys, len(machine))


_CONTEXT = b"100 %d 0123456789abcdef" % SIMULATED_VALUE_BYTES
_SCRIPTS = (
    b"return redis.call('get', KEYS[1])",
    b"redis.call('del', KEYS[1]) return redis.call('hset', KEYS[1], ARGV[1], redis.call('time')[1])",
    b"redis.call('sadd', KEYS[1], 1, 2, 3, 4) return redis.call('spop', KEYS[1], 2)",
    b"for name, value in pairs({a = 1, b = 2, c = 3}) do redis.call('append', KEYS[1], name .. value) end",
    b"redis.call('incr', KEYS[1]) redis.call('pexpire', KEYS[1], math.random(2000)) error('stop')",
    b"return redis.call(",
)


def _key(rng: random.Random) -> bytes:
    return b"k%d" % rng.randrange(25)


def _call(rng: random.Random) -> bytes:
    """
    Return a random `Op.CALL` command for simulations, such as HSET, RENAME or EVAL.

    It uses the same keys as the string commands, so some commands find a value of the wrong type.
    """
    key, member = _key(rng), b"%d" % rng.randrange(5)
    return pack_fields(
        Op.CALL,
        rng.choice(
            (
                [b"hset", key, member, _value(rng)],
                [b"hdel", key, member],
                [b"sadd", key, member],
                [b"spop", rng.randbytes(8), key],
                [b"zincrby", key, b"1.5", member],
                [b"zpopmin", key],
                [b"rename", key, _key(rng)],
                [b"copy", key, _key(rng), b"REPLACE"],
                [b"set if", key, _value(rng), b"NX", b"PX", b"%d" % rng.randrange(1, 2000)],
                [b"pexpire", key, b"%d" % rng.randrange(2000)],
                [b"persist", key],
                [b"eval", _CONTEXT, rng.choice(_SCRIPTS), b"1", key, member],
                [b"evalsha", _CONTEXT, sha1(rng.choice(_SCRIPTS)).hexdigest().encode(), b"1", key, member],
                [b"script", b"load", rng.choice(_SCRIPTS)],
                [b"script", b"flush"],
            )
        ),
    )


def _value(rng: random.Random) -> bytes:
    return rng.choice((b"%d" % rng.randrange(100), rng.randbytes(rng.randrange(20))))
