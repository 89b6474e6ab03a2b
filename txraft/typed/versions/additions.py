"""
Keeps the new attributes and fields of a server's class out of the state, until the class's version is active.

An existing command may write to such an addition too early: on a standby, and under release 0.4 also after the new code
has become active. Each server got the new class at a different log entry, so each has written different values. These
writes must never become part of the cluster's state:

- A new attribute or part isn't in any snapshot, so it is reset to its initial value when the server's state is
  confirmed, that is, verified to match the active code's. For entries from before release 0.6, it is reset after each
  command.
- A new field is in snapshots, but not in digests. A digest therefore can't confirm a server whose new fields may differ
  from their defaults (`txraft.deploy.replicas.confirmation`). That server gets a snapshot of the active code's state
  instead.
- The old class drops new fields from its snapshots. Once the new code is active, restoring a snapshot of the old class
  therefore doesn't confirm a server (`own_code.may_lack_writes`).

There is one exception. A shutdown may leave calls in the log that no server has answered. If the old code can no longer
run, the new code applies these calls, and answers them later, so their writes must be kept (`Activate.keeps_writes`).
This is safe because every server has applied them to the same confirmed state, and so has written the same values.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from msgspec.structs import asdict

from txraft.typed.model.machine import Machine
from txraft.typed.values.encoding import Codec


class Added(NamedTuple):
    """
    The attributes of one part that this server's class declares, but that aren't in the cluster's active version yet.

    :ivar title: the name of the part in messages, such as `Shop.mails`.
    :ivar initial: the initial values of the attributes, encoded with `codec`.
    """

    part: Machine
    title: str
    is_new_part: bool
    codec: Codec
    initial: bytes

    def initial_values(self) -> dict[str, Any]:
        """Return fresh copies of the initial values, by attribute name."""
        return asdict(self.codec.decode_exactly(self.initial))


class Additions:
    """
    Keeps early writes to a newer class's attributes out of the replicated state, until its version is active.

    :ivar fills_fields: whether the last digest in this process omitted a new field that may differ from its default.
    :ivar lacked_fields: whether the last restored snapshot was written by a class without the new fields.
    :ivar is_protected: whether early writes are discarded after each command; see `protect`.
    :ivar collects_writes: whether early writes are kept instead, until `drop_writes` or the version's activation.
    :ivar keeps_writes: whether early writes are kept even when the version is activated.
    :ivar early_write: a warning for the operator that lists the dropped writes. Empty if there were none, or if the
        version is active.
    """

    def __init__(self) -> None:
        self.fills_fields = self.lacked_fields = False
        self.early_write = ""
        self._added: Sequence[Added] = ()
        self.is_protected = self.collects_writes = self.keeps_writes = False
        self._version = 0
        self._written: set[str] = set()

    def follow(self, added: Sequence[Added], version: int) -> None:
        """
        Set the attributes to guard: those not in the active version. `version` is the version of the running class.
        """
        self._added, self._version = added, version
        if not added:
            self.early_write, self._written = "", set()

    def protect(self, is_protected: bool) -> None:
        """
        Set whether `reset` discards writes to attributes that aren't in the active version.

        Discarding starts with the first log entry that activates code, so that older entries replay as in release 0.3.
        """
        if is_protected:
            self.drop_writes()
        self.is_protected = is_protected

    def drop_writes(self) -> None:
        """Discard all writes to the attributes that aren't in the active version, by restoring their initial values."""
        for each in self._added:
            vars(each.part).update(each.initial_values())

    def activate(self, part: Machine, values: dict[str, Any]) -> None:
        """
        Initialize a part's new attributes with the `values` that the leader has logged, as they become active.

        With `keeps_writes`, an attribute keeps what earlier commands have written to it.
        """
        attributes = vars(part)
        for each in self._added if self.keeps_writes else ():
            for name, own in each.initial_values().items() if each.part is part else ():
                # Use the leader's value only if the attribute is unchanged and its initial value differs between
                # servers, as with `uuid4()`.
                if name in values and (_differs(attributes.get(name), own) or not _differs(values[name], own)):
                    del values[name]
        attributes.update(values)

    def around(self, run: Callable[[bytes, bool], bytes]) -> Callable[[bytes, bool], bytes]:
        """
        Wrap `run`, which executes a call, so that each command is followed by a `reset` of the inactive attributes.
        """

        def run_and_reset(call: bytes, as_command: bool) -> bytes:
            outcome = run(call, as_command)
            if as_command:
                self.reset()
            return outcome

        return run_and_reset if self._added else run

    def reset(self) -> None:
        """Discard a command's writes to attributes that aren't in the active version, and record them for a warning."""
        if self.collects_writes:
            return
        for each in self._added if self.is_protected else ():
            initial, attributes = each.initial_values(), vars(each.part)
            changed = [name for name, value in initial.items() if _differs(attributes.get(name), value)]
            attributes.update(initial)
            names = {each.title if each.is_new_part else f"{each.title}.{name}" for name in changed}
            if not names <= self._written:
                self._written |= names
                self.early_write = _early_write(sorted(self._written), self._version)


def _differs(value: object, initial: object) -> bool:
    if type(value) is type(initial) and type(value).__eq__ is object.__eq__ and hasattr(value, "__dict__"):
        # A record without `__eq__`, so compare its attributes.
        return _differs(vars(value), vars(initial))
    try:
        return bool(value != initial)
    except Exception:
        # The user's `__eq__` may raise anything.
        return True


def _early_write(names: Sequence[str], version: int) -> str:
    return (
        f"A command wrote to {', '.join(names)}, which the active version doesn't have. Such writes are dropped until "
        "all members have the new version. If you need them, restart this server with the old code and write a "
        f"migration. Otherwise, finish the rollout; `if self.version >= {version}` around the writes avoids this "
        "warning. See docs/deploy.md#add-something."
    )
