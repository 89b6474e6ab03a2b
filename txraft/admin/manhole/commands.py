"""
The manhole's commands: the syntax of an input line, the command table, and running a command for a user.

`parse` turns a line into a `ParsedLine` without evaluating anything. `Commands` is the table, with the help for each
command. `CommandRunner` runs commands for one user, logs them, and reports their progress.
"""

from __future__ import annotations

import ast
import functools
import inspect
import re
import warnings
from collections.abc import Callable
from typing import Any

import attrs
from twisted.internet.defer import Deferred, DeferredLock, maybeDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from txraft.admin import tables
from txraft.admin.http.api import at_leader
from txraft.admin.operations.operations import Answer, Operations
from txraft.admin.operations.relay import RelayedRequest
from txraft.admin.problems import BadRequest, problem_of
from txraft.errors import NotLeader, TxraftError
from txraft.net.addresses import parse_address
from txraft.util.clock import RepeatedCall

MAX_LINE_CHARACTERS = 1000

MAX_RUNNING = 8
"""The maximum number of concurrent commands per user, including queued changes. One extra `cancel` is allowed."""

ELECTION_S = 10.0
"""How long a queued change waits for a leader, since the previous change may have removed the leader."""

PROGRESS_S = 1.0
"""The interval at which a change's progress is polled and, if it differs, shown to the user."""

Lines = list[str]
Literal = str | int


# -- the grammar


@attrs.frozen
class ParsedLine:
    """A parsed input line: a command name and its arguments, neither of which has been validated yet."""

    name: str
    positional: tuple[Literal, ...] = ()
    named: dict[str, Literal] = attrs.field(factory=dict)

    def __str__(self) -> str:
        named = [f"{name}={value!r}" for name, value in self.named.items()]
        return f"{self.name}({', '.join([*map(repr, self.positional), *named])})"


def parse(line: str) -> ParsedLine | None:
    """
    Parse a line such as `log(1, 20)` or `log 1 20`, or return None if the line is blank.

    The form with parentheses uses Python's parser, but only a single call with string and integer literals is accepted.

    :raises BadRequest: the line isn't a command. The message doesn't echo the line, which may be a mistyped password.
    """
    if len(line) > MAX_LINE_CHARACTERS:
        raise BadRequest(f"the line is longer than {MAX_LINE_CHARACTERS} characters")
    line = line.replace("\t", " ")
    if not line.isprintable():
        raise _not_printable()
    words = line.replace(",", " ").split()
    if not words:
        return None
    if "(" in line:
        return _parse_call(line.strip())
    if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", words[0]):
        raise _not_a_command()
    if any(word.startswith("--") for word in words):
        raise BadRequest("commands have no flags here; type help for a list, or use raftctl")
    return ParsedLine(words[0], tuple(map(_parse_word, words[1:])))


def _parse_word(word: str) -> Literal:
    return int(word) if re.fullmatch(r"\d{1,18}", word, re.ASCII) else word.strip("\"'")


def _parse_call(text: str) -> ParsedLine:
    try:
        with warnings.catch_warnings():
            # Python warns about unknown escapes in strings, and the warning would be logged with the line.
            warnings.simplefilter("ignore")
            tree = ast.parse(text, mode="eval").body
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        raise _not_a_command() from None
    if not isinstance(tree, ast.Call) or not isinstance(tree.func, ast.Name):
        raise _not_a_command()
    named = {keyword.arg or "": _literal(keyword.value) for keyword in tree.keywords}
    # A `**` argument has no name.
    if "" in named:
        raise _not_a_command()
    return ParsedLine(tree.func.id, tuple(map(_literal, tree.args)), named)


def _literal(tree: ast.expr) -> Literal:
    # In Python, True is an int.
    if isinstance(tree, ast.Constant) and isinstance(tree.value, str | int) and not isinstance(tree.value, bool):
        value = tree.value
        if isinstance(value, int) and value >= 1 << 63:
            raise BadRequest("a number is too large; the largest is 2 ** 63 - 1")
        if isinstance(value, str) and not value.isprintable():
            raise _not_printable()
        return value
    raise _not_a_command()


def _not_a_command() -> BadRequest:
    return BadRequest('expected a command, such as members or add_server "host:port"; type help for a list')


