"""A unit of time means the same wherever a person may write it."""

import datetime as dt
from decimal import Decimal

import pytest
from msgspec.inspect import type_info

from txraft.admin.cli.connection import duration
from txraft.admin.cli.recovery_target import parse_target
from txraft.config_values import milliseconds
from txraft.typed.json.json_texts import from_text
from txraft.util.durations import parse_duration


@pytest.mark.parametrize(
    ("text", "seconds"), [("1h30m", "5400"), ("1m1ms1min", "120.001"), (".5s", "0.5"), ("2.d", "172800"), ("0s", "0")]
)
def test_the_amounts_of_a_duration_add_up_exactly(text, seconds):
    assert parse_duration(text) == Decimal(seconds)


@pytest.mark.parametrize("text", ["", "5", "s", ".s", "1h30", "1 h", "-1s", "1,5h", "1month", "1M", "1s\n", "1e3s"])
def test_other_texts_are_no_duration(text):
    assert parse_duration(text) is None


@pytest.mark.parametrize(
    ("text", "ms"), [("9ms", 9), ("1.5sec", 1500), ("2min", 120_000), ("3hrs", 10_800_000), ("1w", 604_800_000)]
)
def test_a_key_a_flag_an_age_and_an_argument_agree(text, ms):
    assert milliseconds(maximum=ms).parse(text) == ms
    assert duration(0)(text) == ms / 1000
    assert parse_target(text, 1_000_000).time_ms == 1_000_000_000 - ms
    assert from_text(text, type_info(dt.timedelta), by_hand=True) * 1000 == ms
