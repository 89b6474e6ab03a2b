"""Serves a typed `Machine` as an `IStateMachine`."""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from random import Random
from time import perf_counter
from typing import Any, Union, cast

import msgspec
from msgspec.structs import astuple
from twisted.logger import Logger
from zope.interface import implementer

from txraft.core.levels import Level
from txraft.errors import DatabaseError, DatabaseFailed, InvalidStatement, Stopped, WrongVersion
from txraft.interfaces import (
    IComparedMachine,
    ILeveledMachine,
    IMachineWithParts,
    IPreparedRestore,
    IProposingMachine,
    IRestoring,
    IStateMachine,
    IStreamedSnapshot,
    ITimeOfDayMachine,
)
from txraft.machine_extras import MachineExtras, Unfinished
from txraft.typed.calls.methods import (
    STOPPING,
    TAG,
    Signature,
    call_type,
    encode_call,
    encode_error,
    encode_result,
    error_in,
    lines_of,
    name_of_call,
    require_flat,
    signature_of,
    unwrap,
)
from txraft.typed.calls.narrowing import METHODS
from txraft.typed.calls.outcome_sums import OutcomeSums
from txraft.typed.calls.packs import calls_in, encode_outcomes
from txraft.typed.calls.prefixes import FLOOR, FROM_LEADER, PACK, REPAIR, SWITCH, UPGRADE
from txraft.typed.calls.wire import MAX_RESULT_BYTES
from txraft.typed.counts import BugLog, Count
from txraft.typed.json.json_errors import attributes_as_json
from txraft.typed.lint.new_fields import incomplete_calls
from txraft.typed.model.hooks import REPLICAS
from txraft.typed.model.machine import IN_PACK, OF_ENTRY, Machine, has_store, lost_timers, make
from txraft.typed.model.parts import LEADER, Part, full_name, layout_of, original, parts_in, set_state, state_of
from txraft.typed.model.revisions import REVISION, among_parts
from txraft.typed.model.stores import (
    MAX_BYTES,
    SQL,
    Files,
    Receiver,
    Transactions,
    fingerprinted,
    new_store,
    store_in,
    transactions_of,
)
from txraft.typed.model.timers import NEVER, Dues, dues_of, earliest, waking_order
from txraft.typed.snapshots.digest import METHOD, Fields, digest_of
from txraft.typed.snapshots.image import CHUNK_BYTES, Reader, image_of, shown
from txraft.typed.timer_faults import NO_RESULT, TimerFaults
from txraft.typed.values.encoding import MAX_DEPTH, Codec, StateCodec, change_in, exact, is_deep
from txraft.typed.versions.additions import Added, Additions
from txraft.typed.versions.migration import lineage_of
from txraft.typed.versions.migration_entries import Switches, Switching, changes_of_version, require_log_fit
from txraft.typed.versions.run_migration import copy_as
from txraft.typed.versions.schemas import PART, ActiveVersion, Schema, Upgrade, follow, upgrades, without_new_revision
from txraft.typed.versions.token_floor import Floor, has_counters

BUGS = (AssertionError, AttributeError, NameError, NotImplementedError, TypeError, InvalidStatement)

PROPOSAL_PAUSE_MS = 50
"""The shortest pause between two commands that `on_leader` methods propose."""
PROPOSAL_RETRY_MS = 1000
"""After this time, the leader calls the `on_leader` methods even without a new entry, and may repeat a command."""
MAX_PROPOSAL_BYTES = 64 << 10


class _NoCall(msgspec.Struct, array_like=True, tag=""):
    """A placeholder in the codec of the leader's calls, if a machine has no `on_leader` method."""


class _Head(msgspec.Struct, frozen=True, array_like=True):
    """
    The first chunk of a snapshot.

    Release 0.3 refuses `switches` and `floor`, so they are left out while they have their defaults.
    """

    index: int
    time_ms: int
    elapsed_ms: int
    in_force: ActiveVersion | None
    switches: Switches = Switches()
    floor: Floor = Floor()


_heads = Codec(_Head)


