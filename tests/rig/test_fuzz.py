"""The fuzzer's judge notices what it should, and its seeds pass. `make fuzz` does the fuzzing."""

from __future__ import annotations

import itertools

import pytest

from tests.rig import fuzz
from tests.rig.fuzz_targets import TARGETS


@pytest.mark.parametrize("name", TARGETS)
def test_the_seeds_pass(name):
    for seed in TARGETS[name].seeds:
        TARGETS[name].check(seed)


def test_a_part_of_some_inputs_is_repeated():
    assert fuzz.expanded(b"\1\1\0a1x") == b"a1x"
    assert fuzz.expanded(b"\0\1\0a1x") == b"a" + b"1" * (fuzz.LONG_BYTES + 1) + b"x"


def test_too_much_time_is_a_finding(monkeypatch):
    monkeypatch.setattr(fuzz.time, "process_time", itertools.count().__next__)
    with pytest.raises(AssertionError, match="3 bytes need more than"):
        fuzz.judge(len, b"abc", 5)


def test_too_much_memory_is_a_finding():
    with pytest.raises(AssertionError, match="bytes of memory"):
        fuzz.judge(lambda data: data * 1000, bytes(fuzz.LONG_BYTES), 1e6)
