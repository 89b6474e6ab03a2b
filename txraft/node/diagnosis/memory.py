"""
Measures this process's memory usage, and warns near a limit.

A server that reaches the limit dies, and will probably die again after a restart.
"""

from __future__ import annotations

import functools
import os
import re
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from txraft import reason_codes
from txraft.node.reason import Reason
from txraft.util.system import resource

WARNING_PERCENT = 80

CHECK_INTERVAL_S = 2
"""Seconds between memory checks. A check reads several files, and the monitor polls many times a second."""

# Columns of /proc/self/statm.
_SIZE = 0
_RESIDENT = 1
_DATA = 5


def resident_bytes() -> int:
    """Return this process's resident memory size. Outside of Linux, return the peak size instead."""
    usage = _usage(Path("/"))
    return usage[_RESIDENT] if usage else peak_bytes()


def peak_bytes() -> int:
    """Return this process's peak resident memory size."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def recent_memory_reasons() -> list[Reason]:
    """Return the result of `check_memory`, cached for up to `CHECK_INTERVAL_S` seconds. See `RaftNode.checks`."""
    return _checked_in(time.monotonic() // CHECK_INTERVAL_S)


@functools.lru_cache(maxsize=1)
def _checked_in(period: float) -> list[Reason]:
    return check_memory()


def check_memory(root: Path = Path("/")) -> list[Reason]:
    """
    Return a health warning if this process is near one of its memory limits. This works only on Linux.

    :param root: where `proc` and `sys` are.
    """
    limits = [(100 * used // limit, used, limit, name) for used, limit, name in _limits(root) if limit > 0]
    percent, used, limit, name = max(limits, default=(0, 0, 0, ""))
    if percent < WARNING_PERCENT:
        return []
    sentence = (
        f"This process uses {used >> 20} MiB of memory, {percent} % of the {limit >> 20} MiB that {name} allows. "
        "It will crash at the limit. Give it more memory, or delete data."
    )
    return [Reason(reason_codes.MEMORY_LIMIT, sentence)]


def _limits(root: Path) -> Iterator[tuple[int, int, str]]:
    """Yield (bytes used, limit, name) for each memory limit. A limit below 1 means that there is none."""
    usage = _usage(root)
    if not usage:
        return
    yield usage[_SIZE], resource.getrlimit(resource.RLIMIT_AS)[0], "`ulimit -v`"
    yield usage[_DATA], resource.getrlimit(resource.RLIMIT_DATA)[0], "`ulimit -d`"
    yield usage[_RESIDENT], os.sysconf("SC_PHYS_PAGES") * resource.getpagesize(), "the host"
    for _, limit in _cgroups(root):
        yield usage[_RESIDENT], limit, "its container or cgroup"


def available_bytes(root: Path = Path("/")) -> int:
    """Return how much more memory the host and this process's cgroups can provide. Only Linux reports a limit."""
    found = [_number_after("MemAvailable:", root / "proc/meminfo") << 10 or sys.maxsize]
    for directory, limit in _cgroups(root):
        # Count only what the kernel can't reclaim. The second name is that of cgroup version 1.
        used = _number_after("(?:anon|total_rss)", directory / "memory.stat")
        found += [max(0, limit - used)] if limit else []
    return min(found)


def _number_after(label: str, path: Path) -> int:
    match = re.search(rf"(?m)^{label} +(\d+)", _read(path))
    return int(match[1]) if match else 0


def _cgroups(root: Path) -> Iterator[tuple[Path, int]]:
    """Yield the directory and the memory limit of each cgroup that this process is in. 0 means no limit."""
    for line in _read(root / "proc/self/cgroup").splitlines():
        _, controllers, group = line.split(":", 2)
        if controllers and "memory" not in controllers.split(","):
            continue
        name = "memory.limit_in_bytes" if controllers else "memory.max"
        # The limits of parent cgroups apply, too. In a container, only the top directory may exist.
        for each in (Path(group), *Path(group).parents):
            directory = root / "sys/fs/cgroup" / controllers / str(each).lstrip("/")
            text = _read(directory / name).strip()
            yield directory, int(text) if text.isdecimal() else 0


def _usage(root: Path) -> list[int]:
    return [int(pages) * resource.getpagesize() for pages in _read(root / "proc/self/statm").split()]


def _read(path: Path) -> str:
    """
    Return the text of a small file, or an empty string if it can't be read.

    This minimizes system calls: after each one, an embedded server waits 5 ms for the GIL if another thread is busy.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            return os.read(descriptor, 1 << 16).decode(errors="replace")
        finally:
            os.close(descriptor)
    except OSError:
        return ""
