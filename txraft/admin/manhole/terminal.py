"""
The prompt on a terminal: line editing, history, and output that appears above the line being typed.

The lengths of a line, of the history and of control sequences are limited.
"""

from __future__ import annotations

import codecs
import unicodedata
from collections.abc import Callable
from typing import Any

from twisted.conch.insults import insults
from twisted.conch.recvline import HistoricRecvLine
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from txraft.admin.manhole.commands import MAX_LINE_CHARACTERS, CommandRunner, Commands, Lines, Outcome, User

MAX_HISTORY_LINES = 100
MAX_CONTROL_SEQUENCE_BYTES = 32
MAX_COLUMN_BYTES = 32

QUIT = ("quit", "exit", "quit()", "exit()")

_CTRL_A, _CTRL_C, _CTRL_D, _CTRL_E, _CTRL_U = b"\x01", b"\x03", b"\x04", b"\x05", b"\x15"


class Screen(insults.ServerProtocol):
    """
    The terminal protocol: decodes input bytes into keystrokes, and suppresses our echo if the client echoes locally.
    """

    transport: Any
    terminalProtocol: Any
    echoes = True
    """Whether the server echoes input. False if the client does that itself."""
    is_echo_next = False
    """Set this to True to mark the next write as an echo of input, which is dropped if `echoes` is False."""

    def write(self, data: bytes) -> None:
        is_shown, self.is_echo_next = self.echoes or not self.is_echo_next, False
        if is_shown:
            super().write(data)
        else:
            self.lastWrite = data

    def dataReceived(self, data: bytes) -> None:
        super().dataReceived(data)
        if self.state == b"bracket-escaped" and len(self.escBuf) > MAX_CONTROL_SEQUENCE_BYTES:
            self.state = b"data"
            del self.escBuf

    def loseConnection(self) -> None:
        """Close the connection without clearing the terminal."""
        self.resetModes([insults.modes.IRM])
        self.transport.loseConnection()