@implementer(IStateMachine, IComparedMachine, ITimeOfDayMachine, ILeveledMachine, IStreamedSnapshot, IPreparedRestore)
@implementer(IMachineWithParts, IProposingMachine)
class TypedStateMachine(MachineExtras):
    """
    A replica of a typed machine. `apply` and `query` take calls, and return outcomes, see `txraft.typed.calls.methods`.

    The first entry must be the machine's `upgrade`, which activates its first version. `RaftNode` appends that entry.

    :ivar machine: the user's machine. While a migration is still to come, this is an object of an old class.
    :ivar parts: the machine and its active parts, by path.
    :ivar bug: the last exception that looks like a mistake in the machine's code, and its lines. The simulation reports
        it.
    :ivar counts: a `Count` for each active command and query, by its name with the path.
    :ivar upgrade: see `IVersionedMachine`. This entry activates the running class, which may be an old one.
    :ivar floor: see `txraft.typed.versions.token_floor`.
    :ivar transactions: None unless the active version has a `Database`.
    """

    _log = Logger()
    switching: Switching
    txraft_additions: Additions
    txraft_files: Files | None
    _calls: Codec
    _leader_calls: Codec
    _run: Callable[[bytes, bool], bytes]

    def __init__(self, machine: type[Machine]) -> None:
        """:raises TypeError: a method or an attribute has a type that can't be encoded, or there is no method."""
        made = make(machine)
        self.bug: tuple[BaseException, list[str]] | None = None
        self.counts: dict[str, Count] = {}
        self._bug_log = BugLog()
        self._sums = OutcomeSums()
        self._name = machine.__name__
        if not layout_of(machine).methods:
            raise TypeError(f"{machine.__name__} has neither a @command nor a @query")
        self._lineage = lineage_of(machine)
        for each in self._lineage.migrations:
            # Compute and cache the fingerprint now, since a deployment may replace the files later.
            fingerprinted(each.old)
        stored = [*filter(has_store, [machine, *(each.old for each in self._lineage.migrations)])]
        self.txraft_files = Files(new_store(stored[0])) if stored else None
        self.switching = Switching(self, self._lineage, incomplete_calls)
        self.floor = Floor()
        self.txraft_additions = Additions()
        self._use(machine, made)
        self._follow(None)
        if self._layout.is_new:
            self._require_sound()

    def _use(self, kind: Any, machine: Machine) -> None:
        """Let `machine` apply the entries from now on. `kind` is its class in the lineage. Call `_follow` next."""
        self.machine, self.running_class = machine, kind
        REPLICAS[id(machine)] = self
        self.code = fingerprinted(kind)
        if (transactions := transactions_of(machine)) is not None:
            transactions.serve()
        if self.txraft_files is not None:
            self.txraft_files.use(store_in(machine))
        self._modules = self._lineage.modules_of(kind)
        self._timers = TimerFaults()
        self._layout = layout_of(kind)
        self._own = self._lineage.schemas(kind)
        self.class_versions = {path: schema.version for path, schema in self._own.items()}
        self._objects = parts_in(machine)
        self._image = image_of(kind)
        self._dues: tuple[object, Dues] = None, NEVER  # A cache: a position, and the timers as they were there.
        # When the `on_leader` methods were last called, and after which entry. Then, by method: when it last proposed a
        # command, and that command.
        self._asked: tuple[int, tuple[int, int, int] | None] = (0, None)
        self._proposed: dict[str, tuple[int, bytes]] = {}

    def _require_sound(self) -> None:
        """
        Refuse a class with a mistake, such as a timer that never fires.

        This is only for classes that need release 0.3 or later. Any other class may have run with that mistake on an
        earlier release, so it gets at most a warning.

        :raises TypeError: the class has such a mistake.
        """
        if (store := store_in(self.machine)) is not None and store.is_open:
            raise TypeError("__init__ uses the Database, but its tables begin empty; add the first rows in a command")
        entry = upgrades.decode(cast(bytes, self.upgrade)[1:])
        for path, each in {"": entry, **entry.parts}.items():
            part = self._layout.parts[path]
            for why in lost_timers(part.machine):
                raise TypeError(why)
            try:
                self._initial_values(part, each)
            except ValueError as error:
                raise TypeError(f"the initial state of {part.title} doesn't fit its types: {error}") from None

    # -- commands and queries

    def apply(self, first_index: int, commands: Sequence[bytes], time_ms: int) -> list[bytes]:
        """
        See `IStateMachine`. A command is a call, or a pack of calls (`txraft.typed.calls.packs`).

        :raises WrongVersion: an entry activates a version that this server's class can't replace.
        """
        outcomes = []
        carry_out = self._run
        attributes = vars(self.machine)
        elapsed_ms = self.machine._position[2]
        is_usual = self.active is not None and self.switching.state.pending is None
        for index, call in enumerate(commands, first_index):
            attributes["_position"] = index, time_ms, elapsed_ms
            # A slice takes half as long as `startswith`.
            if is_usual and call[:1] != UPGRADE:
                outcomes.append(carry_out(call, True))
            else:
                outcomes.append(self._apply_unusual(call))
                attributes, carry_out = vars(self.machine), self._run
                is_usual = self.active is not None and self.switching.state.pending is None
        self._sums.add_entries(first_index, outcomes)
        return outcomes

    def outcomes(self) -> tuple[int, int]:
        return self._sums.errors % 2**64, self._sums.results % 2**64

    def _apply_unusual(self, entry: bytes) -> bytes:
        if entry.startswith(SWITCH):
            self.switching.apply(entry, self.position)
            return b""
        self.switching.void()
        is_pack = entry.startswith(PACK)
        if entry.startswith(UPGRADE) and not is_pack:
            return self._apply_own(entry)
        if self.active is None:
            raise WrongVersion("this log is of an earlier txraft, without versions. Move the data directory away")
        return self._apply_pack(entry) if is_pack else self._run(entry, True)

    def _apply_pack(self, pack: bytes) -> bytes:
        outcomes = []
        attributes, calls = vars(self.machine), calls_in(pack)
        decoded = self._decode_all(calls) if self._run == self._carry_out else []
        try:
            for number, data in enumerate(calls):
                attributes[IN_PACK] = number
                outcomes.append(
                    self._carry_out(data, True, False, decoded[number]) if decoded else self._run(data, True)
                )
        except BaseException as error:
            error.add_note(f"in call {len(outcomes) + 1} of the entry's pack")
            raise
        finally:
            # A snapshot doesn't have the call's number. So a later query must not get random numbers that depend on it.
            attributes.pop(IN_PACK, None)
        self._sums.add_pack(self.machine._position[0], outcomes)
        return encode_outcomes(outcomes)

    def _decode_all(self, calls: list[bytes]) -> list[Any]:
        """Decode the calls of a pack in one step, for speed. Return an empty list if one is long or fails to decode."""
        if max(map(len, calls), default=0) > MAX_DEPTH:
            return []
        try:
            return [*map(self._calls.decode_plain, calls)]
        except STOPPING:
            raise
        except BaseException:
            return []

    def call_costs(self) -> dict[str, int]:
        """Return how many microseconds a call has lately taken, for each command that has run on this server."""
        commands = (each for each in self.counts.values() if each.kind == "command" and each.calls)
        return {each.name: int(each.recent_s * 1e6) + 1 for each in commands}

    def query(self, request: bytes) -> bytes:
        return self._run(request, False)

    def _transact(self, data: bytes, as_command: bool) -> bytes:
        """Do what `_carry_out` does, for a machine with a `Database`."""
        transactions: Any = self.transactions
        if not as_command:
            return self._read(transactions, data)
        savepoint = transactions.begin()
        try:
            outcome = self._carry_out(data, True)
            if outcome[:1] == b"=":
                transactions.commit()
                return outcome
        except DatabaseError as error:
            # The database is too large, or a deferred constraint is broken.
            outcome = self._fail(error, self.counts.get(name_of_call(data).removeprefix(LEADER)))
        except BaseException:
            transactions.rollback(savepoint)
            raise
        transactions.rollback(savepoint)
        return outcome

    def _read(self, transactions: Transactions, request: bytes) -> bytes:
        store = transactions.store
        store.begin_query()
        try:
            outcome = self._carry_out(request, False)
        except DatabaseFailed as error:
            store.fail(error)
        finally:
            store.end_query()
        if store.trouble is not None:
            # This server's database has failed. `Stopped` sends the client to another server.
            raise Stopped(str(store.trouble))
        if not store.interrupted:
            return outcome
        # The query is unfinished even if the method has caught the interruption. `query_ended` will count its error, so
        # don't count that twice.
        if outcome[:1] != b"=" and (count := self._count_of(request)) is not None:
            count.errors -= 1
        unfinished = Unfinished(outcome)
        unfinished.machine, unfinished.statement = self, store.interrupted
        return unfinished

    def finish_query(self, request: bytes, limit_s: float) -> bytes:
        """See `txraft.machine_extras.Finisher`."""
        with self.transactions.store.patient(limit_s) if self.transactions else contextlib.nullcontext():
            outcome = self.query(request)
        if isinstance(outcome, Unfinished):
            why = f"the query was interrupted after {limit_s:g} s (query_timeout); add an index or a LIMIT"
            return encode_error(DatabaseError(f"{why} for `{outcome.statement}`"))
        if len(outcome) > MAX_RESULT_BYTES:
            why = f"the result has {len(outcome)} bytes, and the limit is {MAX_RESULT_BYTES}; return fewer rows"
            return encode_error(DatabaseError(why))
        return outcome

    def query_ended(self, request: bytes, answer: bytes | Exception, seconds: float) -> bytes:
        """See `txraft.machine_extras.Finisher`."""
        outcome = encode_error(answer) if isinstance(answer, Exception) else answer
        if (count := self._count_of(request)) is not None:
            count.errors += outcome[:1] != b"="
            count.seconds += seconds
        return outcome

    def _count_of(self, request: bytes) -> Count | None:
        return self.counts.get(name_of_call(request))

    def _repair(self, sql: bytes) -> bytes:
        """Run an operator's statement. The outcome has the number of changed rows."""
        self._forget_entry()
        try:
            if self.transactions is None:
                raise DatabaseError("the active version has no Database")
            return b"=%d" % self.transactions.run(self.transactions.store.repair, sql.decode(errors="replace"))
        except DatabaseError as error:
            return encode_error(error.with_traceback(None))

    def _carry_out(self, data: bytes, as_command: bool, is_unwrapped: bool = False, call: Any = None) -> bytes:
        """Return the outcome of a call. `call` is the decoded `data`, if the caller has that already."""
        attributes = self.machine.__dict__
        # Most commands use none of these three attributes. To look first is faster than to call `_forget_entry` each
        # time.
        if "now" in attributes or "elapsed" in attributes or "random" in attributes:
            self._forget_entry()
        try:
            if call is None:
                if len(data) > MAX_DEPTH:
                    require_flat(data)
                call = self._calls.decode_exactly(data) if is_unwrapped else self._calls.decode(data)
        except STOPPING:
            raise
        except BaseException as error:
            # Not only a `ValueError`: `__post_init__` of an argument's class may raise anything.
            if self._is_current and not is_deep(data) and (inner := unwrap(data)):
                return self._carry_out(inner, as_command, True)
            return self._refuse(data, error, is_unwrapped)
        count = began_s = None
        try:
            method, machine, about, its_count = self._methods[type(call)]
            if about.is_command is not as_command:
                raise TypeError(f"{method.__qualname__} is a {'query' if as_command else 'command'}")
            count = its_count
            count.left -= 1
            if not count.left:
                began_s = perf_counter()
            values = astuple(call)
            if not about.keywords:
                return encode_result(about, method(machine, *values), self._is_current)
            split = len(about.names) - len(about.keywords)
            named = dict(zip(about.keywords, values[split:], strict=False))
            return encode_result(about, method(machine, *values[:split], **named), self._is_current)
        except STOPPING:
            # These exceptions depend on the server, so they can't be the outcome. Another server may have applied the
            # command.
            raise
        except BaseException as error:
            return self._fail(error, count)
        finally:
            if began_s is not None:
                its_count.timed(began_s)

    def _fail(self, error: BaseException, count: Count | None) -> bytes:
        """Return the outcome of a call that has raised an exception. `count` is None if its method hasn't run."""
        self._sums.may_have_errors = True
        if isinstance(error, BUGS):
            self.bug = error, lines_of(error)
        outcome = encode_error(error, self._is_current, self._modules, attributes_as_json(error))
        if count is not None:
            count.errors += 1
            # This is no bug: the SQL of a new version fails until its tables are active, as on standby or in a replay.
            is_early = isinstance(error, InvalidStatement) and self.versions() != self.class_versions
            if count.kind == "command" and not is_early:
                self._bug_log.note(
                    error, outcome, f"{self._name}.{count.name}", self.position[0], bool(self.transactions)
                )
        # The machine may raise the same exception object again. Its traceback would then grow each time.
        error.__traceback__ = None
        return outcome

    def _refuse(self, data: bytes, error: BaseException, is_unwrapped: bool) -> bytes:
        """Return the outcome of a call that can't be decoded. Servers with another version return the same."""
        self._sums.may_have_errors = True
        try:
            tag = (TAG.decode_exactly(data) if is_unwrapped else TAG.decode(data)).tag
        except (ValueError, RecursionError):
            tag = ""
        if "/" not in tag or tag in self._tags:
            return encode_error(error.with_traceback(None), self._is_current, self._modules)
        method = tag.partition("/")[0]
        path = method.rpartition(".")[0]
        if path not in self.parts:
            path = ""
        name, version = full_name(self._name, path).rstrip("."), self.parts[path].version
        return f"?the cluster uses version {version} of {name}, which doesn't have this {self._name}.{method}".encode()

    def method_of(self, call: bytes) -> Callable[..., Any]:
        """Return the command or query that an entry or a request is for."""
        path, _, name = name_of_call(call.removeprefix(FROM_LEADER)).rpartition(".")
        return self._layout.parts[path].methods[name]

    def _forget_entry(self) -> None:
        """Clear the cached `now`, `elapsed` and `random`, so that the machine computes them for the current entry."""
        attributes = self.machine.__dict__
        for name in OF_ENTRY:
            if name in attributes:
                del attributes[name]

    def metrics(self) -> Mapping[str, float]:
        """Collect what `metrics` of the machine and of each part returns. Skip a command or query of that name."""
        found: dict[str, float] = {}
        for path, part in self.parts.items():
            method = getattr(type(part), "metrics", None)
            if inspect.isfunction(method) and not hasattr(method, "txraft_kind"):
                prefix = full_name(path, "").replace(".", "_")
                found |= {f"{prefix}{name}" if path else name: value for name, value in dict(method(part)).items()}
        return found

    # -- timers

    @property
    def next_timer_ms(self) -> int | None:
        """See `ITimedStateMachine`."""
        return self._next_dues().elapsed_ms if self._waking else None

    @property
    def next_time_ms(self) -> int | None:
        return self._next_dues().time_ms if self._waking else None

    def _next_dues(self) -> Dues:
        if self.switching.state.pending is not None:
            return NEVER
        # Each step that may change the state replaces the tuple `_position`. So the same tuple means the same timers.
        if self._dues[0] is not self.machine._position:
            self._dues = self.machine._position, earliest([*map(self._dues_of, self._waking)])
        return self._dues[1]

    def _dues_of(self, part: Machine) -> Dues:
        dues: Dues = self._attempt(part.wake_at, dues_of, self._is_current) or NEVER
        if self._timers.wakes:
            _, time_ms, elapsed_ms = position = self.machine._position
            self._timers.note_due(part.wake, dues.have_come(elapsed_ms, time_ms), position)
        return dues

    def failing_timers(self, elapsed_ms: int) -> dict[str, str]:
        found = {}
        for path, schema in self._schemas.items():
            if schema.wakes and (fault := self._timers.of_timer(self.parts[path], elapsed_ms)):
                found[full_name(path, fault[0])] = fault[1]
        for name, (proposer, _) in self._proposers.items():
            if failed := self._timers.faults.get(proposer):
                found[name] = f"{failed.what}, so the leader doesn't run its command"
        return {f"{self._name}.{name}": f"{self._name}.{name} {what}." for name, what in found.items()}

    def advance(self, index: int, time_ms: int, elapsed_ms: int) -> None:
        """See `ITimedStateMachine`."""
        self.machine.__dict__["_position"] = index, time_ms, elapsed_ms
        self._forget_entry()
        has_woken = False
        # A pending migration works on a copy of the state. So timers wait until the migration has ended.
        for part in self._waking if self.switching.state.pending is None else ():
            dues = self._dues_of(part)
            if dues is not NEVER and dues.have_come(elapsed_ms, time_ms):
                if not has_woken:
                    # `wake` must get other random numbers than the command at this index.
                    self.machine.random, has_woken = Random(f"wake {index} {time_ms}"), True
                before = self.bug
                self._attempt(part.wake, is_changing=True)
                path = next(path for path, each in self.parts.items() if each is part)
                self._sums.add_wake(index, path, self.bug[0] if self.bug and self.bug is not before else None)
                self._timers.wakes[part.wake] = self.machine._position
                self.txraft_additions.reset()

    def _attempt(
        self,
        method: Callable[[], Any],
        convert: Callable[..., Any] = lambda result: result,
        *more: Any,
        is_changing: bool = False,
    ) -> Any:
        """Call a method that no client waits for, and return its converted result, or None after an exception."""
        result = NO_RESULT
        try:
            result = self.transactions.run(method) if is_changing and self.transactions else method()
            result = convert(result, *more)
        except STOPPING:
            raise
        except BaseException as error:
            self.bug = error, lines_of(error)
            self._timers.note_error(method, error, result, self.machine._position[2])
            return None
        if self._timers.faults:
            self._timers.faults.pop(method, None)
        return result

    # -- commands of the leader

    def next_command(self, elapsed_ms: int) -> bytes | None:
        if not self._proposers or self.switching.state.pending is not None:
            return None
        asked_ms, position = self._asked
        if position == self.machine._position and 0 <= elapsed_ms - asked_ms < PROPOSAL_RETRY_MS:
            return None
        if any(0 <= elapsed_ms - at_ms < PROPOSAL_PAUSE_MS for at_ms, _ in self._proposed.values()):
            return None
        self._asked = elapsed_ms, self.machine._position
        self._forget_entry()
        # The method that has waited longest comes first, so that a busy one can't starve the others.
        for name in sorted(self._proposers, key=lambda name: self._proposed.get(name, (0, b""))[0]):
            proposer, target = self._proposers[name]
            command: bytes | None = self._attempt(proposer, _leader_entry, target)
            last_ms, last = self._proposed.get(name, (0, b""))
            if command is not None and not (command == last and 0 <= elapsed_ms - last_ms < PROPOSAL_RETRY_MS):
                self._proposed[name] = elapsed_ms, command
                return command
        return None

    def _apply_own(self, entry: bytes) -> bytes:
        """Apply an entry that no client has sent."""
        if entry.startswith(FLOOR):
            self.floor = self.floor.after(entry, self.position[1])
            self.floor.raise_counters(self.parts.values() if self.active else ())
            return b""
        if entry.startswith(REPAIR):
            return self._repair(entry[len(REPAIR) :])
        if not entry.startswith(FROM_LEADER):
            return self._upgrade(upgrades.decode(entry[1:]))
        call = entry[len(FROM_LEADER) :]
        of_clients, self._calls = self._calls, self._leader_calls
        try:
            outcome = self._run(call, True)
        finally:
            self._calls = of_clients
        if outcome[:1] == b"!":
            # No client gets this outcome.
            name = self.method_of(call).__qualname__
            self._log.warn("the leader's command {name} raised {error}", name=name, error=error_in(outcome))
        return outcome

    @property
    def has_counters(self) -> bool:
        """Whether this server's class has a part that issues tokens or ids."""
        return any(has_counters(part.machine) for part in layout_of(self._lineage.newest).parts.values())

    def floor_entry(self, cluster_id: str) -> bytes | None:
        """Return the entry that raises the counters of a restored or recovered cluster, or None if it was applied."""
        return None if self.floor.cluster_id == cluster_id else FLOOR + cluster_id.encode()

    # -- versions

    @property
    def version_in_force(self) -> int:
        """See `IVersionedMachine`."""
        return self.active.schema.version if self.active else 0

    @property
    def parts_in_force(self) -> dict[str, int]:
        versions = {path: schema.version for path, schema in self._schemas.items() if path}
        return versions | among_parts(schema.revision for schema in self._schemas.values())

    def active_methods(self) -> bytes:
        """Return the methods of the active version, for `txraft.typed.calls.narrowing`."""
        schemas = self._schemas.items()
        return METHODS.encode(
            {full_name(path, name): each for path, one in schemas for name, each in one.methods.items()}
        )

    def active_marks(self) -> tuple[int, dict[str, int]]:
        """Return the active version and the marks of its methods, for `txraft.typed.model.numbering`."""
        return self.version_in_force, self.active.marks if self.active else {}

    def next_upgrade(self, level: int, with_version: bool) -> bytes | None:
        active = self.active
        is_version_due = with_version and self.upgrade is not None
        if not is_version_due and (active is None or level <= active.level):
            return None
        if (level, is_version_due) not in self._upgrades:
            self._upgrades[level, is_version_due] = self._make_upgrade(level, is_version_due)
        return self._upgrades[level, is_version_due]

    def versions_entry(self, with_revision: bool) -> bytes:
        return self._make_upgrade(Level.V0_3, True, with_revision)

    def _upgrade(self, entry: Upgrade) -> bytes:
        """Activate the versions of the machine and its parts."""
        entries, before = {"": entry, **entry.parts}, self.versions()
        revision = self.parts_in_force.get(REVISION)
        tables = None if self.transactions is None else self._constant(self.transactions, SQL)
        if entry.applies_to(self._schemas):
            kind = self._lineage.running({path: each.schema for path, each in entries.items()})
            if kind != self.running_class:
                # The cluster begins with an old class, or it has reached this version without a migration.
                machine = copy_as(kind, self.running_class, self.state()) if before else make(kind)
                machine._position = self.position
                if self.transactions is not None and (store := store_in(machine)) is not None:
                    store.install(self.transactions.store.detach())
                self._use(kind, machine)
            for path, each in entries.items():
                vars(self._objects[path]).update(self._initial_values(self._layout.parts[path], each))
            parts = {path: each.schema for path, each in entry.parts.items()}
            self._follow(follow(self.active, entry.schema, entry.level, parts))
            if self.transactions is not None:
                self._follow_tables(self.transactions, tables)
            self.floor.raise_counters(self.parts.values())
            for path, version in self.versions().items():
                if version != before.get(path):
                    name = full_name(self._name, path).rstrip(".")
                    self._log.info("version {version} of {name} is active", version=version, name=name)
            if before and revision != (now := self.parts_in_force.get(REVISION)):
                self._log.info("revision {revision} of txraft's parts is active", revision=now)
        return b""

    def _follow_tables(self, transactions: Transactions, before: str | None) -> None:
        """
        Create or extend the tables, as the active version declares them. This server's class may declare later ones.

        :param before: the SQL schema of the previous version. None: that version had no `Database`.
        """
        now = self._constant(transactions, SQL)
        if before is None:
            transactions.store.create(now)
        else:
            transactions.store.extend(before, now)

    def follow_from(self, active: ActiveVersion, position: tuple[int, int, int]) -> None:
        """Let a new replica begin with these versions, after the entry at this position."""
        self._follow(active)
        self.machine._position = position

    def become(self, other: TypedStateMachine) -> None:
        """Take over the class, the state and the versions of the replica that a migration has made."""
        assert other.active is not None
        position = self.position
        self._use(other.running_class, other.machine)
        self.follow_from(other.active, position)
        self.floor.raise_counters(self.parts.values())

    @property
    def position(self) -> tuple[int, int, int]:
        """The index, the time and the elapsed time of the last entry."""
        return self.machine._position

    @property
    def txraft_position(self) -> tuple[int, int | None]:
        return self.position[0], vars(self.machine).get(IN_PACK)

    def state(self) -> dict[str, object]:
        """Return the attributes of the active versions, by their names with the path."""
        return self._state(self._schemas)

    def versions(self) -> dict[str, int]:
        """Return the active versions, by path."""
        return {path: schema.version for path, schema in self._schemas.items()}

    def _initial_values(self, part: Part, entry: Upgrade) -> dict[str, Any]:
        codec = _attributes_codec(self.running_class, part.path, *self._added(part, entry.schema))
        return msgspec.structs.asdict(codec.decode_exactly(entry.state))

    def _follow(self, active: ActiveVersion | None) -> None:
        """
        Switch calls, timers and the database to these versions.

        :param active: None: no version is active yet, so queries use the class.
        """
        self.active = active
        self._schemas = active.schemas if active else {}
        now = active or follow(None, self._own[""], parts={path: each for path, each in self._own.items() if path})
        self._is_current = now.level >= Level.V0_3 or (active is None and self._layout.is_new)
        self.parts = {path: self._objects[path] for path in now.schemas}
        for path, schema in now.schemas.items():
            self.parts[path].version = schema.version
            if self._own[path].revision > 1:
                self.parts[path]._txraft_revision = schema.revision
        self._waking = [self.parts[path] for path in waking_order(self._schemas) if self._schemas[path].wakes]
        self._follow_calls(now)
        self._follow_store()
        self._upgrades: dict[tuple[int, bool], bytes] = {}
        is_own = self.versions() == self.class_versions
        is_own = is_own and not any(own.is_ahead_of(self._schemas[path]) for path, own in self._own.items())
        self.upgrade = None if is_own else self._make_upgrade(Level.V0_3, True)
        self.txraft_additions.follow([*self._additions()], self._own[""].version)
        self._run = self.txraft_additions.around(self._run)

    def _additions(self) -> Iterator[Added]:
        """
        Yield the attributes that this server's class has and the active version lacks.

        Those that only a later revision adds are left out, since txraft's parts don't write to them early.
        """
        if self.active is None or self.upgrade is None:
            return
        entry, versions = upgrades.decode(self.upgrade[1:]), self.versions()
        for path, each in {"": entry, **entry.parts}.items():
            names = self._added(self._layout.parts[path], each.schema)
            is_revised = path in versions and each.schema.revision > self._schemas[path].revision
            if names and not (is_revised and each.schema.version == versions[path]):
                title = full_name(self._name, path).rstrip(".")
                codec = _attributes_codec(self.running_class, path, *names)
                yield Added(self._objects[path], title, path not in versions, codec, each.state)

    def _follow_store(self) -> None:
        """
        Run commands in transactions if the active version has a `Database`. So all servers begin at the same entry.
        """
        own = transactions_of(self.machine)
        self.transactions: Transactions | None = own if own is not None and own.path in self._schemas else None
        self._run = self._carry_out if self.transactions is None else self._transact
        if own is not None:
            own.store.is_active = self.transactions is not None
        if self.transactions is not None:
            self.transactions.store.limit(self._constant(self.transactions, MAX_BYTES))

    def _constant(self, transactions: Transactions, key: str) -> Any:
        return msgspec.msgpack.decode(self._schemas[transactions.path].constants[key])

    def _follow_calls(self, now: ActiveVersion) -> None:
        self._tags = frozenset(tag for tag in now.calls if LEADER not in tag)
        self._methods: dict[type, tuple[Callable[..., Any], Machine, Signature, Count]] = {}
        earlier, self.counts = self.counts, {}
        kinds, self._calls, self._leader_calls = _call_codecs(self.running_class, *now.calls)
        for tag, kind in kinds.items():
            path, _, name = tag.partition("/")[0].rpartition(".")
            method = self._layout.parts[path].methods[name]
            about = signature_of(method)
            count = Count(full_name(path, name.removeprefix(LEADER)), "command" if about.is_command else "query")
            if count.name in earlier and earlier[count.name].kind == count.kind:
                count = earlier[count.name]
            self._methods[kind] = original(method), self.parts[path], about, self.counts.setdefault(count.name, count)
        self._proposers = {
            part.full(name): (getattr(self.parts[path], name), part.methods[target])
            for path, part in self._layout.parts.items()
            for name, target in part.proposers.items()
            if path in self._schemas and target in self._schemas[path].methods
        }

    def _make_upgrade(self, level: int, with_version: bool, with_revision: bool = True) -> bytes:
        schemas = self._own if with_version or self.active is None else self._schemas
        if self._layout.is_new and schemas is self._own:
            # No release before 0.3 can serve this class. So the entry needn't wait for the members' level.
            level = max(level, Level.V0_3)
        if not with_revision:
            schemas = without_new_revision(schemas, self._schemas)
        new, before, entries = parts_in(make(self.running_class)), self.versions(), {}
        for path, schema in schemas.items():
            part = self._layout.parts[path]
            added = self._added(part, schema)
            codec = _attributes_codec(self.running_class, path, *added)
            encode = codec.encode_exactly if level >= Level.V0_3 else codec.encode
            entries[path] = Upgrade(
                before.get(path, 0), schema, encode({name: getattr(new[path], name) for name in added})
            )
        root = entries.pop("")
        return UPGRADE + upgrades.encode(msgspec.structs.replace(root, level=int(level), parts=entries))

    def _added(self, part: Part, schema: Schema) -> list[str]:
        """Return the attributes of this schema that the active version doesn't have."""
        known = self._schemas[part.path].attributes if part.path in self._schemas else ()
        return [name for name, kind in schema.attributes.items() if name not in known and kind != PART]

    def _state(self, schemas: Mapping[str, Schema]) -> dict[str, object]:
        """Return the attributes that these schemas have, by their names with the path."""
        return {
            full_name(path, name): getattr(self._objects[path], name)
            for path, schema in schemas.items()
            for name, kind in schema.attributes.items()
            if kind != PART
        }

    # -- comparing replicas

    @property
    def digest_method(self) -> str:
        """
        See `IComparedMachine`.

        The name has only the active versions, so that a server with a later class is compared, too.
        """
        parts = "".join(f", {path} {schema.version}" for path, schema in sorted(self._schemas.items()) if path)
        return f"{METHOD}, version {self.version_in_force}{parts}"

    def digest(self, progress: Callable[[int], None]) -> dict[str, bytes]:
        fields = Fields(self._schemas, self._own)
        digests = {name: digest_of(value, progress, fields) for name, value in self.state().items()}
        self.txraft_additions.fills_fields = fields.are_filled
        if (stored := self.transactions) is not None:
            digests |= {f"{stored.path} {table}": each for table, each in stored.store.digests(progress).items()}
        return digests

    def exact_digest(self, progress: Callable[[int], None]) -> bytes:
        """A `Database` needs none: `digest` has its rows with their ids, and the exact type and bits of each value."""
        return self._image.exact_digest(self.state(), Fields(self._schemas, self._own), progress)

    # -- snapshots

    def snapshot(self) -> Sequence[bytes]:
        """See `IStateMachine` and `chunks`."""
        return [*self.chunks()]

    def chunks(self) -> Iterator[bytes]:
        """
        See `IStreamedSnapshot`. The first chunk says which version is active, and the others have its attributes.

        :raises ValueError: no server could restore a value. The message names the attribute and the value.
        """
        state = self._state(self._schemas or self._own)
        later = [self.switching.state, self.floor]
        while later and later[-1] in (Switches(), Floor()):
            later.pop()
        head = _heads.encode((*self.position, self.active, *later))
        rows = self.transactions.store.chunks() if self.transactions is not None else ()
        return chain([head], rows, self._image.write(state) if self._is_current else self._chunks_of_0_2(state))

    def _chunks_of_0_2(self, state: dict[str, object]) -> Iterator[bytes]:
        """Yield a state as release 0.2 reads it: one value, which must be as its annotations say."""
        try:
            data = self._checked(state)
        except ValueError:
            # Find the attribute.
            for name, value in state.items():
                try:
                    self._checked({name: value})
                except ValueError as error:
                    advice = "Or upgrade txraft on all servers"
                    raise ValueError(f"{self._name}.{name} has {error}. {advice}") from None
            raise
        yield from (data[start : start + CHUNK_BYTES] for start in range(0, len(data), CHUNK_BYTES))

    def _checked(self, state: dict[str, object]) -> bytes:
        codec = StateCodec(_struct(self._layout.parts[""], [*state]))
        try:
            data = codec.encode(state)
            change = change_in([*state.values()], [*astuple(codec.decode(data))])
        except (TypeError, ValueError, RecursionError) as error:
            change = f"{', '.join(map(shown, state.values()))}: {error}"
        if change:
            raise ValueError(change)
        return data

    def restore(self, chunks: Sequence[bytes]) -> None:
        """
        See `IStateMachine`.

        :raises WrongVersion: this server's class can't replace the active version.
        """
        restoring = self.restoring()
        for chunk in chunks:
            restoring.add(chunk)
        restoring.finish()

    def restoring(self) -> _Restoring:
        return _Restoring(self)


