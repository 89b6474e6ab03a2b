"""What the comparison of replicas has found, as plain values and as sentences for operators."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain

import attrs

from txraft.sessions.comparisons import Findings, Point, Report, Round

EQUAL, DIFFERS, NOT_CHECKED = "equal", "differs", "not checked"


@attrs.frozen(kw_only=True)
class ComparisonStatus:
    """
    The last comparison of the members' states. It is replicated, so each server that has caught up says the same.

    :ivar result: "equal": all members had the same state at `index`. "differs": at least two states differ. This result
        stays until they are found equal or are rebuilt. "not checked": no difference is known, but not all were
        compared.
    :ivar index: the entry at which the states were last compared; 0: never.
    :ivar age_s: how many seconds ago that was; None: never. An idle cluster isn't compared again.
    :ivar agreed_index: the last entry at which the states agreed; 0: none. With a difference, this is about the
        differing servers. Otherwise it is about all members.
    :ivar agreed_time_ms: the time of that entry, in ms since 1970.
    :ivar equal: the members that had the same state at `index`.
    :ivar differing: the members whose state differs from another's.
    :ivar quarantined: the differing members that give clients no results, since a majority or the operator chose
        another state. If this is empty although states differ, no majority agrees, and all servers go on serving.
    :ivar rebuilding: the differing members that wait for a snapshot, after `raftctl rebuild`.
    :ivar with_changed_code: the members whose state differs because their code isn't the active one. No client sees
        that state, so they count as unchecked.
    :ivar unchecked: the members that weren't compared.
    :ivar parts: the parts of the state that differ, such as attributes of a typed machine.
    :ivar why_unchecked: why not all members were compared; empty if all were.
    """

    result: str = NOT_CHECKED
    index: int = 0
    age_s: float | None = None
    agreed_index: int = 0
    agreed_time_ms: int = 0
    equal: tuple[str, ...] = ()
    differing: tuple[str, ...] = ()
    quarantined: tuple[str, ...] = ()
    rebuilding: tuple[str, ...] = ()
    unchecked: tuple[str, ...] = ()
    parts: tuple[str, ...] = ()
    why_unchecked: str = ""
    with_changed_code: tuple[str, ...] = ()


def describe_findings(
    findings: Findings, members: Mapping[str, int], time_ms: int, is_pending: bool, why_outdated: str
) -> ComparisonStatus:
    """
    Return the status for these findings.

    :param members: the data directory id of each present member.
    :param time_ms: the time of day now.
    :param is_pending: reports on the last check are still expected. Then the check before it is shown.
    :param why_outdated: why no check follows although one is needed; empty if checks take place.
    """
    alarms = findings.alarms_of(members)
    shown = findings.previous if is_pending and findings.previous and not alarms else findings.current
    reports = [report for report in shown.compared if members.get(report.server_id) in (0, report.directory)]
    # The largest group of equal states, unless a majority of the voters has another state.
    model = shown.majority() or max(reports, key=lambda report: len(shown.like(report)), default=None)
    equal = [each.server_id for each in reports if model and each.says_same(model) and each.server_id not in alarms]
    if len(equal) < min(2, len(members)):
        equal = []
    changed = {server_id: parts for server_id, parts in findings.changed.items() if server_id in members}
    unchecked = [server_id for server_id in members if server_id not in (*equal, *alarms)]
    causes = [f"{server_id}: {cause}" for server_id in unchecked if (cause := _cause(server_id, shown, model))]
    agreed = min(findings.agreed.get(server_id, Point()) for server_id in alarms) if alarms else findings.all_agreed
    return ComparisonStatus(
        result=DIFFERS if alarms else NOT_CHECKED if unchecked or why_outdated else EQUAL,
        index=shown.at.index,
        age_s=max(0, time_ms - shown.at.time_ms) / 1000,
        agreed_index=agreed.index,
        agreed_time_ms=agreed.time_ms,
        equal=tuple(equal),
        differing=tuple(alarms),
        with_changed_code=tuple(changed),
        quarantined=tuple(server_id for server_id, alarm in alarms.items() if alarm.is_quarantined),
        rebuilding=tuple(server_id for server_id, alarm in alarms.items() if alarm.rebuild_index),
        unchecked=tuple(unchecked),
        parts=tuple(sorted({*chain(*(alarm.parts for alarm in alarms.values()))})),
        why_unchecked=why_outdated or "; ".join(causes) or ("no other server has reported" if unchecked else ""),
    )


def _cause(server_id: str, shown: Round, model: Report | None) -> str:
    """Return why a member wasn't compared; empty if the cause lies with the other members."""
    report = shown.reports.get(server_id)
    if report is None:
        return "it hasn't reported"
    if not report.problem and model is not None and report.method != model.method:
        return f"it has another version of txraft or of the state machine than {model.server_id}"
    return report.problem


def alarm_of(status: ComparisonStatus) -> list[str]:
    """Return a sentence for each difference between replicas, with the remedy; none if no difference is known."""
    if status.result != DIFFERS:
        return []
    where = f" in {', '.join(status.parts)}" if status.parts else ""
    agreed = (
        f"The states last agreed at entry {status.agreed_index}."
        if status.agreed_index
        else "The states were never found equal."
    )
    sentences = [
        f"The state of {server_id} is being rebuilt. Until then, {server_id} gives clients no results."
        if server_id in status.rebuilding
        else f"The state of {server_id} differs from the majority's{where}, so {server_id} gives clients no results. "
        f"{agreed} Correct the cause, then run `raftctl rebuild {server_id}`."
        for server_id in status.quarantined
    ]
    if disputed := [server_id for server_id in status.differing if server_id not in status.quarantined]:
        sentences.append(
            f"The state differs between servers{where}, and no majority agrees with {', '.join(disputed)}. Clients get "
            f"different results. {agreed} Choose the state to keep before you restart a server, since a restart can "
            "change its state: `raftctl rebuild --keep SERVER`. Then correct the cause."
        )
    return sentences
