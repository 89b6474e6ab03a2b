"""What a process does with its output if the reader is healthy, slow, stalled or gone."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading

import pytest

from tests.support.processes import DEADLINE_S, environment, wait_until
from txraft.server.process import outlets

LINES = [f"{number:05} {'x' * 200}\n" for number in range(1000)]
"""Three times as much as a pipe holds."""


@pytest.fixture(params=["at once", "by the thread"])
def pipe(request, monkeypatch, stack):
    """The two ends of a pipe, whose writing end is protected."""
    if request.param == "by the thread":
        monkeypatch.delattr(os, "RWF_NOWAIT", raising=False)
    monkeypatch.setattr(outlets, "_outlets", {})
    monkeypatch.setattr(outlets, "MAX_BACKLOG", 100)
    ends = os.pipe()
    writer, reader = stack.enter_context(open(ends[1], "w", buffering=1)), stack.enter_context(open(ends[0]))  # noqa: SIM115
    outlets.protect(writer, say=lambda sentence: writer.write(f"{sentence}\n"))
    return reader, writer


def test_a_stalled_reader_gets_the_first_and_last_lines_and_the_number_of_the_others(pipe, monkeypatch):
    reader, writer = pipe
    monkeypatch.setattr(outlets, "STALL_S", 0.1)
    writer.writelines(LINES)
    assert os.get_blocking(writer.fileno())
    kept = []
    while "dropped" not in (line := reader.readline()):
        kept.append(line)
    assert kept == LINES[: len(kept) - 99] + LINES[-99:]
    assert line.startswith(f"{len(LINES) - len(kept)} lines were dropped")
    writer.write("later\n")
    assert reader.readline() == "later\n"


@pytest.mark.gate
@pytest.mark.parametrize("at_the_end", [False, True])
@pytest.mark.parametrize("write_bytes", [3000, 10_000, 25_000], ids=["parts of lines", "lines", "several lines"])
def test_long_lines_are_dropped_whole(pipe, monkeypatch, write_bytes, at_the_end):
    reader, writer = pipe
    for name, value in {"MAX_BACKLOG": 1000 if at_the_end else 100, "STALL_S": 0.01, "LAST_S": DEADLINE_S}.items():
        monkeypatch.setattr(outlets, name, value)
    [outlet], lines = outlets._outlets.values(), [f"{number:03}" * 3333 + "\n" for number in range(100)]
    data = "".join(lines).encode()
    for at in range(0, len(data), write_bytes):
        writer.buffer.write(data[at : at + write_bytes])
    (ending := threading.Thread(target=outlet.finish if at_the_end else outlet.drain)).start()
    wait_until(lambda: outlet._dropped, "the older lines are dropped")
    kept = []
    while "dropped" not in (line := reader.readline()):
        kept.append(line)
    ending.join()
    numbers = [lines.index(each) if each in lines else None for each in kept]
    assert None not in numbers
    assert (numbers, numbers[-1]) == (sorted(set(numbers)), 99)
    assert line.startswith(f"{len(lines) - len(kept)} lines were dropped")


def test_the_notice_waits_for_the_end_of_a_line(pipe):
    reader, writer = pipe
    [outlet] = outlets._outlets.values()
    outlet._dropped, outlet._patience_s = 7, DEADLINE_S
    writer.buffer.write(b"one ")
    writer.buffer.write(b"line\n")
    assert (reader.readline(), reader.readline()[:7]) == ("one line\n", "7 lines")


def test_the_end_of_the_process_gives_the_notice_although_the_last_line_has_no_end(pipe):
    reader, writer = pipe
    [outlet] = outlets._outlets.values()
    outlet._dropped = 7
    writer.buffer.write(b"working...")
    outlet.finish()
    assert (outlet._dropped, reader.readline()[:17]) == (0, "working...7 lines")


def test_a_line_without_an_end_cannot_fill_the_memory(pipe, monkeypatch):
    reader, writer = pipe
    monkeypatch.setattr(outlets, "STALL_S", 0.01)
    [outlet] = outlets._outlets.values()
    for _ in range(1000):
        writer.buffer.write(b"." * 1000)
    waiting = len(outlet._backlog)
    writer.write("\n")
    assert reader.readline().endswith(".\n")
    assert waiting <= 3 * outlets.MAX_BACKLOG


def test_a_reader_that_is_too_slow_for_the_backlog_gets_the_last_lines_at_the_end(pipe, monkeypatch):
    reader, writer = pipe
    for name, value in {"MAX_BACKLOG": len(LINES), "STALL_S": 0.01, "LAST_S": DEADLINE_S}.items():
        monkeypatch.setattr(outlets, name, value)
    [outlet] = outlets._outlets.values()
    writer.writelines(LINES)
    (ending := threading.Thread(target=lambda: (outlet.finish(), writer.close()))).start()
    wait_until(lambda: len(outlet._backlog) <= outlets.LAST_LINES + 1, "the older lines are dropped")
    *kept, notice = reader.readlines()
    ending.join()
    assert kept == LINES[: len(kept) - outlets.LAST_LINES] + LINES[-outlets.LAST_LINES :]
    assert notice.startswith(f"{len(LINES) - len(kept)} lines were dropped")


@pytest.mark.gate
@pytest.mark.parametrize("is_blocking", [True, False])
def test_a_slow_reader_loses_nothing(pipe, monkeypatch, is_blocking):
    reader, writer = pipe
    monkeypatch.setattr(outlets, "STALL_S", DEADLINE_S)
    os.set_blocking(writer.fileno(), is_blocking)
    monkeypatch.setattr(outlets, "DRAIN_S", DEADLINE_S)
    [outlet], lines = outlets._outlets.values(), [*LINES, "y" * 1_000_000 + "\n", *LINES]

    def write() -> None:
        with writer:
            writer.writelines(lines)
            outlet.drain()

    (writing := threading.Thread(target=write)).start()
    wait_until(lambda: len(outlet._backlog) >= outlets.MAX_BACKLOG, "the backlog is full")
    is_whole = reader.readlines() == lines
    assert is_whole
    writing.join()


def test_a_line_waits_behind_the_backlog_although_the_pipe_has_room(pipe):
    reader, writer = pipe
    [outlet], may_write = outlets._outlets.values(), threading.Event()
    outlet.call(lambda: may_write.wait(DEADLINE_S) and os.write(writer.fileno(), b"first\n"))
    writer.write("second\n")
    may_write.set()
    assert [reader.readline(), reader.readline()] == ["first\n", "second\n"]


def test_a_line_is_in_the_pipe_when_print_returns(pipe):
    reader, writer = pipe
    [outlet] = outlets._outlets.values()
    outlet._patience_s = DEADLINE_S
    os.set_blocking(reader.fileno(), False)
    for line in LINES:
        writer.write(line)
        assert os.read(reader.fileno(), 1000) == line.encode()


def test_two_files_of_one_reader_keep_their_order(pipe, monkeypatch):
    reader, writer = pipe
    monkeypatch.setattr(outlets, "MAX_BACKLOG", len(LINES))
    with open(os.dup(writer.fileno()), "w", buffering=1) as other:
        outlets.protect(other)
        for number, line in enumerate(LINES):
            (writer, other)[number % 2].write(line)
        assert [reader.readline() for _ in LINES] == LINES


def test_a_reader_that_has_gone_raises_nothing_and_its_successor_learns_of_the_gap(tmp_path, monkeypatch):
    monkeypatch.setattr(outlets, "_outlets", {})
    os.mkfifo(path := tmp_path / "pipe")
    first, said = os.open(path, os.O_RDONLY | os.O_NONBLOCK), []
    with open(path, "wb") as writer:
        outlets.protect(writer, say=said.append)
        os.close(first)
        writer.write(b"one\ntwo\n")
        outlets.drain()
        with open(path) as second:
            writer.write(b"three\n")
            assert second.readline() == "three\n"
            wait_until(lambda: said, "the notice")
    assert said == [f"2 lines were dropped, because nobody read {path}"]


PROGRAM = """
{before}
import os, sys
from txraft.server.process import outlets
outlets.protect(sys.stdout)
def flood():
    for number in range(1000):
        print(f"{{number:05}}", "x" * 200, flush=True)
{after}
"""
GEVENT = "from gevent import monkey; monkey.patch_all()"


def program(after, before=""):
    command = [sys.executable, "-Wignore::DeprecationWarning", "-c", PROGRAM.format(before=before, after=after)]
    buffered = environment() | {"PYTHONUNBUFFERED": ""}
    return subprocess.Popen(command, env=buffered, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


@pytest.mark.full
@pytest.mark.process
@pytest.mark.parametrize(
    "before", ["", "import os; vars(os).pop('RWF_NOWAIT', None)"], ids=["at once", "by the thread"]
)
def test_a_healthy_reader_has_each_line_at_a_crash(before):
    # A busy host must not make the reader seem stalled.
    after = "for each in outlets._outlets.values(): each._patience_s = 60\nflood(); os.kill(os.getpid(), 9)"
    with program(after, before) as process:
        assert process.stdout.readlines() == LINES
    assert process.returncode == -signal.SIGKILL


@pytest.mark.full
@pytest.mark.process
@pytest.mark.parametrize("before", ["", GEVENT], ids=["plain", "gevent"])
def test_the_backlog_is_written_once_at_the_exit_and_a_forked_child_can_print(before):
    if before:
        pytest.importorskip("gevent")
    after = """
outlets.STALL_S = outlets.DRAIN_S = 60
flood()
if not (child := os.fork()):
    print("child", flush=True)
    sys.exit()
print("ending", file=sys.stderr)
"""
    with program(after, before) as process:
        assert "ending\n" in process.stderr
        lines = process.stdout.readlines()
    lines.remove("child\n")
    assert lines == LINES


@pytest.mark.full
@pytest.mark.process
def test_a_program_ends_although_nobody_reads():
    with program("outlets.STALL_S = outlets.LAST_S = 0.1; flood(); print('unflushed'); sys.exit(7)") as process:
        assert (process.wait(DEADLINE_S), process.stderr.read()) == (7, "")
