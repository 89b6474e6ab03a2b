"""The table `ReportKind`, `proto/raft.proto` and `docs/formats.md` list the same kinds of reports."""

from __future__ import annotations

import importlib.util
import re
from pathlib import Path

from txraft.core.levels import Level
from txraft.monitoring import reports
from txraft.node.report_kinds import ReportKind

ROOT = Path(__file__).parents[2]
PROTO = (ROOT / "proto/raft.proto").read_text()

KINDS = ReportKind.__members__
"""Unlike a loop over the enum, this also has a kind that repeats another one's prefix."""

SECTIONS = re.findall(r"(?m)^// (\w+): (?:no prefix|prefix (\w+)), level (\d+)\n((?://  .*\n)*)", PROTO)


def test_each_kind_of_report_has_a_first_byte_of_its_own():
    prefixes = [kind.prefix for name, kind in KINDS.items() if name != "HEALTH"]
    first_bytes = [reports.encode(reports.ServerReport())[:1], *prefixes]
    assert {len(each) for each in first_bytes} == {1}
    assert sorted(first_bytes) == sorted({*first_bytes})


def test_raft_proto_has_the_prefix_of_each_kind():
    told = [(name, bytes.fromhex(prefix)) for name, prefix, _, _ in SECTIONS]
    assert told == [(name, kind.prefix) for name, kind in KINDS.items()]


def test_raft_proto_explains_each_kind():
    topics = {name: re.findall(r"(?m)^//   (\w[\w ]*): ", text) for name, _, _, text in SECTIONS}
    assert topics == {name: ["Encoding", "Purpose", "Needed by", "If lost"] for name in KINDS}


def test_the_modules_that_raft_proto_names_exist():
    names = {*re.findall(r"(?<!package )\btxraft(?:\.\w+)+", PROTO)}
    assert "txraft.node.report_kinds" in names
    assert [name for name in sorted(names) if importlib.util.find_spec(name) is None] == []


def test_the_page_on_formats_has_each_prefix_with_its_first_release():
    told, subject = [], ""
    for row in re.findall(r"(?m)^\|(.*\|.*\|.*\|.*\|.*)\|$", (ROOT / "docs/formats.md").read_text()):
        name, _, release, *_ = (cell.strip() for cell in row.split("|"))
        subject = name or subject
        if "reports" in subject:
            told += [(bytes.fromhex(prefix), release) for prefix in re.findall(r"`([0-9a-f]{2})`", row)]
    levels = {bytes.fromhex(prefix): Level(int(level)) for _, prefix, level, _ in SECTIONS if prefix}
    assert sorted(told) == sorted((prefix, level.release) for prefix, level in levels.items())
