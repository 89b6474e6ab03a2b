"""
Describes an exception from the user's code in a child process, without revealing its message.

The message may contain a secret. For example, pydantic-settings shows the value of each line of `.env` that the old
code doesn't know.
"""

from __future__ import annotations

import traceback

from txraft.user_code.ownership import is_platform_frame, is_users_path, package_of


def redacted(error: BaseException | None) -> str:
    """
    Return an exception's class and location without its message, such as "KeyError at /app/settings.py:12".

    Return "" if the exception and its causes were raised only by Python and txraft. Its message is then safe to show.
    """
    name, place = origin_of(error)
    return name and f"{name} at {place}"


def origin_of(error: BaseException | None) -> tuple[str, str]:
    """Return the class and the location for `redacted`; both are empty if the user's code had no part in `error`."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        # Treat Twisted's frames like the user's, since its errors may quote a plugin's settings too.
        steps = traceback.walk_tb(error.__traceback__)
        if frames := [each for each in steps if package_of(each[0]) == "twisted" or not is_platform_frame(each[0])]:
            # Also count frames in the outermost frame's package as the user's, since it may be installed among the
            # libraries.
            home = package_of(frames[0][0])
            places = [
                f"{frame.f_code.co_filename}:{line}"
                for frame, line in frames
                if package_of(frame) == home or is_users_path(frame.f_code.co_filename)
            ]
            missing = f" for {error.name}" if isinstance(error, ModuleNotFoundError) and error.name else ""
            return f"{type(error).__name__}{missing}", places[-1]
        # Check the cause too, since txraft's own message may quote the exception that it caught.
        error = error.__cause__ or error.__context__
    return "", ""
