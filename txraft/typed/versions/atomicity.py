"""
Refuses a class that expects a different rule for failed commands than its cluster has.

Under the *old rule*, a command that raises an exception keeps its earlier changes, unless the class has a `Database`.
Under the *new rule* (`ActiveVersion.is_atomic`), it changes nothing. A program may rely on the old rule, so the new one
starts only in a new cluster, or with a higher `version` of the root class once all members have release 0.16.

| the class runs under | it is refused for                                                                         |
|----------------------|-------------------------------------------------------------------------------------------|
| the new rule         | a change that an exception is meant to keep, such as a count of wrong passwords           |
| the old rule         | `keep_changes`, mutable attributes beside a `Database`, the types of `new_types`, or a    |
|                      | `raise` that leaves a change by accident; and for any edit, once a higher `version` would |
|                      | start the new rule                                                                        |

While the log doesn't show that all members have release 0.16, a higher `version` may get either rule, so the class must
fit both. Like those of `edits`, these refusals concern only the end of the log, and a replay never depends on them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from txraft.core.levels import Feature
from txraft.source_check.ledger import Finding
from txraft.source_check.source import read_module
from txraft.typed.lint.commands import ClassFindings, findings_in_class
from txraft.typed.model.machine import has_store
from txraft.typed.model.stores import mutable_attributes
from txraft.typed.values.generics import class_of
from txraft.typed.versions.advice import UnfitClass
from txraft.typed.versions.migration import version_of
from txraft.typed.versions.new_types import LINK, new_initial_values, new_type_uses
from txraft.typed.versions.schemas import ActiveVersion

_ALL_MEMBERS = f"txraft {Feature.ATOMIC_COMMANDS.release} on all members"


def require_fitting_rule(machine: Any, active: ActiveVersion | None, is_restore: bool, is_edit: bool) -> None:
    """
    Reject a class that doesn't fit the rule under which it would run.

    :param active: the version at the end of the log; None for a new cluster.
    :param is_restore: whether the data is a restored backup. Its cluster starts with this server as the only member.
    :param is_edit: whether the source isn't known to have ever been active.
    :raises UnfitClass: see the module's table.
    """
    is_higher = active is None or version_of(machine) > active.schema.version
    _require_none(_findings(machine).unstorable if is_higher or is_edit else ())
    if active is None or active.is_atomic:
        # Code that has run under this rule isn't judged again, so that a stricter check can't stop a cluster.
        _require_none(losses_in(machine) if is_higher or is_edit else ())
        return
    is_upgraded = is_restore or active.level >= Feature.ATOMIC_COMMANDS
    found = _findings(machine)
    # Here even the doubtful findings count, because the code may have relied on the old rule.
    losses = found.losses if is_higher and not (active.has_database and has_store(machine)) else []
    if is_higher and is_upgraded:
        _require_none(losses)
        return
    needs = [*new_type_uses(machine), *(f"{site} calls keep_changes()" for site in found.keeping)]
    needs += (f"{name} is mutable, beside a Database" for name in mutable_attributes(machine) if has_store(machine))
    if needs:
        raise _needs_new_rule(machine, active, is_upgraded, f"{needs[0]}, which needs each command to be a transaction")
    for fault in () if is_upgraded else new_initial_values(machine, active.schemas):
        raise _needs_new_rule(machine, active, is_upgraded, f"{fault}, which an earlier release would lose")
    if losses:
        fault = f"{losses[0].site} relies on a failed command keeping its changes, which a higher version may end"
        raise _needs_new_rule(machine, active, is_upgraded, fault)
    if has_store(machine):
        return
    if is_edit and is_upgraded and not is_restore:
        fault = f"{machine.__name__} has changed, and its tests assume that each command is a transaction"
        raise _needs_new_rule(machine, active, is_upgraded, fault)
    _require_none(found.accidents)


def losses_in(machine: Any) -> list[Finding]:
    """Return the findings that hold under the new rule. With a `Database`, no author has expected a change to stay."""
    return [] if has_store(machine) else [each for each in _findings(machine).losses if not each.is_doubtful]


def _findings(machine: Any) -> ClassFindings:
    try:
        return findings_in_class(machine)
    except Exception:
        # `require_safe` has warned about this.
        return ClassFindings([], [], [], [])


def _require_none(findings: Sequence[Finding]) -> None:
    if findings:
        facts = "\n".join(f"{each.site} {each.text}" for each in findings)
        advice = f"Correct the code, or add the comment `{findings[0].comment}` to a line that is right as it is"
        raise UnfitClass(f"{facts}\n{advice}", f"a correction of {findings[0].site}", LINK, facts=facts)


def _needs_new_rule(machine: Any, active: ActiveVersion, is_upgraded: bool, fault: str) -> UnfitClass:
    line = f"`version = {max(version_of(machine), active.schema.version + 1)}`"
    hint = "Call txraft.keep_changes() wherever a change must survive an exception, such as a count of wrong passwords"
    if not is_upgraded:
        advice = f"First run the previous code with {_ALL_MEMBERS}, and then deploy this class with {line}"
        return UnfitClass(f"{fault}. {advice}. {hint}", f"{_ALL_MEMBERS} first", LINK)
    advice = f"In this cluster, that starts with the next version, so write {line} in {_version_site(machine)}"
    return UnfitClass(f"{fault}. {advice}. {hint}", line, LINK)


def _version_site(machine: Any) -> str:
    """Return the place of a class's `version`, or of the class itself if it doesn't declare one."""
    kind = class_of(machine)
    module = read_module(kind.__module__)
    if (scope := module.classes.get(kind.__qualname__)) is None:
        return f"the class {kind.__name__}"
    statement = [scope, *module.bindings(scope, "version")][-1]
    return f"the class {kind.__name__} ({module.file}:{statement.lineno})"