def _not_printable() -> BadRequest:
    return BadRequest("the line contains control characters; use only printable ones")


# -- the table


@attrs.frozen
class Command:
    """
    One command, with its help.

    `run` is a method of `Commands`. Its signature says which arguments the command takes: strings and integers. It
    returns the lines to show, or a Deferred of them.
    """

    usage: str
    summary: str
    details: str
    run: Callable[..., Lines | Deferred[Lines]]

    def bind(self, commands: Commands, call: ParsedLine) -> Callable[[], Any]:
        """
        Return `run` with the arguments of `call` bound to it.

        :raises BadRequest: the arguments don't match the signature. The message doesn't echo them.
        """
        run = functools.partial(self.run, commands)
        signature = inspect.signature(run, eval_str=True)
        try:
            bound = signature.bind(*call.positional, **call.named)
        except TypeError:
            raise BadRequest(f"expected {self.usage}") from None
        for name, value in bound.arguments.items():
            parameter = signature.parameters[name]
            values = value if parameter.kind is inspect.Parameter.VAR_POSITIONAL else (value,)
            # Compare the exact type: True is an int, too.
            if any(type(each) is not parameter.annotation for each in values):
                raise BadRequest(f"expected {self.usage}")
        return functools.partial(run, *bound.args, **bound.kwargs)


_COMMANDS: dict[str, Command] = {}
"""All commands by name, in the order in which `help` lists them."""

_RAFTCTL_NAMES = {"add": "add_server", "remove": "remove_server", "replace": "replace_server", "move": "move_server"}
"""Aliases, so that raftctl's command names work, too."""

_CHANGES = {*_RAFTCTL_NAMES, *_RAFTCTL_NAMES.values(), "add_learner", "transfer"}
"""The membership and leadership changes, of which the cluster accepts only one at a time."""


def _command(usage: str, summary: str, *details: str) -> Callable[[Callable[..., Any]], None]:
    """
    Return a decorator that registers a method of `Commands` as a command. The command's name is taken from `usage`.
    """

    def register(run: Callable[..., Any]) -> None:
        _COMMANDS[usage.partition("(")[0]] = Command(usage, summary, "\n".join(details), run)

    return register


_ANY_SERVER = "This works on any member.\nYou can leave out a server's port if it is the same as the leader's."
_TAKES_TIME = "The prompt returns immediately. The result appears when the command is done."


