"""
The prompt on a terminal: line editing, history, and output that appears above the line being typed.

Keys change only the text of the line. `Screen.show_line` then draws that text, so the screen can't differ from what
will run. conch's own editor can't serve, because it patches the screen as if every line fitted into one row.

The lengths of a line, of the history and of control sequences are limited.
"""

from __future__ import annotations

import codecs
import unicodedata
from collections import deque
from collections.abc import Callable
from typing import Any

from twisted.conch.insults import insults
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.protocol import connectionDone
from twisted.python.failure import Failure

from txraft.admin.manhole.commands import MAX_LINE_CHARACTERS, CommandRunner, Commands, Lines, Outcome, User

MAX_HISTORY_LINES = 100
MAX_CONTROL_SEQUENCE_BYTES = 32

QUIT = ("quit", "exit", "quit()", "exit()")

_CTRL_A, _CTRL_C, _CTRL_D, _CTRL_E, _CTRL_H, _CTRL_L, _CTRL_U = (bytes([ord(key) - ord("@")]) for key in "ACDEHLU")


class Screen(insults.ServerProtocol):
    """
    The terminal protocol: decodes input bytes into keystrokes, and shows output and the line that is being typed.

    :ivar echoes: whether the server shows what is typed. False if the client does that itself.
    """

    transport: Any
    terminalProtocol: Any

    def __init__(self, make_terminal: MakeTerminal, user: User, size: tuple[int, int]) -> None:
        """:param size: the columns and rows of the window, as in `resize`."""
        super().__init__(make_terminal, user)
        self.echoes = True
        self._head = self._tail = ""
        """The line that is on the screen, with its prompt: the parts before and after the cursor."""
        self._is_row_empty = True
        self._set_size(*size)

    def dataReceived(self, data: bytes) -> None:
        super().dataReceived(data)
        if self.state == b"bracket-escaped" and len(self.escBuf) > MAX_CONTROL_SEQUENCE_BYTES:
            self.state = b"data"
            del self.escBuf
        # Drawing after each key instead would make a paste into the middle of a line take quadratic time.
        self.terminalProtocol.refresh()

    def loseConnection(self) -> None:
        """Close the connection without clearing the terminal."""
        self.transport.loseConnection()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        # Unlike conch, keep the terminal, because ssh calls this in the middle of `dataReceived` after `quit`.
        self.terminalProtocol.connectionLost(reason)

    def resize(self, columns: int, rows: int) -> None:
        """Draw the line again for a new window size. 0 means that the client doesn't know the size."""
        self._set_size(columns, rows)
        if self.echoes:
            # Most terminals have rewrapped the line by now. In others, this erases too many or too few rows above it.
            self._erase_line()
            self.terminalProtocol.refresh()

    def _set_size(self, columns: int, rows: int) -> None:
        self._columns, self._rows = columns or 80, rows or 24

    def clear(self) -> None:
        """Erase the whole window."""
        self._erase_line()
        self.eraseDisplay()
        self.cursorHome()

    def output(self, text: str) -> None:
        """Write text in place of the line that is being typed, which the next `show_line` draws below the text."""
        self._erase_line()
        if text:
            self.write(text.encode())
            self._is_row_empty = text.endswith("\n")

    def show_line(self, prompt: str, before: str, after: str) -> None:
        """Show the line that is being typed, with the cursor between `before` and `after`."""
        head, tail = (prompt + _visible(before), _visible(after)) if self.echoes else (prompt, "")
        if not self._is_row_empty:
            self.output("\n")
        if not (tail or self._tail) and head.startswith(self._head):
            # Plain typing gets a plain echo, which scripts expect.
            self.write(head.removeprefix(self._head).encode())
        elif (head, tail) != (self._head, self._tail):
            self.write(f"{self._erasure()}{self._drawing(head, tail)}".encode())
        self._head, self._tail = head, tail

    def leave_line(self) -> None:
        """Keep the line on the screen, and continue below it. The cursor must be at the line's end."""
        self._head = self._tail = ""
        if self.echoes:
            self.nextLine()

    def _erase_line(self) -> None:
        self.write(self._erasure().encode())
        self._head = self._tail = ""

    def _erasure(self) -> str:
        """Return the control sequences that erase the line on the screen, and put the cursor at its start."""
        places = self._places(self._head + self._tail[:1])
        return f"\r{_move(places[-1][0], 'A')}\x1b[J" if places else ""

    def _drawing(self, head: str, tail: str) -> str:
        """Return the text and the control sequences that draw a line, and put the cursor after `head`."""
        if not tail:
            return head
        places = self._places(head + tail)
        row, column = places[len(head)]
        # The cursor can't follow a row that scrolls out of the window, so omit the rows that would cause that.
        fitting = [each for each, _ in places if each < max(self._rows, row + 1)]
        return f"{(head + tail)[: len(fitting)]}\r{_move(fitting[-1] - row, 'A')}{_move(column, 'C')}"

    def _places(self, text: str) -> list[tuple[int, int]]:
        """Return the row and the column of each character, if `text` starts in the first column and wraps."""
        places, row, column = [], 0, 0
        for width in map(_width, text):
            if column + width > self._columns:
                row, column = row + 1, 0
            places.append((row, column))
            column += width
        return places


