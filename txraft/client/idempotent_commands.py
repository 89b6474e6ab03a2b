"""
`idempotent`, which gives a command an idempotency key.

Such a command is sent as `txraft.typed.calls.wire.Keyed`, and is never part of a pack. It has no sequence number in the
client's session, because its key already makes the client's own retries safe.
"""

from __future__ import annotations

import reprlib
from collections.abc import Callable
from typing import Any, TypeVar, cast

from txraft.client.deadlines import function_in, with_options
from txraft.typed.calls.keys import parse_key

F = TypeVar("F", bound=Callable[..., Any])


def idempotent(command: F, key: str | bytes | None) -> F:
    """
    Return a command that is executed only once for this key, however often any client calls it.

        idempotent(bank.deposit, "order-17")("ann", 5)                     # with `connect`
        await client.call(idempotent(Bank.deposit, "order-17"), "ann", 5)  # with other clients, and embedded servers

    A repeated call gets the first call's result or exception, so it is safe after `OutcomeUnknown`. Each user has a
    separate set of keys, which it shares with its HTTP requests. A key is kept for `idempotency_age`, by default 24
    hours. Besides the usual errors, a call may raise:

    - `KeyReused`: the key was used for a different command or different arguments. Nothing was done.
    - `TooManyKeys`: the user has reached `max_idempotency_keys` or `max_idempotency_bytes`. Nothing was done.
    - `AnswerNotKept`: the command was executed earlier, but its result exceeded 64 KiB, or a migration has changed
      its type.
    - `UpgradePending`: a server still runs release 0.15. Nothing was done.

    :param command: what you would call without this function, or pass to `call`. It may be a result of `within`.
    :param key: 1 to 255 printable ASCII characters, such as the value of an `Idempotency-Key` header. Enclosing double
        quotes are removed, as from that header. None means an ordinary call.
    :raises TypeError: `command` isn't a command, or `key` has a wrong type.
    :raises ValueError: `key` is empty, is too long, or has other characters.
    """
    if callable(key):
        raise TypeError("the command comes before the key, as in idempotent(bank.deposit, key)")
    if hasattr(command, "txraft_helper"):
        raise TypeError(f"{command.__name__} is a helper, which may make many calls; give each of its commands a key")
    if (function := function_in(command)) is None:
        raise TypeError(
            f"{reprlib.repr(command)} isn't a command; pass a method of the class or of an object from `connect`, "
            'without calling it, as in idempotent(bank.deposit, key)("ann", 5)'
        )
    if function.txraft_kind != "command":
        raise TypeError(f"{function.__qualname__} is a query, which is safe to repeat; call it without `idempotent`")
    if key is None:
        return command
    if not isinstance(key, str | bytes):
        raise TypeError(f"the idempotency key is the {type(key).__name__} {reprlib.repr(key)}; pass str(key)")
    if (name := parse_key(key.encode(errors="surrogatepass") if isinstance(key, str) else key)) is None:
        raise ValueError(
            f"the idempotency key is {reprlib.repr(key)}; pass 1 to 255 printable ASCII characters, without a space at "
            "either end"
        )
    return cast(F, with_options(command, key=name))
