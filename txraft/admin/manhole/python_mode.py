"""The prompt of `manhole_mode=python`: Python inside the server's process, with the manhole's commands as functions."""

from __future__ import annotations

import ast
import sys
import traceback
from typing import Any

from twisted.conch.manhole import ManholeInterpreter
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from txraft.admin.manhole.commands import CommandRunner, Commands, Outcome, ParsedLine, User, parse
from txraft.admin.manhole.terminal import QUIT, BoundedTerminal
from txraft.admin.problems import BadRequest, problem_of
from txraft.errors import TxraftError

MAX_SOURCE_BYTES = 64 * 1024
"""The limit for one statement, which may have several lines."""


class Text(str):
    """The output of a command. The prompt shows it without quotes."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


class CommandFailed(TxraftError):
    """A manhole command failed asynchronously. The message is the command's output."""


class Interpreter(ManholeInterpreter):
    """
    The Python interpreter. It shows txraft's errors as plain messages, and logs each statement with its strings
    redacted.
    """

    def __init__(self, terminal: PythonTerminal, namespace: dict[str, Any]) -> None:
        super().__init__(terminal, namespace)
        self._terminal = terminal

    def push(self, line: bytes) -> bool:
        if sum(map(len, self.buffer)) + len(line) > MAX_SOURCE_BYTES:
            self.resetBuffer()
            self.write(f"The statement is longer than {MAX_SOURCE_BYTES} bytes, and was discarded.\n")
            return False
        if not self.buffer and self._is_bare_command(line.decode()):
            try:
                line = str(parse(line.decode())).encode()
            except BadRequest as error:
                self.write(f"{problem_of(error).sentence}\n")
                return False
        return bool(super().push(line))

    def _is_bare_command(self, line: str) -> bool:
        """Return whether `line` is a command without parentheses, such as `members` or `add 10.0.0.2`."""
        words = line.split()
        return bool(words) and isinstance(self.locals.get(words[0]), CommandFunction) and not {*"(="} & {*line}

    def showsyntaxerror(self, *_: object, **__: object) -> None:
        # The base class would pass the error to the program's own `sys.excepthook`, which may log the line.
        self.write("".join(traceback.format_exception_only(sys.exception())))

    def runcode(self, *code: Any) -> None:
        source = b"\n".join(self.buffer).decode("utf-8", "replace")
        self._terminal.runner.log(without_strings(source))
        try:
            super().runcode(*code)
        except SystemExit:
            # Leave the prompt, but keep the server running.
            self._terminal.quit()

    def displayhook(self, obj: object) -> None:
        # If a Deferred is chained to another Deferred, conch would show the inner one as its result.
        if isinstance(obj, Deferred) and isinstance(getattr(obj, "result", None), Deferred):
            obj = _copy_of(obj)
        super().displayhook(obj)

    def _ebDisplayDeferred(self, failure: Failure, k: int, obj: object) -> None:
        # Return None, so that Twisted doesn't log the failure as unhandled: the user sees it.
        error = failure.value
        assert error is not None
        sentence = str(error) if isinstance(error, CommandFailed) else problem_of(error).sentence
        if not isinstance(error, TxraftError):
            sentence = f"{type(error).__name__}: {error}"
        self.write(f"Deferred #{k} failed: {sentence}", True)
        del self._pendingDeferreds[id(obj)]


def _copy_of(waiting: Deferred[Any]) -> Deferred[Any]:
    """
    Return a new Deferred that fires with the same result as `waiting`. A failure goes only to the new Deferred, and
    counts as handled in `waiting`.
    """
    other: Deferred[Any] = Deferred()

    def pass_on(result: Any) -> Any:
        other.callback(result)
        return result

    waiting.addCallbacks(pass_on, other.errback)
    return other


class PythonTerminal(BoundedTerminal):
    """A Python prompt. Its user can do everything that the server can."""

    max_line_characters = 4096

    def __init__(self, user: User, commands: Commands, clock: IReactorTime) -> None:
        super().__init__(user, commands, clock)
        self.namespace: dict[str, Any] = namespace(self.runner)
        self.interpreter = Interpreter(self, self.namespace)

    @property
    def prompt(self) -> str:
        return "... " if self.interpreter.buffer else ">>> "

    def addOutput(self, data: str, isAsync: bool | None = None) -> None:
        """Show the interpreter's output. `isAsync` marks the result of a Deferred."""
        if isAsync:
            self.say(data)
        else:
            self.write(data)

    def run_line(self, line: str) -> None:
        if line.strip() in QUIT and not self.interpreter.buffer:
            self.quit()
        else:
            self.interpreter.push(line.encode())

    def interrupt(self) -> None:
        super().interrupt()
        self.interpreter.resetBuffer()
        self.print(["KeyboardInterrupt"])


def namespace(runner: CommandRunner) -> dict[str, Any]:
    """Return the global namespace of the Python prompt: a function for each command, plus `node` and `operations`."""
    operations = runner.commands.operations
    functions = {name: CommandFunction(runner, name) for name in runner.commands.names()}
    return functions | {"node": operations.node, "operations": operations}


class CommandFunction:
    """A manhole command as a Python callable. Its repr is its help."""

    def __init__(self, runner: CommandRunner, name: str) -> None:
        self._runner = runner
        self._name = name

    def __call__(self, *positional: Any, **named: Any) -> Text | Deferred[Text]:
        asked = self._runner.run(ParsedLine(self._name, positional, named))
        return _text(asked) if isinstance(asked, Outcome) else asked.addCallback(_late_text)

    def __repr__(self) -> str:
        return self._runner.commands.summary(self._name)


def _text(outcome: Outcome) -> Text:
    return Text("\n".join(outcome.lines))


def _late_text(outcome: Outcome) -> Text:
    if not outcome.is_ok:
        raise CommandFailed(_text(outcome))
    return Text("\n" + _text(outcome))


def without_strings(source: str) -> str:
    """Return `source` as one line, with `...` for each string, because strings may contain private data."""
    try:
        tree = ast.parse(source)
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        return "invalid Python"
    return "; ".join(ast.unparse(_WithoutStrings().visit(tree)).splitlines())


class _WithoutStrings(ast.NodeTransformer):
    def visit_Constant(self, node: ast.Constant) -> ast.Constant:
        is_hidden = isinstance(node.value, str | bytes)
        return ast.copy_location(ast.Constant(...), node) if is_hidden else node

    def visit_JoinedStr(self, node: ast.JoinedStr) -> ast.Constant:
        return ast.copy_location(ast.Constant(...), node)
