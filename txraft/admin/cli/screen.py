"""The output of raftctl's subcommands: results go to stdout; progress, notes and errors go to stderr."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, TextIO

from txraft.admin import tables
from txraft.admin.client.asking import Answer, problem_in
from txraft.errors import TxraftError

if TYPE_CHECKING:
    from tqdm import tqdm

PROGRESS_LINE_EVERY_S = 5.0
"""Seconds between two progress lines if stderr isn't a terminal."""

PIECE_CHARACTERS = 1 << 16


class ProgressLine:
    """
    Shows the progress of a pending change: as one redrawn line on a terminal, or else as a new line every few seconds.

    The line may also show a progress bar, but only on a terminal.
    """

    def __init__(self, stream: TextIO, is_terminal: bool, seconds: Callable[[], float] = time.monotonic) -> None:
        self._stream = stream
        self._is_terminal = is_terminal
        self._seconds = seconds
        self._shown = ""
        self._next = 0.0
        self._bar: tqdm[Any] | None = None

    def show(self, progress: Answer) -> None:
        """Show the progress reported by a `/v1/progress` response."""
        self.show_text(tables.progress(progress))

    def show_text(self, text: str) -> None:
        """Show `text` as the current progress, unless it is empty or unchanged."""
        if not text or text == self._shown:
            return
        if self._is_terminal:
            self._stream.write(f"\r{text:{len(self._shown)}}")
        elif not self._shown or self._seconds() >= self._next:
            self._next = self._seconds() + PROGRESS_LINE_EVERY_S
            self._stream.write(f"{text}\n")
        self._stream.flush()
        self._shown = text

    def show_bar(self, done: int, total: int, unit: str = "") -> None:
        """Draw or update the progress bar. It counts bytes, or `unit`, and keeps its first `total` until `end`."""
        if not self._is_terminal:
            return
        if self._bar is None:
            self.end()
            self._bar = _new_bar(self._stream, done, total, unit)
        self._bar.update(done - self._bar.n)

    def bar_counter(self, total: int, unit: str = "") -> Callable[[int], None]:
        """Return a callback that advances the progress bar by the amount that it is called with."""
        done = 0

        def add(amount: int) -> None:
            nonlocal done
            done += amount
            self.show_bar(done, total, unit)

        return add

    def end(self) -> None:
        """Finish the line, or erase the progress bar, so that other text can follow."""
        if self._bar is not None:
            self._bar.close()
            self._bar = None
        if self._is_terminal and self._shown:
            self._stream.write("\n")
        self._shown = ""


def _new_bar(stream: TextIO, done: int, total: int, unit: str) -> tqdm[Any]:
    from tqdm import tqdm

    # By default, tqdm starts a thread, which is unsafe in a process that forks, and creates a multiprocessing lock.
    tqdm.monitor_interval = 0
    tqdm.set_lock(threading.RLock())
    return tqdm(
        file=stream,
        initial=done,
        total=total,
        unit=f" {unit}" if unit else "B",
        unit_scale=not unit,
        unit_divisor=1024,
        nrows=2,  # otherwise, the bar is hidden on a terminal that reports a height of 0, as a serial console does
        miniters=1,
        leave=False,
    )


class Screen:
    """
    The output of one subcommand. With `is_json`, results and errors are JSON on `out`; `err` is always plain text.
    """

    if_interrupted = "Interrupted. If you asked for a change, it may still happen: see `raftctl members`."
    json_indent: int | None = 2

    def __init__(
        self, out: TextIO, err: TextIO, is_json: bool = False, seconds: Callable[[], float] = time.monotonic
    ) -> None:
        self.progress = ProgressLine(err, err.isatty(), seconds)
        self.is_terminal = out.isatty()
        self._out = out
        self._err = err
        self._is_json = is_json

    def answer(self, answer: Answer, lines: Sequence[str]) -> None:
        """Print `answer` as JSON if the user asked for JSON, else print `lines`."""
        self.progress.end()
        text = json.dumps(answer, indent=self.json_indent) if self._is_json else "\n".join(lines)
        print(text, file=self._out, flush=True)

    def line(self, text: str) -> None:
        """Print one line of the result to stdout."""
        self.progress.end()
        print(tables.printable(text), file=self._out, flush=True)

    def long_line(self, text: str, escape: Callable[[str, bool], str]) -> None:
        """
        Print a text of any length to stdout, in pieces.

        :param escape: makes a piece safe to print. Its second argument is true if stdout can only encode ASCII.
        """
        self.progress.end()
        is_ascii = (self._out.encoding or "utf-8").lower().replace("-", "") != "utf8"
        for start in range(0, len(text), PIECE_CHARACTERS):
            self._out.write(escape(text[start : start + PIECE_CHARACTERS], is_ascii))
        print(file=self._out, flush=True)

    def say(self, sentence: str) -> None:
        """Print a note or an error on stderr."""
        self.progress.end()
        print(tables.printable(sentence), file=self._err, flush=True)

    def failed(self, error: TxraftError) -> None:
        """Print why the command failed, and what to do about it."""
        problem = problem_in(error)
        if self._is_json:
            self.answer(problem.as_json(), ())
        self.say(problem.sentence)
