"""
Validates a received call on behalf of a caller that hasn't run all rules of the server's class.

Such a caller has no class, an older class, or release 0.15. The server that receives the call from the client validates
it, and logs the validated values. The leader never sees the call as it was sent, except from a standby, whose own class
isn't active. See `txraft.typed.values.validation`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from typing import Any
from zlib import crc32

import msgspec

from txraft.core.levels import Feature
from txraft.errors import ValidationError
from txraft.typed.calls.methods import (
    TAG,
    Method,
    decode_call,
    encode_valid_call,
    is_default,
    name_of_call,
    require_flat,
    signature_of,
    unwrap,
)
from txraft.typed.calls.narrowing import narrow
from txraft.typed.calls.packs import calls_in, encode_pack
from txraft.typed.model.parts import layout_of
from txraft.typed.values.checks import problems_in
from txraft.typed.values.generics import class_of
from txraft.typed.values.rules import may_have_rules
from txraft.typed.values.stand_ins import classes_with_fields
from txraft.typed.values.validation import Known, rule_ids, validator_of
from txraft.util.fields import is_validated
from txraft.util.signals import result_or


@functools.cache
def rules_of(method: Method) -> frozenset[int]:
    """Return the ids of the rules that a client with this method runs for its arguments."""
    about = signature_of(method)
    kinds = dict(zip(about.names, about.types, strict=True))
    return frozenset().union(*(rule_ids(method.__name__, name, kinds[name]) for name in about.validators))


def announced_rules(methods: Iterable[Method]) -> frozenset[int]:
    """Return the ids of the rules of a client's methods, for `Hello`. A method that can't be called has none."""
    return frozenset().union(*(result_or(frozenset[int](), functools.partial(rules_of, each)) for each in methods))


class Rewritten(bytes):
    """A command that validation has changed. `checksum` is that of the original; see `SessionCommand`."""

    checksum: int


class Receiver:
    """
    Validates the calls that one connection receives.

    :ivar is_needed: False if no call can need validation, which saves a lookup for each request.
    :ivar known: the client's `Hello.rules`.
    """

    def __init__(self, replica: Any) -> None:
        self.is_needed = may_have_rules() and hasattr(replica, "running_class")
        self.known: Known = None
        self._replica = replica

    @property
    def has_work(self) -> bool:
        """Whether the running class has a rule that the client doesn't run."""
        return bool(_unchecked_methods(self._replica.running_class, self.known))

    def validated(self, body: bytes, is_command: bool) -> bytes:
        """
        Return a call or a pack with validated arguments.

        :raises ValidationError: for a pack, if any call is invalid. The client then resends each call separately.
        """
        calls = calls_in(body)
        result = encode_pack([*map(self._validated_call, calls)]) if calls else self._validated_call(body)
        if not is_command or result == body or self._replica.txraft_level < Feature.REWRITTEN_COMMANDS:
            return result
        rewritten = Rewritten(result)
        rewritten.checksum = crc32(body)
        return rewritten

    def _validated_call(self, call: bytes) -> bytes:
        replica, name = self._replica, result_or("", lambda: name_of_call(call))
        if (method := _unchecked_methods(replica.running_class, self.known).get(name)) is None:
            return call
        is_ahead = replica.is_version_pending and replica.active
        return validated(method, call, self.known, replica.active_methods() if is_ahead else b"")


@functools.lru_cache(64)
def _unchecked_methods(machine: Any, known: Known) -> dict[str, Method]:
    """Return the methods of a class that have a rule which a client doesn't run, by name."""
    return {name: each for name, each in layout_of(machine).methods.items() if rules_of(each).difference(known or ())}


def validated(method: Method, call: bytes, known: Known = frozenset(), active_methods: bytes = b"") -> bytes:
    """
    Run the rules that aren't `known` on an encoded call of `method`, and return the call to log or to run.

    A call that can't be decoded is returned unchanged, because the replica refuses it.

    :param active_methods: the active signatures, if the method's class isn't active yet. See `narrow`.
    :raises ValidationError: an argument violates a rule.
    """
    about = signature_of(method)
    try:
        inner = unwrap(call) or call
        require_flat(inner)
        tag = TAG.decode_exactly(inner).tag
        kind, codec = about.calls[int(tag.split("/")[1])]
        # An older client's tag, or a mark, differs only in its checksum.
        own_tag = str(kind.__struct_config__.tag).encode()
        decoded = decode_call(about, kind, inner.replace(tag.encode(), own_tag, 1))
        before = codec.encode_exactly(decoded)
    except Exception:
        return call
    try:
        values = msgspec.structs.asdict(decoded)
        for name, validate in _validators(method, known).items():
            if name in values and not is_default(about, name, values[name]):
                values[name] = validate(values[name])
        if not _has_defaults_to_log(method) and codec.encode_exactly(kind(**values)) == before:
            return call
        keywords = {name: values.pop(name) for name in about.keywords if name in values}
        checked = encode_valid_call(method, (*values.values(),), keywords, is_sender=False)
    except Exception as error:
        raise _refusal(method, error) from None
    if active_methods and not (checked := narrow(method, checked, active_methods)):
        raise ValidationError(method.__name__, "", "the validated arguments need a version that isn't active yet")
    return checked.replace(TAG.decode_exactly(unwrap(checked) or checked).tag.encode(), tag.encode(), 1)


@functools.lru_cache(1024)
def _validators(method: Method, known: Known) -> dict[str, Callable[[Any], Any]]:
    about = signature_of(method)
    pairs = zip(about.names, about.types, strict=True)
    return {name: step for name, kind in pairs if (step := validator_of(method.__name__, name, kind, known))}


@functools.cache
def _has_defaults_to_log(method: Method) -> bool:
    """Return whether decoding a call may run a default factory of pydantic's, which a replay must not repeat."""
    return any(is_validated(class_of(it)) for kind in signature_of(method).types for it in classes_with_fields(kind))


def _refusal(method: Method, error: Exception) -> ValidationError:
    for field, why in problems_in(error):
        return ValidationError(method.__name__, field, why)
    # The text of an arbitrary exception may contain a secret.
    why = str(error) if type(error) is TypeError else f"a validator raised {type(error).__name__}"
    return ValidationError(method.__name__, "", why)
