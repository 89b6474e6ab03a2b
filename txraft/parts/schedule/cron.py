"""
The times of cron expressions, by the library cronsim.

They depend on the library's version and on this machine's time zone files. So nothing here may run in `apply`.
"""

from __future__ import annotations

import zoneinfo
from collections.abc import Iterator
from datetime import UTC, datetime, tzinfo
from itertools import islice

from cronsim import CronSim


def slots_of(cron: str, zone: str, after: datetime, now: datetime, most: int) -> tuple[list[datetime], datetime]:
    """
    Return the last `most` slots that are later than `after` and not later than `now`, and the first slot after `now`.

    All are in UTC. The cost doesn't depend on how long ago `after` is.

    :raises ValueError: the expression or the zone can't be used, or there is no slot after `now`.
    """
    place = _zone(zone)
    # Backwards only to find a start. Around a change of the clocks, the library's two directions may differ.
    start = after
    if next(_times(cron, after.astimezone(place)), now) < now:
        earlier = islice(_times(cron, now.astimezone(place), reverse=True), most + 1, None)
        start = max(after, next(earlier, after))
    past: list[datetime] = []
    for time in _times(cron, start.astimezone(place)):
        if time > now:
            return past[-most:], time
        # In the hour that the clocks repeat, the library may begin with a time of the first round.
        if time > (past[-1] if past else after):
            past.append(time)
    raise ValueError(f"cron is {cron!r}, which matches no day of the next 50 years")


def _times(cron: str, start: datetime, reverse: bool = False) -> Iterator[datetime]:
    try:
        times = CronSim(cron, start, reverse)
    except Exception as error:
        # Not only `CronSimError`: some odd expressions fail an assertion of the library.
        raise ValueError(
            f"cron is {cron!r}: {str(error).lower() or 'bad field'}; "
            "write minute, hour, day, month and weekday, such as '30 2 * * MON-FRI'"
        ) from None
    return (time.astimezone(UTC) for time in times)


def _zone(name: str) -> tzinfo:
    if name == "UTC":
        return UTC
    try:
        # Some systems have this name for their own zone, which may differ between servers.
        if name == "localtime":
            raise KeyError(name)
        return zoneinfo.ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        raise ValueError(f"zone is {name!r}, which is unknown; use a name such as 'Europe/Berlin'") from None
