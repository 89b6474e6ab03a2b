"""Indexes, ages and times as people type them, on a host in Berlin."""

from __future__ import annotations

import contextlib
import random
import time
from datetime import datetime

import pytest

from txraft.admin.cli.recovery_target import parse_target, show_local

NOW_S = datetime.fromisoformat("2030-01-10T13:00+01:00").timestamp()
TIMES = {
    "2030-01-10T12:00Z": ["now", "0s", "13:00", "1pm", f"@{NOW_S}"],
    "2030-01-10T11:00Z": ["1h", "60m", "12:00", "12 PM", "today 12:00", "11:00Z", "12:00+01:00", "12:00 Europe/Paris"],
    "2030-01-10T11:50Z": ["10 minutes ago", "10min", " 10  MIN\r\n", "600s"],
    "2030-01-10T10:30Z": ["1h30m", "1.5h", "1 h 30 min ago", "16:00+0530", "5:30 -05"],
    "2030-01-09T13:30Z": ["yesterday 14:30", "Yesterday 2:30pm", "14:30", "2030-01-09 14:30"],
    "2030-01-08T23:00Z": ["yesterday", "2030-01-09", "yesterday 12am", "wednesday"],
    "2029-07-01T10:00:00.123Z": ["2029-07-01T12:00:00.123987", "2029-07-01 10:00:00,123 UTC"],
    "2029-10-28T00:30Z": ["2029-10-28 02:30+02", "2029-10-28T02:30:00+0200"],
    "2030-01-07T08:00Z": ["Monday 9am"],
    "2030-01-03T13:00Z": ["Thursday 14:00"],
    "2030-01-10T11:30Z": ["today 00:30 Pacific/Pago_Pago", "00:30 Pacific/Auckland"],
    "2030-01-01T11:00Z": ["2030-01-01 08:00 america/argentina/buenos_aires", "2030-01-01 12:00 Etc/GMT-1"],
    "2030-01-01T00:00Z": ["2030-01-01 UTC", "@1893456000"],
}


@pytest.fixture(autouse=True)
def _berlin():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize("meant", TIMES)
def test_a_time_is_read_as_it_is_meant(meant):
    time_ms = round(datetime.fromisoformat(meant).timestamp() * 1000)
    for text in (*TIMES[meant], meant, show_local(time_ms)):
        assert parse_target(text, NOW_S).time_ms == time_ms, text


def test_the_user_is_told_how_it_was_read():
    assert parse_target("51,234", NOW_S).reading("--before") == "--before 51,234 means entry 51234."
    assert parse_target("12:00", NOW_S).reading("--since") == (
        "--since 12:00 means 2030-01-10T12:00:00.000+01:00, which is 2030-01-10T11:00:00.000Z."
    )


@pytest.mark.parametrize(
    ("texts", "why"),
    [
        (["", "ago", "soon", "1 month", "01/02/2030", "12.30", "-5", "1,5h", "yesterday 14"], "write it like"),
        (["0", "9" * 5000], "not the index"),
        (["2030-02-30", "13pm", "12:60", "12:00+24:00"], "is not a time.*write it like"),
        (["1969-01-01", "9" * 30 + "d"], "between the years"),
        (["12:00 CET", "12:00 GMT+1", "12:00+05 Europe/Paris", "2030-01-01+05:00", "today 24:00"], "write it like"),
        (["12:00 13:00", "12:00 2030", "1 2h", "Dec 31 12:00", "Europe/Paris", "Monday 2030-01-01"], "write it like"),
        (["12:00 Europe/Pariss", "12:00 America/Argentina"], "unknown time zone"),
        (["2029-11-04 01:30 America/New_York"], "twice.*01:30:00.000-04:00 or .*01:30:00.000-05:00"),
        (["2029-10-28 02:30"], r"twice.*02:30:00.000\+02:00 or .*02:30:00.000\+01:00"),
        (["2029-03-25 02:30", "2029-03-11 02:30 America/New_York"], "is skipped"),
    ],
)
def test_nothing_is_guessed(texts, why):
    for text in texts:
        with pytest.raises(ValueError, match=why):
            parse_target(text, NOW_S)


@pytest.mark.gate
def test_any_text_is_read_or_refused():
    rng, texts = random.Random(1), [text for each in TIMES.values() for text in each] + ["0001-01-01", "9999-12-31"]
    for _ in range(3000):
        with contextlib.suppress(ValueError):
            parse_target(rng.choice(texts)[: rng.randrange(20)] + rng.choice(texts)[rng.randrange(20) :], NOW_S)