class BoundedTerminal(HistoricRecvLine):
    """
    The line editor shared by the admin prompt and the Python prompt, with limits on line and history length.

    conch moves the cursor by one item of `lineBuffer` per column. So each item is the UTF-8 for one column: a character
    with its combining marks, or empty for the right half of a wide character.
    """

    max_line_characters = MAX_LINE_CHARACTERS

    def __init__(self, user: User, commands: Commands, clock: IReactorTime) -> None:
        super().__init__()
        self.runner = CommandRunner(user, commands, clock, self.say)
        self.is_lost = False
        self._is_quitting = False
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    def connectionMade(self) -> None:
        super().connectionMade()
        self.keyHandlers |= {b"\x08": self.handle_BACKSPACE, _CTRL_U: self.handle_CTRL_U, _CTRL_D: self.handle_CTRL_D}
        self.keyHandlers |= {_CTRL_A: self.handle_HOME, _CTRL_E: self.handle_END}

    def connectionLost(self, reason: object) -> None:
        self.is_lost = True
        self.runner.close()

    def initializeScreen(self) -> None:
        self.setInsertMode()
        self.greet()
        self.terminal.write(self.ps[self.pn])

    def greet(self) -> None:
        """Show the server's id, and how to get help."""
        server_id = self.runner.commands.operations.status()["server_id"]
        self.print([f"Server {server_id}. Type help, or quit."])

    def terminalSize(self, width: int, height: int) -> None:
        self.width, self.height = width, height

    def keystrokeReceived(self, keyID: bytes, modifier: object) -> None:
        handler = self.keyHandlers.get(keyID)
        if self.is_lost or self._is_quitting:
            # Ignore the rest of what was typed or pasted after `quit`.
            if keyID in (_CTRL_C, _CTRL_D):
                self._close()
            return
        if handler is not None:
            self._insert(self._decoder.decode(b"", final=True))
            for _ in range(self._columns_for(keyID)):
                handler()
        elif len(keyID) == 1:
            self.characterReceived(keyID, False)

    def characterReceived(self, ch: bytes, moreCharactersComing: bool) -> None:
        """Insert one byte of UTF-8, which comes from the keyboard or the history."""
        self._insert(self._decoder.decode(ch))

    def _insert(self, text: str) -> None:
        for character in text:
            data, category, at = character.encode(), unicodedata.category(character), self.lineBufferIndex
            if category == "Cc":
                continue
            if at and category in ("Mn", "Me", "Cf"):
                at -= self._columns_for(self.terminal.LEFT_ARROW)
                if len(self.lineBuffer[at]) < MAX_COLUMN_BYTES:
                    self.lineBuffer[at] += data
                    self.terminal.is_echo_next = True
                    self.terminal.write(data)
            elif len(self.lineBuffer) < self.max_line_characters:
                for column in [data, b""] if unicodedata.east_asian_width(character) in "WF" else [data]:
                    self.terminal.is_echo_next = True
                    super().characterReceived(column, False)
            else:
                self.terminal.write(b"\a")

    def _columns_for(self, key: bytes) -> int:
        """Return 2 if the key moves over a wide character or erases it, else 1."""
        screen = self.terminal
        step = {screen.LEFT_ARROW: -1, screen.BACKSPACE: -1, b"\x08": -1, screen.RIGHT_ARROW: 1, screen.DELETE: 1}
        at = self.lineBufferIndex + step.get(key, 0)
        return 2 if key in step and at > 0 and self.lineBuffer[at : at + 1] == [b""] else 1

    def handle_TAB(self) -> None:
        """Ignore the key: there is no completion."""

    def handle_CTRL_U(self) -> None:
        self.lineBuffer, self.lineBufferIndex = [], 0
        self._redraw()

    def handle_CTRL_D(self) -> None:
        if not self.lineBuffer:
            self.quit()

    def handle_RETURN(self) -> None:
        self.terminal.is_echo_next = True
        super().handle_RETURN()
        del self.historyLines[:-MAX_HISTORY_LINES]
        self.historyPosition = len(self.historyLines)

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
        if self.is_lost:
            return
        self.is_lost = True
        self.terminal.nextLine()
        self.terminal.loseConnection()

    def print(self, lines: Lines) -> None:
        """Show lines at the cursor, which must be at the start of a line."""
        for line in lines:
            self.terminal.write(line.encode())
            self.terminal.nextLine()

    def say(self, *lines: str) -> None:
        """Show lines above the line being typed."""
        if self.is_lost:
            return
        self.terminal.write(b"\r")
        self.terminal.eraseToLineEnd()
        self.print(list(lines))
        self._redraw()

    def _redraw(self) -> None:
        self.terminal.write(b"\r")
        self.terminal.eraseToLineEnd()
        self.drawInputLine()
        after_cursor = len(self.lineBuffer) - self.lineBufferIndex
        if after_cursor:
            self.terminal.cursorBackward(after_cursor)


class AdminTerminal(BoundedTerminal):
    """The prompt of `manhole_mode=admin`, which runs commands and no Python."""

    ps = (b"txraft> ", b"")

    def __init__(self, user: User, commands: Commands, clock: IReactorTime) -> None:
        super().__init__(user, commands, clock)
        self._started = 0

    def connectionMade(self) -> None:
        super().connectionMade()
        self.keyHandlers[_CTRL_C] = self.handle_CTRL_C

    def handle_CTRL_C(self) -> None:
        """Discard the line that is being typed. Running commands continue."""
        self.lineBuffer, self.lineBufferIndex = [], 0
        self.terminal.nextLine()
        self.terminal.write(self.ps[0])

    def lineReceived(self, line: bytes) -> None:
        text = line.decode()
        if text.strip() in QUIT:
            self.quit()
            return
        waiting_before = self.runner.changes.waiting_count
        asked = self.runner.run_line(text)
        self._show(asked, is_queued=self.runner.changes.waiting_count > waiting_before)
        self.terminal.write(self.ps[0])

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
