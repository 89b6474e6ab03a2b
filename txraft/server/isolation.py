"""Keeps a child process that tries the user's code from harming the server that runs beside it."""

from __future__ import annotations

import os
from pathlib import Path

from txraft.errors import ChildFailed
from txraft.util.confinement import confine
from txraft.util.system import resource

NO_MEMORY = "it needs more than half of the available memory"


class Skipped(ChildFailed):
    """The trial can't run here. That says nothing about the user's code."""


def isolate(scratch: str, max_memory_bytes: int) -> None:
    """Confine this process to `scratch`, and limit its memory. :raises Skipped: this system can't confine it."""
    os.environ["TMPDIR"] = scratch
    try:
        # If memory runs out anyway, the kernel must kill this process, and not the server.
        Path("/proc/self/oom_score_adj").write_text("1000")
        confine(scratch)
    except OSError as error:
        raise Skipped(
            f"this system can't keep its writes from the server's files ({error.strerror}); that needs Linux with "
            "Landlock, on x86-64 or ARM64"
        ) from None
    limit, ceiling = resource.getrlimit(resource.RLIMIT_DATA)
    if not 0 <= limit < max_memory_bytes:
        resource.setrlimit(resource.RLIMIT_DATA, (max_memory_bytes, ceiling))