@implementer(IRestoring)
class _Restoring:
    """Builds a replica's state from the chunks of a snapshot. `finish` then replaces the old state."""

    def __init__(self, replica: TypedStateMachine) -> None:
        self._replica = replica
        self._head: _Head | None = None
        self._kind = replica._lineage.newest
        self._reader: Reader | None = None
        self._rows: Receiver | None = None
        self._chunks_of_0_2: list[bytes] = []

    def add(self, chunk: bytes) -> None:
        if self._head is None:
            self._begin(_heads.decode(chunk))
        elif self._rows is not None and not self._rows.is_done:
            self._rows.add(chunk)
        elif self._reader is not None:
            self._reader.add(chunk)
        else:
            self._chunks_of_0_2.append(chunk)

    def _begin(self, head: _Head) -> None:
        lineage, active = self._replica._lineage, head.in_force
        if active is not None:
            self._kind = lineage.running(active.schemas)
            if active.level >= Level.V0_3:
                own = lineage.schemas(self._kind)
                is_upgrade = any(own[path].is_ahead_of(each) for path, each in active.schemas.items())
                self._reader = Reader(image_of(self._kind), is_upgrade)
            if (files := self._replica.txraft_files) is not None and _has_database(active):
                self._rows = new_store(self._kind).receiver(files.directory)
        self._head = head

    def finish(self) -> None:
        if self._head is None:
            raise ValueError("the snapshot is empty")
        replica, head, kind = self._replica, self._head, self._kind
        if self._reader is not None:
            state = self._reader.finish()
        elif head.in_force is not None:
            codec = StateCodec(_struct(layout_of(kind).parts[""], [*head.in_force.schema.attributes]))
            state = msgspec.structs.asdict(codec.decode(b"".join(self._chunks_of_0_2)))
        else:
            # No version was active yet, so the state was the initial one.
            state = state_of(make(kind), kind)
        rows = None if self._rows is None else self._rows.finish()
        if kind != replica.running_class:
            replica._use(kind, make(kind))
        if rows is not None and (store := store_in(replica.machine)) is not None:
            store.install(rows)
        set_state(replica.machine, state)
        replica._follow(head.in_force)
        replica.machine._position = head.index, head.time_ms, head.elapsed_ms
        if replica.transactions is not None:
            replica.transactions.store.mend_indexes()
        replica.switching.restore(head.switches)
        replica.floor = head.floor
        is_later = any(replica._own[path].version > version for path, version in replica.versions().items())
        replica.txraft_additions.lacked_fields = is_later and self._reader is not None and self._reader.has_added_fields