@attrs.frozen
class Commands:
    """The manhole commands for one server. `caller` identifies the user in the leader's log messages."""

    operations: Operations
    caller: str = ""

    def at_leader(self, path: str, **values: object) -> Deferred[Answer]:
        """Run a route of the admin API on the leader, which may be this server. No admin port is involved."""
        return Deferred.fromCoroutine(at_leader(self.operations, RelayedRequest(path, values, self.caller)))

    def names(self) -> list[str]:
        """Return the names of all commands, in the order of the help, and then raftctl's names for them."""
        return [*_COMMANDS, *_RAFTCTL_NAMES]

    def prepare(self, call: ParsedLine) -> Callable[[], Deferred[Lines]]:
        """
        Validate `call`, and return a function that executes it. Once validated, `call` is safe to log.

        :raises BadRequest: the command is unknown, or takes different arguments. The message doesn't echo them.
        """
        run = self._find(call.name).bind(self, call)
        return lambda: maybeDeferred(run)

    def summary(self, name: str) -> str:
        """Return usage and summary of a known command."""
        found = self._find(name)
        return f"{found.usage}: {found.summary}."

    def _find(self, name: str) -> Command:
        name = _RAFTCTL_NAMES.get(name, name)
        if name not in _COMMANDS:
            raise BadRequest("unknown command; type help for a list")
        return _COMMANDS[name]

    @_command('help("command")', "list the commands, or explain one")
    def _help(self, command: str = "") -> Lines:
        if command:
            return [self.summary(command), *self._find(command).details.splitlines()]
        width = max(len(each.usage) for each in _COMMANDS.values())
        return [
            *(f"{each.usage:{width}}  {each.summary}" for each in _COMMANDS.values()),
            f"{'quit':{width}}  close this connection",
            "You can leave out parentheses, commas and quotes.",
            f"raftctl's names work, too: {', '.join(_RAFTCTL_NAMES)}.",
        ]

    @_command("health()", "say if the cluster is healthy, and what to do")
    def _health(self) -> Lines:
        return tables.verdict(self.operations.cluster_health()["verdict"])

    @_command("status()", "show what this server is doing")
    def _status(self) -> Lines:
        return tables.status(self.operations.status())

    @_command("members()", "list the members and their code, as this server knows them")
    def _members(self) -> Lines:
        return tables.cluster(self.operations.status())

    @_command("why()", "list what this server is waiting for")
    def _why(self) -> Lines:
        return tables.why(self.operations.why(), self.operations.notes())

    @_command(
        "log(first, count)",
        "show log entries, but not their content",
        "Starts at index `first` and shows `count` entries. By default, it shows the last 20.",
    )
    def _log(self, first: int = 0, count: int = 20) -> Deferred[Lines]:
        return self.operations.read_log(first or None, count).addCallback(tables.log)

    @_command(
        'add_server("host:port", ...)',
        "add voters",
        "New servers get a vote when they have caught up.",
        _ANY_SERVER,
        _TAKES_TIME,
    )
    def _add(self, *servers: str) -> Deferred[Lines]:
        return self.at_leader("/v1/members/add", servers=servers, learner=False).addCallback(_show_members)

    @_command(
        'add_learner("host:port", ...)',
        "add learners",
        "Learners receive the log, but have no vote.",
        _ANY_SERVER,
        _TAKES_TIME,
    )
    def _add_learner(self, *servers: str) -> Deferred[Lines]:
        return self.at_leader("/v1/members/add", servers=servers, learner=True).addCallback(_show_members)

    @_command('remove_server("host:port", ...)', "remove servers", _ANY_SERVER)
    def _remove(self, *servers: str) -> Deferred[Lines]:
        return self.at_leader("/v1/members/remove", servers=servers).addCallback(_show_members)

    @_command(
        'replace_server("old:port", "new:port")',
        "replace a server with a new one, in one change",
        "The old server may be dead.",
        _ANY_SERVER,
        _TAKES_TIME,
    )
    def _replace(self, old: str, new: str) -> Deferred[Lines]:
        return self.at_leader("/v1/members/replace", servers={old: new}).addCallback(_show_members)

    @_command(
        'move_server("host:port", "new:port")',
        "tell the cluster a server's new address",
        "The server keeps its id, its role and its data.",
        _ANY_SERVER,
    )
    def _move(self, server: str, address: str) -> Deferred[Lines]:
        return self.at_leader("/v1/members/move", servers={server: address}).addCallback(_show_members)

    @_command("cancel()", "cancel a change whose new servers are still catching up", "The members stay as they were.")
    def _cancel(self) -> Deferred[Lines]:
        return self.at_leader("/v1/members/cancel").addCallback(_show_members)

    @_command(
        "snapshot()",
        "take a snapshot on this server",
        "Servers also do this by themselves, see snapshot_log_bytes in raft.conf.",
        _TAKES_TIME,
    )
    def _snapshot(self) -> Deferred[Lines]:
        return self.operations.snapshot().addCallback(tables.snapshot)

    @_command('transfer("host:port")', "transfer the leadership to another voter", _ANY_SERVER, _TAKES_TIME)
    def _transfer(self, server: str) -> Deferred[Lines]:
        return self.at_leader("/v1/transfer", server=server).addCallback(_show_members)


def _show_members(answer: Answer) -> Lines:
    return [*tables.remarks(answer), *tables.members(answer["members"])]


# -- running them


@attrs.frozen
class User:
    """A logged-in user. `way` is the protocol (telnet or ssh), and `peer` is the client's host:port."""

    name: str
    way: str
    peer: str


@attrs.frozen
class Outcome:
    """The result of a command. `code` is "ok", or the code of a problem; see `txraft.admin.problems`."""

    lines: Lines
    code: str = "ok"

    @property
    def is_ok(self) -> bool:
        return self.code == "ok"