def _move(count: int, direction: str) -> str:
    """Return the control sequence that moves the cursor up ("A") or right ("C"). Terminals would take 0 for 1."""
    return f"\x1b[{count}{direction}" if count else ""


def _width(character: str) -> int:
    if unicodedata.category(character) in ("Mn", "Me"):
        return 0
    return 2 if unicodedata.east_asian_width(character) in ("W", "F") else 1


def _visible(text: str) -> str:
    """Return `text` with spaces for tabs, and with escapes for characters that are invisible or reorder the text."""
    return "".join(
        each if each.isprintable() or unicodedata.category(each) == "Zs" else each.encode("unicode_escape").decode()
        for each in text.replace("\t", "    ")
    )


class BoundedTerminal(insults.TerminalProtocol):
    """
    The line editor shared by the admin prompt and the Python prompt, with limits on line and history length.

    Subclasses implement `prompt` and `run_line`.
    """

    terminal: Screen
    max_line_characters = MAX_LINE_CHARACTERS

    def __init__(self, user: User, commands: Commands, clock: IReactorTime) -> None:
        self.runner = CommandRunner(user, commands, clock, self.say)
        self.is_lost = False
        self._is_quitting = False
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._line, self._cursor = "", 0
        self._history: deque[str] = deque(maxlen=MAX_HISTORY_LINES)
        self._lines_back = 0
        """How far back in the history the line was recalled from; 0 for a new line."""
        self._draft = ""
        """The new line, while a line from the history is shown."""

    def connectionMade(self) -> None:
        screen: Any = self.terminal
        self._keys: dict[object, Callable[[], None]] = {
            **dict.fromkeys((b"\r", b"\n"), self._enter),
            **dict.fromkeys((screen.HOME, _CTRL_A), lambda: self._move_to(0)),
            **dict.fromkeys((screen.END, _CTRL_E), lambda: self._move_to(len(self._line))),
            **dict.fromkeys((screen.BACKSPACE, _CTRL_H), lambda: self._delete(self._next_stop(-1), self._cursor)),
            screen.DELETE: lambda: self._delete(self._cursor, self._next_stop(1)),
            screen.LEFT_ARROW: lambda: self._move_to(self._next_stop(-1)),
            screen.RIGHT_ARROW: lambda: self._move_to(self._next_stop(1)),
            screen.UP_ARROW: lambda: self._recall(self._lines_back + 1),
            screen.DOWN_ARROW: lambda: self._recall(self._lines_back - 1),
            _CTRL_U: lambda: self._delete(0, len(self._line)),
            _CTRL_L: screen.clear,
            _CTRL_C: self.interrupt,
            _CTRL_D: self._quit_if_empty,
        }
        server_id = self.runner.commands.operations.status()["server_id"]
        self.say(f"Server {server_id}. Type help, or quit.")

    def connectionLost(self, reason: object) -> None:
        self.is_lost = True
        self.runner.close()

    def keystrokeReceived(self, keyID: object, modifier: object) -> None:
        if self.is_lost or self._is_quitting:
            # Ignore the rest of what was typed or pasted after `quit`.
            if keyID in (_CTRL_C, _CTRL_D):
                self._close()
        elif keyID in self._keys:
            self._insert(self._decoder.decode(b"", final=True))
            self._keys[keyID]()
        elif isinstance(keyID, bytes) and len(keyID) == 1:
            self._insert(self._decoder.decode(keyID))

    # -- editing

    def _insert(self, text: str) -> None:
        for character in text:
            if len(self._line) >= self.max_line_characters:
                self.terminal.write(b"\a")
            elif character == "\t" or unicodedata.category(character) != "Cc":
                self._line = self._line[: self._cursor] + character + self._line[self._cursor :]
                self._cursor += 1

    def _delete(self, start: int, stop: int) -> None:
        self._line, self._cursor = self._line[:start] + self._line[stop:], start

    def _move_to(self, cursor: int) -> None:
        self._cursor = cursor

    def _next_stop(self, step: int) -> int:
        """Return the cursor's position one character to the left (-1) or right (1), with its combining marks."""
        at = self._cursor + step
        while 0 < at < len(self._line) and not _width(self._line[at]):
            at += step
        return min(max(at, 0), len(self._line))

    def _recall(self, lines_back: int) -> None:
        if not 0 <= lines_back <= len(self._history):
            return
        if not self._lines_back:
            self._draft = self._line
        self._line = self._history[-lines_back] if lines_back else self._draft
        self._cursor, self._lines_back = len(self._line), lines_back

    def _take_line(self) -> str:
        """Return the line, leave all of it on the screen, and start a new one."""
        self._cursor = len(self._line)
        self.refresh()
        self.terminal.leave_line()
        line, self._line, self._cursor, self._lines_back = self._line, "", 0, 0
        return line

    def _enter(self) -> None:
        if line := self._take_line():
            self._history.append(line)
        self.run_line(line)

    @property
    def prompt(self) -> str:
        """The text in front of the line."""
        raise NotImplementedError

    def run_line(self, line: str) -> None:
        """Run a line that the user has entered."""
        raise NotImplementedError

    def interrupt(self) -> None:
        """Discard the line that is being typed. Running commands continue."""
        self._take_line()

    # -- leaving

    def _quit_if_empty(self) -> None:
        if not self._line:
            self._take_line()
            self.quit()

    def quit(self) -> None:
        """
        Close the connection. If changes are queued, wait for their results first, since they may still be refused.
        """
        if not self.runner.changes.waiting_count:
            self._close()
            return
        self._is_quitting = True
        self.say("Waiting for your changes. Press Ctrl-C to leave now; they will keep running.")
        self.runner.changes.when_done().addCallback(lambda _: self._close())

    def _close(self) -> None:
        if not self.is_lost:
            self.is_lost = True
            self.terminal.loseConnection()

    # -- output

    def print(self, lines: Lines) -> None:
        """Show a command's output."""
        self.write("".join(f"{line}\n" for line in lines))

    def write(self, text: str) -> None:
        """Show text. An empty prompt isn't drawn below it yet, because the running command may write more."""
        if not self.is_lost:
            self.terminal.output(text)
        if self._line:
            self.refresh()

    def say(self, *lines: str) -> None:
        """Show lines above the line being typed."""
        self.print([*lines])
        self.refresh()

    def refresh(self) -> None:
        """Bring the prompt and the line on the screen up to date."""
        if not (self.is_lost or self._is_quitting):
            self.terminal.show_line(self.prompt, self._line[: self._cursor], self._line[self._cursor :])


class AdminTerminal(BoundedTerminal):
    """The prompt of `manhole_mode=admin`, which runs commands and no Python."""

    prompt = "txraft> "

    def __init__(self, user: User, commands: Commands, clock: IReactorTime) -> None:
        super().__init__(user, commands, clock)
        self._started = 0

    def run_line(self, line: str) -> None:
        if line.strip() in QUIT:
            self.quit()
            return
        waiting_before = self.runner.changes.waiting_count
        asked = self.runner.run_line(line)
        self._show(asked, is_queued=self.runner.changes.waiting_count > waiting_before)

    def _show(self, asked: Outcome | Deferred[Outcome], is_queued: bool) -> None:
        if isinstance(asked, Outcome):
            self.print(asked.lines)
            return
        self._started += 1
        name = f"#{self._started}"
        state = "waits for your earlier changes" if is_queued else "started"
        self.print([f"{name} {state}. The result will appear here."])
        asked.addCallback(
            lambda outcome: self.say(f"{name} is done:" if outcome.is_ok else f"{name} failed:", *outcome.lines)
        )


MakeTerminal = Callable[[User], Any]
"""Makes the terminal protocol for a user who has logged in."""
