"""Scripts in entries of version 2 do exactly what they did in txraft 0.2, unless they crashed or hashed an address."""

from __future__ import annotations

import json
from hashlib import sha1

import pytest

from tests.support.old_scripts import RECORDED, SOURCES, TRANSACTION, machine_of_version_2, outcome, script_entry
from txraft.kv.store.sandbox import STOPPED
from txraft.kv.store.values import Refused

SLOW = [source for source in SOURCES if source.startswith("while") and "ARGV, 0" not in source and "350" not in source]
CASES = [pytest.param(source, marks=[pytest.mark.full] * (source in SLOW)) for source in [*SOURCES, TRANSACTION]]


@pytest.mark.gate
@pytest.mark.parametrize("source", CASES)
def test_an_old_entry_has_the_recorded_result_and_state(source: str) -> None:
    assert outcome(source) == json.loads(RECORDED.read_text())[source]


@pytest.mark.parametrize(
    "source",
    [
        "return unpack({}, 0, 2^31 - 1)",
        "return unpack({}, -2^31, 2^31 - 1)",
        "return unpack({}, '-2147483647')",
        "return unpack({}, 2^31, 2^32 + 0.5)",
        "local function f() return {}, 0, 2^31 - 1 end return unpack(f())",
        "return _G['un' .. 'pack']({}, 0, 2^31 - 1)",
    ],
)
def test_an_old_entry_that_crashed_in_unpack_gets_an_error(source: str) -> None:
    [result] = machine_of_version_2().apply(2, [script_entry(source)], 0)
    assert isinstance(result, Refused)
    assert b"too many results to unpack" in result.text


def test_an_old_entry_that_survives_the_overflow_and_reaches_a_limit_is_not_run_without_the_guard() -> None:
    [result] = machine_of_version_2().apply(2, [script_entry("pcall(unpack, {}, 0, 2^31 - 1) while true do end")], 0)
    assert result == STOPPED


def test_an_old_entry_hashes_no_address() -> None:
    entry = script_entry("return {redis.sha1hex(ARGV), redis.sha1hex(type), redis.sha1hex(cjson.null)}")
    assert machine_of_version_2().apply(2, [entry], 0) == [[sha1(b"").hexdigest().encode()] * 3]
