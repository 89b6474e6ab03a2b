"""The plugin that wraps a typed class, as configured with `state_machine=module:Class` in raft.conf."""

from __future__ import annotations

import inspect
import random
import re
from typing import Any

from zope.interface import implementer

from txraft.errors import ConfigError, MachineError
from txraft.frontend import Host, Plugin
from txraft.frontend.admission import admission_of
from txraft.interfaces import ISimulatedPlugin, IStateMachine
from txraft.machine_extras import ClassPlugin
from txraft.typed.calls.methods import is_command
from txraft.typed.counts import RecentTimes
from txraft.typed.lint.declarations import declaration_warnings
from txraft.typed.lint.type_warnings import surprises
from txraft.typed.lint.variables import variables_of
from txraft.typed.model.machine import Machine
from txraft.typed.model.revisions import revision_item
from txraft.typed.model.stores import fingerprinted
from txraft.typed.port import listen
from txraft.typed.random_calls import invent_call
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.values.generics import class_of
from txraft.typed.versions.migration import changed_results, lineage_of, renumbered_enums
from txraft.typed.versions.schemas import methods_of
from txraft.user_code.fingerprint import Code


@implementer(ISimulatedPlugin)
class TypedPlugin(Plugin, ClassPlugin):
    """
    Adapts a user's `Machine` class to the plugin interfaces of the server and the simulator.

    The plugin is named after the class: `BankAccounts` becomes `bank_accounts`. See `Plugin` and `ISimulatedPlugin`.
    """

    def __init__(self, machine: type[Machine]) -> None:
        """
        Validate the user's class by building it once, and derive the plugin's name and version.

        :raises ConfigError: the class can't be served. The message says why.
        """
        kind = class_of(machine)
        self.name = re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", machine.__name__).lower()
        self.description = (inspect.getdoc(kind) or f"{kind.__module__}:{kind.__qualname__}").splitlines()[0]
        self.machine = machine
        if self.name == "kv":
            raise ConfigError(f"{machine.__name__} has the name of txraft's key-value store; rename the class")
        try:
            TypedStateMachine(machine)
        except Exception as error:
            # The machine's own `__init__` may raise anything.
            raise ConfigError(f"{machine.__name__} can't be served: {error}") from error
        self._methods = methods_of(machine)
        # See `IMachineWithParts`.
        schemas = lineage_of(machine).schemas(machine)
        versions = {path: each.version for path, each in schemas.items() if path}
        versions |= revision_item(each.revision for each in schemas.values())
        parts = [f",{path}={version}" for path, version in sorted(versions.items())]
        self.version = f"{kind.version}{''.join(parts)}" if parts else kind.version

    def build(self, options: dict[str, str]) -> IStateMachine:
        # txraft's own keys `api_port` and `api_parts` look like settings of a class named `Api`.
        if unknown := options.keys() - {"api_port", "api_parts"}:
            raise ConfigError(f"{min(unknown)} is unknown: the state machine {self.name} has no settings")
        return TypedStateMachine(self.machine)

    def class_codes(self) -> list[tuple[Any, Code]]:
        classes = [self.machine, *(each.old for each in lineage_of(self.machine).migrations)]
        return [(kind, code) for kind in classes if (code := fingerprinted(kind))]

    def doubts(self) -> list[str]:
        """Lint the user's state machine class, and return a warning for each likely mistake."""
        try:
            found = [*declaration_warnings(self.machine), *variables_of(self.machine).registered_subclasses()]
            return [*found, *changed_results(self.machine), *renumbered_enums(self.machine), *surprises(self.machine)]
        except Exception as error:
            # The check looks at the module's globals, and a lazy proxy among them may raise anything.
            return [f"the source of {self.machine.__name__} can't be checked: {type(error).__name__}: {error}"]

    def front_end(self, host: Host, machine: Any, options: dict[str, str]) -> None:
        admission_of(host).times = RecentTimes(lambda: machine.counts)
        listen(host, machine)

    def command(self, rng: random.Random) -> bytes:
        return self._invent(True, rng)

    def query(self, rng: random.Random) -> bytes:
        return self._invent(False, rng)

    def _invent(self, as_command: bool, rng: random.Random) -> bytes:
        methods = [method for method in self._methods if is_command(method) == as_command]
        return invent_call(rng.choice(methods), rng) if methods else b""

    def check(self, machine: Any) -> None:
        if machine.bug is not None:
            error, lines = machine.bug
            raise MachineError(", ".join([f"{type(error).__name__}: {error}", *lines]))
        machine.check_parts()
