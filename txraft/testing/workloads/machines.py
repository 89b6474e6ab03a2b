"""The workload for simulating a user's own state machine. Its plugin provides commands, queries and an invariant."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure
from zope.interface import Invalid
from zope.interface.verify import verifyObject

from txraft.config.plugins import check_service_keys, find_state_machine, id_of
from txraft.config_values import build_with
from txraft.deploy.rules.own_code import wants_protection
from txraft.deploy.switch.result_check import ResultCheck
from txraft.errors import ConfigError
from txraft.interfaces import ISimulatedPlugin
from txraft.machine_extras import ClassPlugin, MachineExtras
from txraft.node import RaftNode
from txraft.source_check.check import require_safe
from txraft.testing.checks.invariants import require
from txraft.testing.checks.replays import check_in_other_processes, check_restore
from txraft.testing.checks.replicas import Answered, Chronicle, MachineBroken, Replica
from txraft.testing.workloads.workload import Outcomes


def find_simulated(machine: str, options: Mapping[str, str]) -> Any:
    """
    Find a state machine's plugin, check that it can be simulated with these options, and return it.

    :param machine: as `state_machine=` in raft.conf.
    :param options: the machine's settings in raft.conf.
    :raises ConfigError: there is no such plugin, it can't be simulated, it refuses the options, or the source check
        refuses its machine.
    """
    plugin = find_state_machine(machine)
    try:
        verifyObject(ISimulatedPlugin, plugin)
    except Invalid as error:
        why = " ".join(str(error).split())
        raise ConfigError(f"state_machine: {machine} cannot be simulated, see ISimulatedPlugin: {why}") from error
    check_service_keys(plugin, options)
    require_safe(build_with(plugin, dict(options)))
    return plugin


class MachineWorkload:
    """
    Clients that send the plugin's random commands and queries. A request is `command` or `query`, and a random seed.

    The log orders all commands, and a deterministic machine answers each query from one of the states in that order. So
    the history is linearizable if all replicas agree, and if no request is answered from a state older than one that
    was used for an answer before the request started.

    :ivar stuck_results: a warning for each reason why a standby couldn't relay a plugin's result.
    """

    def __init__(self, machine: str, options: Mapping[str, str], seed: int) -> None:
        """
        :param machine: see `find_simulated`.
        :param options: see `find_simulated`.
        :param seed: decides how batches are split, and at which index a snapshot is restored.
        """
        self.outcomes = Outcomes()
        self._results = ResultCheck()
        self.stuck_results = self._results.warnings
        # Every other run applies commands one at a time, so that an error names the right one.
        self.chronicle = Chronicle(splits=seed % 2 == 1)
        self._reference = machine
        self._options = dict(options)
        self._plugin = find_simulated(machine, options)
        self.machine_id = id_of(self._plugin)
        built = self._build()
        self._is_relayed = not isinstance(built, MachineExtras) and wants_protection(self._plugin, built) is not False
        self._seed = seed
        self._starts: Counter[str] = Counter()
        self._proposed: Counter[bytes] = Counter()
        self._answered_index = 0
        self._stale: list[tuple[str, str, int, int]] = []

    def machine(self, server_id: str) -> Replica:
        """See `Workload`."""
        restarts = self._starts[server_id]
        self._starts[server_id] += 1
        name = f"{server_id} after restart {restarts}" if restarts else server_id
        return Replica(self._build, self._plugin.check, self.chronicle, name, self._seed)

    def _build(self) -> Any:
        return build_with(self._plugin, dict(self._options))

    def draw(self, rng: random.Random) -> tuple[str, ...]:
        return rng.choice(("command", "command", "query")), str(rng.randrange(2**32))

    def probe(self, number: int) -> tuple[str, ...]:
        return ("command", "query")[number % 2], str(number)

    def request(self, node: RaftNode, *words: str) -> Deferred[bool]:
        kind, number = words
        before = self._answered_index
        outcome = self._send(node, kind, random.Random(int(number)))

        def answered(answer: Answered) -> bool:
            self.outcomes.answered()
            if self._is_relayed and kind == "command":
                self._results.commands([answer.value])
            elif self._is_relayed and not isinstance(answer.value, Exception):
                self._results.query(answer.value)
            # Queries may see the same state, but each command makes a new one.
            if answer.index < before + (kind == "command"):
                self._stale.append((kind, number, answer.index, before))
            self._answered_index = max(self._answered_index, answer.index)
            return True

        def failed(failure: Failure) -> bool:
            self.outcomes.failed(failure)
            return False

        return outcome.addCallbacks(answered, failed)

    def _send(self, node: RaftNode, kind: str, rng: random.Random) -> Deferred[Any]:
        if kind == "query":
            return node.read(_draw(self._plugin.query, rng))
        command = _draw(self._plugin.command, rng)
        self._proposed[command] += 1
        return node.propose(command)

    def check_agreement(self, machines: Mapping[str, Any]) -> None:
        for server_id, machine in sorted(machines.items()):
            index = machine.position[0]
            require(index >= self._answered_index, "an acknowledged command is lost", server_id, index)

    def check_history(self) -> bool:
        require(
            not self._stale, "an answer is older than an earlier one (kind, number, index, earlier index)", *self._stale
        )
        applied = Counter(step.what for step in self.chronicle.entries.values() if isinstance(step.what, bytes))
        # Ignore upgrade commands, which the node itself has proposed.
        applied.pop(getattr(self._build(), "upgrade", b""), None)
        if isinstance(self._plugin, ClassPlugin):
            from txraft.typed.calls.prefixes import UPGRADE

            applied = Counter({command: count for command, count in applied.items() if command[:1] != UPGRADE})
        twice = applied - self._proposed
        require(not twice, "a command was applied more often than it was proposed", *twice)
        check_restore(self._build, self.chronicle, random.Random(self._seed))
        check_in_other_processes(self._reference, self._options, self.chronicle)
        if isinstance(self._plugin, ClassPlugin):
            from txraft.testing.checks.kept_changes import check_rollbacks

            check_rollbacks(self._build(), self.chronicle)
        return True


def _draw(draw: Callable[[random.Random], object], rng: random.Random) -> bytes:
    try:
        drawn = draw(rng)
    except Exception as error:
        raise MachineBroken(f"the plugin's {draw.__name__}() raised: {type(error).__name__}: {error}") from error
    if type(drawn) is not bytes:
        raise MachineBroken(f"the plugin's {draw.__name__}() must return bytes; it returned {drawn!r}")
    return drawn
