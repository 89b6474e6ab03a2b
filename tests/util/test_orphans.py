"""A child ends when its parent is killed."""

import contextlib
import os
import select
import signal
import subprocess
import sys

import pytest

DEADLINE_S = 30

PROGRAM = """
import os, signal, sys
from txraft.util.orphans import die_with_parent
parent = os.getpid()
if os.fork():
    signal.pause()
{setup}
die_with_parent(parent)
print(flush=True)
{work}
"""


@pytest.mark.gate
@pytest.mark.parametrize(
    ("setup", "work"),
    [
        pytest.param("", "sum(range(10**15))", marks=pytest.mark.skipif(sys.platform != "linux", reason="needs prctl")),
        ("sys.modules['ctypes'] = None", "while True: pass"),
        ("os.kill(parent, signal.SIGKILL)\nwhile os.getppid() == parent: os.sched_yield()", "while True: pass"),
    ],
    ids=["in a function in C", "without prctl", "whose parent has died already"],
)
def test_a_busy_child_ends_with_its_parent(setup, work):
    command = [sys.executable, "-c", PROGRAM.format(setup=setup, work=work)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, bufsize=0, start_new_session=True) as parent:
        try:
            parent.stdout.readline()
            parent.kill()
            # The pipe ends when both processes have.
            assert select.select([parent.stdout], [], [], DEADLINE_S)[0]
            assert parent.stdout.read() == b""
            assert parent.wait() == -signal.SIGKILL
        finally:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(parent.pid, signal.SIGKILL)