@attrs.define
class QueuedChange:
    """
    A pending membership or leadership change. `callers` are the Deferreds that wait for its result.

    Two requests for the same change compare equal, however they were spelled.
    """

    name: str
    servers: list[tuple[str, int]]
    callers: list[Deferred[Lines]] = attrs.field(factory=lambda: [Deferred()], eq=False)
    is_cancelled: bool = attrs.field(default=False, eq=False)

    @classmethod
    def of(cls, call: ParsedLine, leader_id: str) -> QueuedChange:
        """Create the `QueuedChange` for a validated call. A server without a port gets the leader's port."""
        name = _RAFTCTL_NAMES.get(call.name, call.name)
        texts = inspect.signature(_COMMANDS[name].run).bind(None, *call.positional, **call.named).args[1:]
        try:
            servers = [parse_address(text, parse_address(leader_id, 1)[1]) for text in texts]
        except ValueError:
            servers = [(text, 0) for text in texts]  # The leader will report the invalid address.
        return cls(name, servers if name in ("replace_server", "move_server") else sorted(servers))

    def overlaps(self, other: QueuedChange) -> bool:
        """Return whether one of these changes may undo the other."""
        return self.name == other.name == "transfer" or any(each in other.servers for each in self.servers)


class ChangeQueue:
    """Runs one login session's membership and leadership changes in order, so that a user can paste several lines."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._lock = DeferredLock()
        self._failures = 0
        self._pending: list[QueuedChange] = []

    @property
    def waiting_count(self) -> int:
        """The number of queued changes that haven't started yet."""
        return len(self._lock.waiting)

    def run_or_join(self, change: QueuedChange, run: Callable[[], Deferred[Lines]]) -> Deferred[Lines]:
        """
        Queue a change with `ChangeQueue.run`, unless it duplicates a pending change. A duplicate shares the pending
        change's result instead, so that one `cancel` ends both.
        """
        latest = next(filter(change.overlaps, reversed(self._pending)), None)
        if latest is not None and latest == change and not latest.is_cancelled:
            latest.callers.append(Deferred())
            return latest.callers[-1]

        def end(result: Lines | Failure) -> None:
            self._pending.remove(change)
            for caller in change.callers:
                caller.callback(result)

        self._pending.append(change)
        self.run(run, is_removal=change.name == "remove_server").addBoth(end)
        return change.callers[0]

    def note_cancel(self) -> None:
        """
        Mark the running change as cancelled before the leader confirms it, so that repeating the command starts a new
        change instead of joining the cancelled one.
        """
        if self._pending:
            self._pending[0].is_cancelled = True

    def run(self, change: Callable[[], Deferred[Lines]], is_removal: bool) -> Deferred[Lines]:
        """
        Run `change` after the changes queued before it.

        If one of those fails, a removal is refused, because it may rely on an earlier addition.
        """
        failures_before = self._failures
        patience_s = ELECTION_S if self._lock.locked else 0

        async def attempt() -> Lines:
            if patience_s:
                # Let the previous change show its result first.
                await deferLater(self._clock, 0)
            if is_removal and self._failures > failures_before:
                raise BadRequest("an earlier change has failed; check `members`, and repeat this removal if it is safe")
            try:
                return await self._at_new_leader(change, self._clock.seconds() + patience_s)
            except Exception:
                self._failures += 1
                raise

        return self._lock.run(attempt)

    async def _at_new_leader(self, change: Callable[[], Deferred[Lines]], deadline: float) -> Lines:
        while self._clock.seconds() < deadline:
            try:
                return await change()
            except TxraftError as error:
                # Check the code rather than the class, to also match a refusal that the former leader has sent.
                if problem_of(error).code != "not_leader":
                    raise
            await deferLater(self._clock, PROGRESS_S)
        return await change()

    def when_done(self) -> Deferred[None]:
        """Return a Deferred that fires when all changes queued so far have finished and have shown their results."""
        return self._lock.run(deferLater, self._clock, 0)