def is_typed_snapshot(first_chunk: bytes) -> bool:
    """Return whether a snapshot is that of a typed machine."""
    try:
        return _heads.decode(first_chunk).in_force is not None
    except ValueError:
        return False


def has_database(first_chunk: bytes) -> bool:
    """Return whether the chunks of a `Database` follow the first chunk of a snapshot."""
    return is_typed_snapshot(first_chunk) and _has_database(_heads.decode(first_chunk).in_force)


def _has_database(active: ActiveVersion) -> bool:
    return any(SQL in schema.constants for schema in active.parts.values())


def require_fit(machine: type[Machine], first_chunk: bytes | None, log: Iterable[tuple[int, bytes]]) -> None:
    """
    Check that a server with this class can start with a data directory, as far as versions and schemas tell.

    This runs no command and no migration, and reads no state.

    :param first_chunk: the machine's first chunk in the newest snapshot; None if there is no snapshot.
    :param log: index and bytes of each committed entry of the kind COMMAND after that snapshot.
    :raises WrongVersion: the server can't start with this data. It would give the same message.
    :raises ValueError: the chunk or an entry isn't of a typed machine.
    """
    active_schemas(machine, first_chunk, log)


def active_schemas(machine: Any, first_chunk: bytes | None, log: Iterable[tuple[int, bytes]]) -> dict[str, Schema]:
    """Do what `require_fit` does. Return the schemas that are active after the log, by path; none for a new cluster."""
    head = _Head(0, 0, 0, None) if first_chunk is None else _heads.decode(first_chunk)
    return require_log_fit(lineage_of(machine), head.in_force, head.switches, log)


