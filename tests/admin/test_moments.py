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
    "2030-01-10T11:00Z": ["1h", "-1h", "an hour ago", "60m", "12:00", "12 PM", "today at 12:00", "11:00Z", "12:00 CET"],
    "2030-01-10T11:50Z": ["10 minutes ago", " 10  MIN\r\n", "600s"],
    "2030-01-10T10:30Z": ["1h30m", "1.5h", "1 hour and 30 minutes ago", "16:00+0530", "5:30 UTC-5"],
    "2030-01-09T13:30Z": ["yesterday 14:30", "Yesterday, 2:30pm", "14:30", "2030-01-09 14:30", "2030/1/9 14:30:00"],
    "2030-01-08T23:00Z": ["yesterday", "2030-01-09", "yesterday 12am", "20300108T230000Z"],
    "2029-07-01T10:00:00.123Z": ["2029-07-01T12:00:00.123987", "2029-07-01 10:00:00,123 UTC"],
    "2029-10-28T00:30Z": ["2029-10-28 02:30+02", "2029-10-28 02:30 CEST"],
    "2029-11-04T06:30Z": ["2029-11-04 01:30 EST", "2029-11-04T01:30-05:00[America/New_York]"],
    "2029-12-31T11:00Z": ["Dec 31 12:00:00", "31st December at noon", "31.12.2029 12:00"],
    "2030-01-03T13:00Z": ["Thursday 14:00", "2pm on thu"],
    "2030-01-10T11:30Z": ["today 00:30 Pacific/Pago_Pago", "00:30 Pacific/Auckland", "12:30 today"],
    "2030-01-01T11:00Z": [
        "2030-01-01 12:00 Europe/Paris",
        "2030-01-01 08:00 (america/argentina/buenos_aires)",
        "2030-01-01 12:00 Etc/GMT-1",
        '"2030-01-01T11:00Z[UTC]"',
        "2030-01-01 06:00 \N{MINUS SIGN}05:00",
        "Tue Jan  1 03:00:00 AM PST 2030",
        "Tue Jan 1 06:00:00 2030 -0500",
        "Tue, 01 Jan 2030 11:00:00 GMT",
        "Tue 2030-01-01 12:00:00 CET",
        "[01/Jan/2030:12:00:00 +0100]",
        "2030-01-01 19:00:00.000000001 +0800 CST",
        "Tue Jan 01 2030 12:00:00 GMT+0100 (Central European Standard Time)",
        "Jan 1, 2030 @ 12:00:00.000",
        "Jan. 1, 2030, 12:00\N{NARROW NO-BREAK SPACE}p.m.",
    ],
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
        (["25:00", "2030-02-30", "13pm"], "is not a time"),
        (["1969-01-01", "9" * 400 + "d"], "between the years"),
        (["12:00 CST", "12:00 IST", "12:00 CEST", "12:00 Europe/Pariss", "12:00+05 Europe/Paris"], "write an offset"),
        (["12:00 13:00", "12:00 2030", "Jan 2030", "2030-01-01 Jan 2", "Europe/Paris", "Jan 12:00"], "write it like"),
        (["Mon 2030-01-01"], "is a Tuesday"),
        (["2029-11-04 01:30 America/New_York"], "twice.*01:30:00.000-04:00 or .*01:30:00.000-05:00"),
        (["2029-10-28 02:30"], r"twice.*02:30:00.000\+02:00 or .*02:30:00.000\+01:00"),
        (["2029-03-25 02:30", "2029-03-25 02:30 CET", "2029-03-11 02:30 America/New_York"], "is skipped"),
    ],
)
def test_nothing_is_guessed(texts, why):
    for text in texts:
        with pytest.raises(ValueError, match=why):
            parse_target(text, NOW_S)


def test_any_text_is_read_or_refused():
    rng, texts = random.Random(1), [text for each in TIMES.values() for text in each] + ["0001-01-01", "9999-12-31"]
    for _ in range(3000):
        with contextlib.suppress(ValueError):
            parse_target(rng.choice(texts)[: rng.randrange(20)] + rng.choice(texts)[rng.randrange(20) :], NOW_S)