class CommandRunner:
    """Runs commands for one user."""

    _logger = Logger()

    def __init__(self, user: User, commands: Commands, clock: IReactorTime, show: Callable[[str], None]) -> None:
        """:param show: shows a line to the user. It may be called at any time, for progress."""
        self.user = user
        self.commands = attrs.evolve(commands, caller=f"{user.name}, by {user.way} from {user.peer}")
        self.changes = ChangeQueue(clock)
        self._show = show
        self._running = 0
        self._last_progress = ""
        self._progress_timer = RepeatedCall(clock, self._ask_progress)

    def run_line(self, line: str) -> Outcome | Deferred[Outcome]:
        """Run the command in `line`; see `run`. A blank line succeeds and shows nothing."""
        try:
            call = parse(line)
        except BadRequest as error:
            return self._refuse(error)
        return Outcome([]) if call is None else self.run(call)

    def run(self, call: ParsedLine) -> Outcome | Deferred[Outcome]:
        """
        Run a command. Return its outcome if it finishes immediately, or else a Deferred, which never fails.

        The command keeps running if the user disconnects.
        """
        try:
            if self._running >= MAX_RUNNING + (call.name == "cancel"):
                raise BadRequest(f"{MAX_RUNNING} of your commands are still running; wait until one is done")
            run = self.commands.prepare(call)
        except BadRequest as error:
            return self._refuse(error)
        command = str(call)
        self.log(command)
        if call.name == "cancel":
            self.changes.note_cancel()
        elif call.name in _CHANGES:
            status = self.commands.operations.node.status()
            change = QueuedChange.of(call, status.leader_id or status.server_id)
            run = functools.partial(self.changes.run_or_join, change, run)
        done = run().addCallbacks(Outcome, self._fail).addCallback(self._log_outcome, command)
        at_once: list[Outcome] = []
        done.addCallback(_keep, at_once)
        if at_once:
            return at_once[0]
        self._running += 1
        if not self._progress_timer.running:
            self._progress_timer.start(PROGRESS_S, now=False)
        return done.addCallback(self._finish)

    def log(self, command: str) -> None:
        """Log that the user is running `command`, which must not contain secrets."""
        self._logger.info(
            "manhole: {user}, by {way} from {peer}: {command}",
            user=self.user.name,
            way=self.user.way,
            peer=self.user.peer,
            command=command,
        )

    def close(self) -> None:
        """Stop showing progress, because the user has disconnected. Running commands continue."""
        if self._progress_timer.running:
            self._progress_timer.stop()

    def _refuse(self, error: BadRequest) -> Outcome:
        # Don't log the line: it may be a mistyped password.
        self.log("an invalid command")
        return Outcome([problem_of(error).sentence], problem_of(error).code)

    def _fail(self, failure: Failure) -> Outcome:
        error = failure.value
        assert error is not None
        problem = problem_of(error)
        if problem.code == "internal_error":
            self._logger.failure("manhole: internal error", failure)
        lines = [problem.sentence]
        if isinstance(error, NotLeader) and error.leader_id:
            lines.append(_leader_advice(error))
        return Outcome([*map(tables.printable, lines)], problem.code)

    def _log_outcome(self, outcome: Outcome, command: str) -> Outcome:
        self._logger.info(
            "manhole: {command} by {user} ended: {outcome}",
            command=command,
            user=self.user.name,
            outcome=outcome.code,
        )
        return outcome

    def _finish(self, outcome: Outcome) -> Outcome:
        self._running -= 1
        if not self._running and self._progress_timer.running:
            self._progress_timer.stop()
            self._last_progress = ""
        return outcome

    def _ask_progress(self) -> None:
        # If the leader is gone, the running command reports that.
        progress = self.commands.at_leader("/v1/progress")
        progress.addCallbacks(self._show_progress, lambda failure: failure.trap(TxraftError))

    def _show_progress(self, progress: Answer) -> None:
        line = tables.progress(progress)
        if line and line != self._last_progress and self._progress_timer.running:
            self._last_progress = line
            self._show(line)


def _leader_advice(error: NotLeader) -> str:
    """
    Return advice on how to reach the leader.

    The leader's id has its peer port, where an operator can't log in, and its manhole port isn't known here.
    """
    manhole = "Log in to the leader's manhole: on its host, at the manhole_port or manhole_ssh_port of its raft.conf."
    return f"{manhole} Or use raftctl with --server {error.admin_address}." if error.admin_address else manhole


def _keep(outcome: Outcome, found: list[Outcome]) -> Outcome:
    found.append(outcome)
    return outcome
