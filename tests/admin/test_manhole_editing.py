"""What a terminal shows while a line is edited in the manhole. test_manhole_processes.py has real clients in tmux."""

import random
import re
import struct

import pytest
from twisted.conch.telnet import IAC, NAWS, SB, SE, WILL

from tests.support.manhole import PASSWORD, USER, Telnet, leading
from txraft.admin.manhole.python_mode import PythonTerminal
from txraft.admin.manhole.terminal import AdminTerminal

UP, DOWN, RIGHT, LEFT, HOME, END, DELETE = (f"\x1b[{code}" for code in ("A", "B", "C", "D", "H", "F", "3~"))
ACCENT, WIDE = "\u0301", "日"


class Window:
    """A terminal that wraps rows and scrolls as xterm does, with a telnet client that reports its size."""

    def __init__(self, directory, columns, rows, mode=PythonTerminal):
        self.telnet = Telnet(directory, leading(size=1), mode=mode)
        self.cells, self.row, self.column = [{}], 0, 0
        self.telnet.type(IAC + WILL + NAWS)
        self.resize(columns, rows)
        self.type(f"{USER}\r\n{PASSWORD.decode()}\r\n")

    def resize(self, columns, rows):
        self.columns, self.rows = columns, rows
        self.type(IAC + SB + NAWS + struct.pack("!HH", columns, rows) + IAC + SE)

    def type(self, keys):
        self.telnet.type(keys if isinstance(keys, bytes) else keys.encode())
        self.receive()

    def receive(self):
        for count, command, character in re.findall(r"\x1b\[(\d*)(.)|([^\a])", self.telnet.transport.value().decode()):
            if command == "A":
                self.row = max(self.row - int(count), len(self.cells) - self.rows, 0)
            elif command == "C":
                self.column += int(count)
            elif (count, command, self.column) == ("", "J", 0):
                self.cells[self.row :] = [{} for _ in self.cells[self.row :]]
            else:
                assert not command
                self.put(character)

    def put(self, character):
        width = 2 if character == WIDE else 1
        if character == ACCENT:
            self.cells[self.row][max(self.cells[self.row])] += character
        elif character == "\r":
            self.column = 0
        elif character == "\n":
            self.row += 1
            self.cells += [{}] * (self.row == len(self.cells))
        else:
            for each in "\r\n" * (self.column + width > self.columns):
                self.put(each)
            self.cells[self.row][self.column] = character
            self.column += width

    @property
    def text(self):
        """The visible rows, without line breaks, and with "|" at the cursor."""
        rows = [dict(each) for each in self.cells]
        rows[self.row][self.column - 0.5] = "|"
        return "".join(row[column] for row in rows[-self.rows :] for column in sorted(row))


@pytest.mark.parametrize("columns", [7, 10])
def test_after_each_key_the_screen_shows_the_line_that_runs(tmp_path, columns):
    window, rng = Window(tmp_path, columns, 100), random.Random(columns)
    above, before, after = window.text.removesuffix(">>> |"), [], []
    for key in rng.choices([*"abc", WIDE, f"e{ACCENT}", LEFT, RIGHT, HOME, END, DELETE, "\x7f"], k=200):
        line, at = before + after, len(before)
        if key in (LEFT, RIGHT, HOME, END):
            at = {LEFT: max(at - 1, 0), RIGHT: at + 1, HOME: 0, END: len(line)}[key]
            before, after = line[:at], line[at:]
        else:
            before, after = {DELETE: (before, after[1:]), "\x7f": (before[:-1], after)}.get(
                key, ([*before, key], after)
            )
        window.type(key)
        assert window.text == f"{above}>>> {''.join(before)}|{''.join(after)}"
    line = "".join(before + after)
    window.type(f"{END}'{HOME}'\r\n")
    assert window.text == f"{above}>>> '{line}''{line}'>>> |"


def test_the_history_replaces_all_rows_and_keeps_the_draft(tmp_path):
    window, long = Window(tmp_path, 10, 100), "x = " + "1" * 30
    window.type(f"{long}\r\ny = 2\r\n")
    above = window.text.removesuffix("|")
    for key, line in [("z", "z"), (UP, "y = 2"), (UP, long), (UP, long), (DOWN, "y = 2"), (DOWN, "z"), (DOWN, "z")]:
        window.type(key)
        assert window.text == f"{above}{line}|"


def test_a_late_result_appears_above_all_rows(tmp_path):
    window = Window(tmp_path, 10, 100)
    window.type("from twisted.internet.defer import Deferred; d = Deferred()\r\nd\r\n")
    above = window.text.removesuffix(">>> |")
    window.type("a" * 30 + LEFT * 12)
    window.telnet.transport.clear()
    window.telnet.console._screen.terminalProtocol.namespace["d"].callback(7)
    window.receive()
    assert window.text == f"{above}Deferred #0 called back: 7>>> {'a' * 18}|{'a' * 12}"


def test_a_new_window_size_keeps_the_earlier_output_and_applies_to_the_line(tmp_path):
    window = Window(tmp_path, 80, 100)
    above = window.text.removesuffix("|")
    window.resize(10, 100)
    window.type("a" * 30)
    window.type(HOME + "b")
    assert window.text == f"{above}b|{'a' * 30}"


def test_the_cursor_stays_visible_in_a_line_that_is_taller_than_the_window(tmp_path):
    window = Window(tmp_path, 10, 3)
    window.type("0123456789" * 6)
    window.type(HOME + "x")
    assert window.text == ">>> x|0123456789012345678901234"


def test_an_invisible_character_is_shown_as_an_escape(tmp_path):
    window = Window(tmp_path, 80, 24)
    window.type("len('a\u202eb')\r\n")
    assert window.text.endswith(r">>> len('a\u202eb')3>>> |")


def test_a_pasted_tab_indents_python_and_stays_a_tab_in_a_string(tmp_path):
    window = Window(tmp_path, 80, 24)
    window.type("x = 'a\tb'\r\nif False:\r\n\tx = 1\r\n\tx = 2\r\n\r\nx\r\n")
    assert window.text.endswith(r"...     x = 2... >>> x'a\tb'>>> |")


@pytest.mark.parametrize("mode", [AdminTerminal, PythonTerminal])
def test_a_pasted_tab_separates_the_words_of_a_command(tmp_path, mode):
    window = Window(tmp_path, 80, 24, mode)
    window.type("help\tcancel\r\n")
    assert "help    cancelcancel():" in window.text
