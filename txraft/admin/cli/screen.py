"""The output of raftctl's subcommands: results go to stdout; progress, notes and errors go to stderr."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from typing import TextIO

from txraft.admin import tables
from txraft.admin.client.asking import Answer, problem_in
from txraft.errors import TxraftError

PROGRESS_LINE_EVERY_S = 5.0
"""Seconds between two progress lines if stderr isn't a terminal."""

PIECE_CHARACTERS = 1 << 16

BAR_WIDTH = 30
BAR_EVERY_S = 0.1


class ProgressBar:
    """
    A progress bar. Prints nothing if `stream` isn't a terminal.

    :param total: the total amount of work, in bytes or in `unit`.
    :param unit: what is counted, if not bytes.
    """

    def __init__(
        self, stream: TextIO, total: int, seconds: Callable[[], float] = time.monotonic, unit: str = ""
    ) -> None:
        self._unit = unit
        self._stream = stream
        self._total = total
        self.done = 0
        self._seconds = seconds
        self._started = seconds()
        self._drawn: float | None = None

    def add(self, size: int) -> None:
        """Advance the bar by `size` bytes, or other units."""
        self.done += size
        now = self._seconds()
        if self._stream.isatty() and (self._drawn is None or now - self._drawn >= BAR_EVERY_S):
            self._drawn = now
            self._draw(now)

    def _draw(self, now: float) -> None:
        part = min(1.0, self.done / self._total) if self._total else 1.0
        rate = self.done / max(now - self._started, 0.001) / (1 << 20)
        bar = f"{'#' * round(part * BAR_WIDTH):<{BAR_WIDTH}}"
        whole = (
            f"{self._total:,} {self._unit}" if self._unit else f"{self._total / (1 << 20):.1f} MiB, {rate:.0f} MiB/s"
        )
        self._stream.write(f"\r[{bar}] {part:4.0%} of {whole} ")
        self._stream.flush()

    def clear(self) -> None:
        """Erase the bar. Call this before you print anything else."""
        if self._drawn is not None:
            self._stream.write("\r\x1b[K")
            self._stream.flush()
            self._drawn = None


class ProgressLine:
    """
    Shows the progress of a pending change: as one redrawn line on a terminal, or else as a new line every few seconds.
    """

    def __init__(self, stream: TextIO, is_terminal: bool, seconds: Callable[[], float]) -> None:
        self._stream = stream
        self._is_terminal = is_terminal
        self._seconds = seconds
        self._shown = ""
        self._next = 0.0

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

    def end(self) -> None:
        """Finish the line, so that other text can follow."""
        if self._is_terminal and self._shown:
            self._stream.write("\n")
        self._shown = ""


class Screen:
    """
    The output of one subcommand. With `is_json`, results and errors are JSON on `out`; `err` is always plain text.
    """

    if_interrupted = "Interrupted. If you asked for a change, it may still happen: see `raftctl members`."

    def __init__(
        self, out: TextIO, err: TextIO, is_json: bool = False, seconds: Callable[[], float] = time.monotonic
    ) -> None:
        self.progress = ProgressLine(err, err.isatty(), seconds)
        self.is_terminal = out.isatty()
        self._out = out
        self._err = err
        self._is_json = is_json
        self._seconds = seconds

    def answer(self, answer: Answer, lines: Sequence[str]) -> None:
        """Print `answer` as JSON if the user asked for JSON, else print `lines`."""
        self.progress.end()
        text = json.dumps(answer, indent=2) if self._is_json else "\n".join(lines)
        print(text, file=self._out, flush=True)

    def line(self, text: str) -> None:
        """Print one line of the result to stdout."""
        self.progress.end()
        print(tables.printable(text), file=self._out, flush=True)

    def json_text(self, text: str) -> None:
        """Print JSON text of any length, escaping characters that are unprintable or that stdout can't encode."""
        from txraft.typed.json.json_values import printable

        self.progress.end()
        is_ascii = (self._out.encoding or "utf-8").lower().replace("-", "") != "utf8"
        for start in range(0, len(text), PIECE_CHARACTERS):
            self._out.write(printable(text[start : start + PIECE_CHARACTERS], "\n", is_ascii))
        print(file=self._out, flush=True)

    def bar(self, total: int, unit: str = "") -> ProgressBar:
        """Return a progress bar for `total` bytes, or for another `unit`."""
        return ProgressBar(self._err, total, self._seconds, unit)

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
