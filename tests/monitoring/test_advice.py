"""The order of the verdict's advice while the cluster can't commit. Server s1 is asked."""

from __future__ import annotations

import re

import pytest

from txraft import reason_codes
from txraft.admin import tables
from txraft.core.levels import CURRENT, OLDEST_PEER
from txraft.core.membership import Membership
from txraft.formats.codec import PROTOCOL_VERSION, Hello
from txraft.monitoring.reports import Absence, ServerReport
from txraft.monitoring.verdict import judge
from txraft.net.handshake import Registry, refusal_in, refusal_of, release_refusal
from txraft.node.reason import Reason
from txraft.seams import Identity

STEPS = {
    "start": "Start ",
    "free": "Free some space",
    "check disk": "Check its disk",
    "catch up": "far behind",
    "wait": "must wait until the cluster accepts writes again",
    "remove": "[Rr]emove it from the cluster",
    "replace": "raftctl replace",
    "recover": "raftctl recover",
    "warning": "can lose acknowledged writes",
    "rebuild": "raftctl rebuild",
    "upgrade": "upgrade txraft",
}

FINDINGS = {
    "full": Reason(reason_codes.DISK_FULL, "Free some space.", is_out=True),
    "hung": Reason(reason_codes.SLOW_DISK, "A disk write is taking long.", is_out=True),
    "behind": Reason(reason_codes.FAR_BEHIND, "This server is far behind.", is_out=True),
    "diverged": Reason(reason_codes.DIVERGED, "Run `raftctl rebuild`.", is_out=True),
    "foreign": Reason(reason_codes.OTHER_DATA_DIRECTORY, "Remove it from the cluster.", is_out=True),
    "new": Reason(reason_codes.NOTHING_COMMITTED, "This leader has committed nothing.", is_out=True),
}


def detail(server_id, state):
    """Return the text that s1's link to this server shows."""
    us = Identity("test/1", "s1", 1)
    hello = Hello(PROTOCOL_VERSION, "", server_id, "s1", 7, start=5)
    if state == "wiped":
        return refusal_of(hello, us, [server_id], {server_id: 2})
    if state == "0.13":
        return release_refusal(hello, OLDEST_PEER)
    registry = Registry()
    registry.us = Identity("", "s1", 1)
    registry.is_outdated = lambda hello: True
    outdated = registry.refusal_of(Hello(PROTOCOL_VERSION, "test/1", server_id, "s1", 7, level=CURRENT))
    refuses_us = refusal_in(Hello(PROTOCOL_VERSION, "", server_id, "s1", 0, refusal=outdated))
    return {"old": outdated, "refuses": refuses_us}.get(state, "")


def advice(states):
    """Return the steps in the order in which `raftctl health` prints them."""
    states = {f"s{number}": state for number, state in enumerate(states.split(), 1)}
    absent = ("down", "wiped", "old", "refuses", "hung", "0.13")
    down = {
        name: Absence("why", 0, detail(name, state), needs_upgrade=state == "0.13")
        for name, state in states.items()
        if state in absent
    }
    leader_id = "s1" if 2 * len(down) < len(states) else None
    reports = {
        name: ServerReport(leader_id=leader_id, down=down, findings=[FINDINGS[state]] if state in FINDINGS else [])
        for name, state in states.items()
        if name not in down or state == "hung"
    }
    verdict = judge("s1", Membership("test", tuple(states)), reports)
    problems = [{"sentence": each.sentence, "advice": each.advice} for each in verdict.problems]
    text = " ".join(tables.verdict({"summary": verdict.summary, "problems": problems}))
    found = sorted((each.start(), name) for name, words in STEPS.items() for each in re.finditer(words, text))
    return ", ".join(name for _, name in found)


@pytest.mark.parametrize(
    ("states", "expected"),
    [
        ("ok ok down", "start, replace"),
        ("ok ok wiped", "remove"),
        ("ok diverged wiped", "rebuild, remove"),
        ("ok down wiped", "start, recover, wait, remove"),
        ("ok wiped down", "start, recover, wait, remove"),
        ("ok old down", "start, recover, wait, remove"),
        ("ok wiped hung", "check disk, recover, wait, remove"),
        ("ok wiped wiped", "recover, warning"),
        ("ok wiped old", "recover, warning"),
        ("ok wiped full", "free, wait, remove"),
        ("full wiped ok", "free, wait, remove"),
        ("ok wiped behind", "catch up, wait, remove"),
        ("foreign full ok", "free, remove, wait"),
        ("ok down full", "free, start, wait, replace"),
        ("new down full", "free, start, wait, replace"),
        ("diverged down full", "free, start, wait, replace, rebuild, wait"),
        ("ok ok wiped wiped down", "start, recover, wait, remove, remove"),
        ("ok wiped wiped wiped down", "recover, warning"),
        ("ok behind full wiped ok", "free, catch up, wait, remove"),
        # These peers still have their data. They say that s1 doesn't.
        ("ok refuses refuses", "remove, remove, recover"),
        ("ok ok 0.13", "upgrade"),
        ("ok 0.13 0.13", "upgrade, upgrade"),
        ("ok 0.13 down", "start, upgrade"),
        ("ok 0.13 wiped", "upgrade, wait, remove"),
        ("ok 0.13 down down down", "start, upgrade, recover"),
    ],
)
def test_the_step_that_restores_a_majority_comes_first(states, expected):
    assert advice(states) == expected


@pytest.mark.parametrize(
    ("disk", "applied_index", "is_shown"), [("full", 4, False), ("hung", 4, False), ("full", 5, True), ("", 4, True)]
)
def test_only_a_stuck_servers_old_report_of_a_divergence_is_ignored(disk, applied_index, is_shown):
    findings = [Reason(reason_codes.DIVERGED, "s3 differs.", "s3", is_out=True), *[FINDINGS.get(disk)] * bool(disk)]
    reports = {name: ServerReport(leader_id="s1", applied_index=5) for name in ("s1", "s3")}
    reports["s2"] = ServerReport(leader_id="s1", applied_index=applied_index, findings=findings)
    verdict = judge("s1", Membership("test", ("s1", "s2", "s3")), reports)
    assert (reason_codes.DIVERGED in [each.code for each in verdict.problems]) is is_shown


def test_a_learners_full_disk_is_not_the_first_step():
    reports = {"s2": ServerReport(leader_id="s1", findings=[FINDINGS["full"]])}
    reports["s1"] = ServerReport(leader_id="s1", down={"s3": Absence("why", 0)})
    reports["s0"] = ServerReport(leader_id="s1", findings=[Reason(reason_codes.DISK_FULL, "Full.", is_out=True)])
    verdict = judge("s1", Membership("test", ("s1", "s2", "s3"), learners=("s0",)), reports)
    assert [each.server_ids for each in verdict.problems] == [("s2",), ("s3",), ("s0",)]
