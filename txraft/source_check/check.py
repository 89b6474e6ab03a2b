"""The source check's entry point, for servers, `--check-config`, the development tools and the test doubles."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from txraft.errors import UnsafeCode
from txraft.machine_extras import MachineExtras
from txraft.user_code.ownership import is_framework
from txraft.util.loading import without_collections

if TYPE_CHECKING:
    from txraft.source_check.ledger import Finding

_DOCS = "docs/source-check.md"
_of_plugins: dict[type, Sequence[Finding]] = {}


def require_safe(machine: object, is_active: Callable[[], bool] = lambda: False, is_new: bool = True) -> list[str]:
    """
    Refuse a state machine whose source shows that it would corrupt its state. Each class is checked once per process.

    Return a warning if the source couldn't be checked, and otherwise nothing.

    :param machine: the result of a plugin's `build`.
    :param is_active: returns whether the cluster already runs this code, which changes the advice.
    :param is_new: whether the cluster is certainly new. See `MachineExtras.source_findings`.
    :raises UnsafeCode: the message has one line for each finding, followed by the advice.
    """
    try:
        with without_collections():
            findings = _findings_in(machine, is_new)
    except Exception as error:
        # Neither a missing file nor a bug in this check may keep a server from starting.
        return [f"the source of the state machine wasn't checked: {type(error).__name__}: {error}; see {_DOCS}"]
    if findings:
        raise UnsafeCode("\n".join([*map(_line, findings), _advice(findings, is_active)]))
    return []


def _findings_in(machine: Any, is_new: bool) -> Sequence[Finding]:
    kind = type(machine)
    if isinstance(machine, MachineExtras):
        return machine.source_findings(is_new)
    if kind not in _of_plugins and not is_framework(kind.__module__):
        # txraft's own machines don't need these modules.
        from txraft.source_check.plugins import findings_in_plugin

        _of_plugins[kind] = findings_in_plugin(machine)
    return _of_plugins.get(kind, ())


def _line(finding: Finding) -> str:
    if not finding.rescue:
        return f"{finding.site} {finding.text}"
    return (
        f"{finding.site} {finding.text}. If a cluster runs this code, stop no server before you have saved the data: "
        f"{finding.rescue}. Then {finding.remedy}"
    )


def _advice(findings: Sequence[Finding], is_active: Callable[[], bool]) -> str:
    comments = " or ".join(sorted({f"`{each.comment}`" for each in findings}))
    # A deployment starts from a snapshot, so it would lose the state of a stub, which has its own rescue.
    if not any(each.is_stub for each in findings) and is_active():
        why = "If the servers are running, deploy the correction. If they are down, the replay needs this code"
        why = "A new interface changes how its log replays" if any(each.is_undeclared for each in findings) else why
        return (
            f"This is the cluster's active code. {why}: add the comment {comments} to each line above, which is no "
            f"deployment, start the server, and only then deploy the correction. See {_DOCS}"
        )
    return f"Correct the code, or add the comment {comments} to a line that is right as it is. See {_DOCS}"