def active_version(first_chunk: bytes | None, log: Iterable[tuple[int, bytes]]) -> int:
    """Return the version that is active after a log, whatever the class is; 0 for a new cluster. See `require_fit`."""
    head = _Head(0, 0, 0, None) if first_chunk is None else _heads.decode(first_chunk)
    first = head.in_force.schemas if head.in_force else {}
    *_, last = first, *(schemas for schemas, _ in changes_of_version(first, head.switches, log))
    return last[""].version if last else 0


# The codecs are cached. Making them takes longer than all the rest of a new replica, and each test of a program makes a
# new replica.


@functools.cache
def _call_codecs(machine: Any, *tags: str) -> tuple[Mapping[str, type], Codec, Codec]:
    """Return the type of the call with each tag, the codec of the clients' calls, and that of the leader's."""
    kinds: dict[str, type] = {}
    for tag in tags:
        path, _, name = tag.partition("/")[0].rpartition(".")
        about = signature_of(layout_of(machine).parts[path].methods[name])
        kinds[tag] = call_type(tag, about.names, about.types)
    of_clients = tuple(kind for tag, kind in kinds.items() if LEADER not in tag)
    of_leader = tuple(kind for tag, kind in kinds.items() if LEADER in tag) or (_NoCall,)
    return kinds, Codec(Union[of_clients]), Codec(Union[of_leader])  # noqa: UP007


@functools.cache
def _attributes_codec(machine: Any, path: str, *names: str) -> Codec:
    """Return the codec for the values of these attributes of a part."""
    return Codec(_struct(layout_of(machine).parts[path], names))


def _struct(part: Part, names: Sequence[str]) -> type[msgspec.Struct]:
    """Return a type for values of these attributes."""
    return msgspec.defstruct(part.machine.__name__, [(name, exact(part.attributes[name])) for name in names])


def _leader_entry(arguments: object, target: Callable[..., Any]) -> bytes | None:
    """Return the entry for what an `on_leader` method has returned."""
    if arguments is None:
        return None
    if not isinstance(arguments, tuple):
        raise TypeError(f"return the arguments of {target.__qualname__} as a tuple, or None; not {shown(arguments)}")
    call = encode_call(target, arguments, {})
    if len(call) > MAX_PROPOSAL_BYTES:
        raise ValueError(
            f"the arguments of {target.__qualname__} have {len(call)} bytes; use at most {MAX_PROPOSAL_BYTES}"
        )
    return FROM_LEADER + call
