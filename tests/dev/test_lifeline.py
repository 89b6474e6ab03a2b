"""A process ends with its parent, whatever it does."""

import os
import signal
import subprocess
import sys

import pytest

from tests.support.processes import DEADLINE_S, environment

pytestmark = pytest.mark.cold

SLEEPS = f"time.sleep({2 * DEADLINE_S})"


def start(stack, setup, work, grace_s):
    """Return a process that has run `setup`, and our end of its lifeline."""
    theirs, ours = os.pipe()
    program = (
        "import os, signal, sys, time\nfrom txraft.dev.lifeline import end_with_parent\n"
        f"end_with_parent({theirs}, {grace_s})\n{setup}\nos.write(1, b'.')\n{work}"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "pass_fds": [theirs]}
    process = stack.enter_context(subprocess.Popen([sys.executable, "-c", program], env=environment(), **pipes))
    stack.callback(process.kill)
    os.close(theirs)
    assert os.read(process.stdout.fileno(), 1) == b"."
    return process, stack.enter_context(os.fdopen(ours, "wb"))


@pytest.mark.gate
@pytest.mark.parametrize(
    ("setup", "work", "grace_s", "status"),
    [
        ("signal.signal(15, lambda *_: time.sleep(0.1) or sys.exit(7))", SLEEPS, 1000, 7),
        ("signal.signal(15, signal.SIG_IGN)", "sum(range(1 << 60))", 0.1, -signal.SIGKILL),
        (f"os.fork() or {SLEEPS}", SLEEPS, 1000, -signal.SIGTERM),
    ],
    ids=["stops cleanly", "hangs in C", "has forked"],
)
def test_a_process_and_its_children_end_with_the_lifeline(stack, setup, work, grace_s, status):
    process, lifeline = start(stack, setup, work, grace_s)
    lifeline.close()
    # The output ends only when the children have ended, too.
    process.communicate(timeout=DEADLINE_S)
    assert process.returncode == status


def test_the_watcher_does_not_keep_the_output_open(stack):
    process, _ = start(stack, "", "print(input())", 0)
    assert process.communicate(b"alive\n", timeout=DEADLINE_S)[0] == b"alive\n"
