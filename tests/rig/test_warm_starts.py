"""A process that is forked from a preloaded parent behaves like a new interpreter, or else the start is cold."""

from __future__ import annotations

import os
import resource
import subprocess
import sys
import time

import psutil
import pytest

from tests.support import warm_starts
from tests.support.processes import DEADLINE_S, TWISTD, environment, wait_until

pytestmark = [pytest.mark.gate, pytest.mark.skipif(not warm_starts.POOL.is_on, reason="all starts are cold")]

FACTS = """
import atexit, gc, os, resource, signal, sys as s, tempfile, threading
import twisted.plugins, txraft
print(os.getcwd(), sorted(os.environ.items()), s.argv, s.orig_argv, s.path, s.dont_write_bytecode, sep="\\n")
print(sorted(globals()), __name__, globals().get("__file__"), tempfile.gettempdir(), gc.isenabled())
print(os.getppid(), [each == os.getpid() or each for each in (os.getpgrp(), os.getsid(0))], os.umask(0))
print([*map(signal.getsignal, range(1, 32))], signal.pthread_sigmask(signal.SIG_BLOCK, []))
print(resource.getrlimit(resource.RLIMIT_NOFILE), os.listdir("/proc/self/fd"), "twisted.internet.reactor" in s.modules)
print(twisted.plugins.__spec__.submodule_search_locations, input())
for each in s.stdin, s.stdout, s.stderr:
    print(each, type(each.buffer), each.errors, each.line_buffering, each.write_through, each.seekable())
atexit.register(print, "at the exit", file=s.stderr)
threading.Thread(target=lambda: (threading.main_thread().join(), print("after the main thread"))).start()
"""
"""It avoids the words that would get it a cold start."""


def start(arguments, cwd, variables=(), kind=None, **options):
    env = environment(cwd / "more") | {"PYTHONUNBUFFERED": ""} | dict(variables)
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    return (kind or subprocess.Popen)([sys.executable, *arguments], cwd=cwd, env=env, text=True, **pipes, **options)


def outcome(process):
    output, errors = process.communicate("typed\n", DEADLINE_S)
    return output.splitlines(), errors.splitlines()[-1:], process.returncode


def same_outcome(*arguments, **options):
    warm = start(*arguments, **options)
    found = outcome(warm)
    assert warm.is_warm
    assert found == outcome(start(*arguments, kind=warm_starts.ColdPopen, **options))
    return found


@pytest.mark.full
@pytest.mark.parametrize(
    "arguments", [("-c", FACTS), ("-B", "-uc", FACTS), ("more/txraft_facts.py",), ("-m", "txraft_facts")]
)
def test_a_forked_process_sees_what_a_new_one_sees(tmp_path, arguments):
    (tmp_path / "more" / "twisted" / "plugins").mkdir(parents=True)
    (tmp_path / "more" / "txraft_facts.py").write_text(FACTS)
    found = same_outcome([*arguments, "-x"], tmp_path, {"TMPDIR": str(tmp_path)}, start_new_session="-B" in arguments)
    assert found[1:] == (["at the exit"], 0)


@pytest.mark.full
def test_it_inherits_what_has_changed_since_the_parents_started(tmp_path, stack):
    for _ in range(warm_starts.SEEDS):
        outcome(start(["-c", "import txraft"], tmp_path))
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
    stack.callback(os.umask, os.umask(0o027))
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft - 1, hard))
    same_outcome(["-c", FACTS], tmp_path)


@pytest.mark.parametrize(
    "end", ["exit(7)", "exit('why')", "1 / 0", "raise KeyboardInterrupt", "os.kill(os.getpid(), 9)"]
)
def test_it_ends_like_a_new_one(tmp_path, end):
    assert same_outcome(["-c", f"import os, txraft; print('buffered'); {end}"], tmp_path)[2] != 0


@pytest.mark.full
def test_running_servers_and_a_server_after_its_restart_have_different_hash_seeds(tmp_path, stack):
    def server(number):
        process = stack.enter_context(start(["-uc", "print(hash('txraft')); input()", str(number)], tmp_path))
        assert process.is_warm
        return process, int(process.stdout.readline())

    cluster = [*map(server, range(3))]
    outcome(cluster[0][0])
    # However many other processes start meanwhile.
    for others in range(warm_starts.SEEDS + 1):
        for _ in range(others):
            outcome(start(["-c", "import os, txraft; os._exit(0)"], tmp_path))
        restarted = server(0)
        outcome(restarted[0])
        assert len({seed for _, seed in [*cluster, restarted]}) == 4
        cluster[0] = restarted


def test_processes_with_a_given_hash_seed_have_their_own_random_numbers_and_time_of_import(tmp_path):
    seed = {"PYTHONHASHSEED": "11"}
    same_outcome(["-c", "print(hash('txraft'))"], tmp_path, seed)
    began_ns = time.time_ns()
    program = "import random, txraft.user_code.staleness as s; print(random.random()); print(s.STARTED_NS)"
    first, second = (outcome(start(["-c", program], tmp_path, seed))[0] for _ in range(2))
    assert first[0] != second[0]
    assert began_ns < int(first[1]) < int(second[1])


@pytest.mark.full
def test_a_quick_restart_sees_an_edit_of_the_same_size(tmp_path):
    for number in "1234":
        (tmp_path / "edited.py").write_text(f"print({number})")
        assert outcome(start(["-c", "import txraft, edited"], tmp_path, {"PYTHONHASHSEED": "11"}))[0] == [number]


def test_twistd_is_forked(tmp_path):
    process = start([*TWISTD[1:], "raftcore", "--check-config"], tmp_path)
    assert (outcome(process)[2], process.is_warm) == (0, True)


@pytest.mark.parametrize(
    ("flags", "options", "file"),
    [
        (["-O"], {}, "a.py"),
        ([], {"variables": {"TZ": "UTC+11"}}, "a.py"),
        ([], {"variables": {"PYTHONPATH": "another/release"}}, "a.py"),
        ([], {"preexec_fn": os.setpgrp}, "a.py"),
        ([], {}, "json.py"),
    ],
)
def test_the_start_is_cold_if_a_fork_would_differ(tmp_path, flags, options, file):
    (tmp_path / file).touch()
    process = start([*flags, "-c", "print('txraft')"], tmp_path, **options)
    assert (outcome(process), process.is_warm) == ((["txraft"], [], 0), False)


@pytest.mark.cold
def test_the_mark_makes_starts_cold():
    assert subprocess.Popen is warm_starts.ColdPopen


OWNER = """
import sys
from tests.support.warm_starts import POOL, Popen
Popen([sys.executable, "-c", "import txraft"]).wait()
print(*(each.process.pid for each in POOL.parents), flush=True)
input()
"""


def test_the_switch_makes_starts_cold(tmp_path):
    assert outcome(start(["-c", OWNER], tmp_path, {"TXRAFT_TEST_COLD": "1"})) == ([""], [], 0)


def test_a_parent_ends_when_the_tests_are_killed(tmp_path):
    def has_ended():
        try:
            return parent.status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    with start(["-c", OWNER], tmp_path) as owner:
        parent = psutil.Process(int(owner.stdout.readline()))
        owner.kill()
    wait_until(has_ended, "the parent has ended")
