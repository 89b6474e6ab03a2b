"""Starts and stops the server processes of `raftctl dev`, and relays their output."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shlex
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import attrs
from twisted.internet.defer import CancelledError, Deferred, DeferredList
from twisted.internet.error import ProcessDone, ProcessExitedAlready
from twisted.internet.protocol import ProcessProtocol
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from txraft import reason_codes
from txraft.admin.client.asking import Answer, Asker
from txraft.config.sources import PREFIX
from txraft.config_values import plain_key
from txraft.dev import server_logs
from txraft.dev.channel import Carried, Message, Step
from txraft.dev.terminal import Terminal
from txraft.errors import TxraftError

POLL_S = 0.1
LEADER_TIMEOUT_S = 30.0
SLOW_START_S = 10.0
"""If startup takes longer than this, tell the user what it is waiting for."""
REFUSAL_S = 2.0
"""
How long all servers must keep refusing changed code before `raftctl dev` gives up. An early refusal may be transient,
because the servers haven't heard from each other yet.
"""
SLOW_STOP_S = 5.0
"""
A second Ctrl-C kills the servers only after shutdown has taken this long. Before that, a second Ctrl-C is probably
pressed out of habit.
"""
STOP_TIMEOUT_S = 300.0
KILL_S = 1.0
"""How long a process that has only loaded code gets to exit before it is killed. It hasn't opened any data."""

_CANNOT_RUN = "stopping, because the cluster cannot run; see the servers' log lines above"

_LIFELINE = 3
_PIPES = {0: "w", 1: "r", 2: "r", _LIFELINE: "w"}

# Each server gets its own process group. So Ctrl-C reaches only raftctl, which stops each server once.
_TWISTD = f"""
import signal
signal.signal(signal.SIGHUP, signal.SIG_IGN)
signal.signal(signal.SIGUSR1, signal.SIG_IGN)
from txraft.dev.lifeline import end_with_parent
end_with_parent({_LIFELINE}, grace_s=30)
from txraft.dev.server import main
main()
"""


class NotServing(Exception):
    """The servers can't serve with this code. The text says why."""


@attrs.frozen
class Server:
    """
    One server of the cluster. All of its ports are on 127.0.0.1.

    :ivar client_port: 0 if a plugin's clients only use `ports`.
    :ivar ports: the further ports by key, such as `api_port`. They may differ from run to run.
    """

    name: str
    config_path: str
    client_port: int
    rpc_port: int
    http_port: int
    ports: Mapping[str, int] = attrs.Factory(dict)

    @property
    def columns(self) -> dict[str, int]:
        """The ports for the table of servers, by heading. A typed class's `api_port` has its own paragraph."""
        ports = {"clients": self.client_port, **self.ports, "servers": self.rpc_port, "raftctl": self.http_port}
        return {title: port for title, port in ports.items() if port and title != "api_port"}

    @property
    def log_path(self) -> str:
        """The path of the file that receives this server's full log."""
        return os.path.join(os.path.dirname(self.config_path), server_logs.FILE)


def why_taken(port: int) -> str:
    """Return the error text if `port` can't be bound on 127.0.0.1, or an empty string if it is free."""
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError as error:
        return os.strerror(error.errno or 0)
    return ""


def afresh_advice(directory: str) -> str:
    """Return advice on how to delete the development cluster's data in `directory` and start over."""
    return f"to start afresh, and lose this cluster's data: rm -r {shlex.quote(directory)}"


class ServerProcess(ProcessProtocol):
    """
    The twistd process of one server. `ended` fires when the process has exited.

    :param when_told: called with the messages that need the terminal.
    :ivar mark: the random marker that precedes each `Message` in the process's output.
    :ivar has_begun: whether it may have opened its data. With --reload, it first loads the code, and waits for `begin`.
    :ivar files: what the process has reported in `Message.FILE`. `refusal`, `code`, `version`, `need` and `carried`
        come from the other messages.
    :ivar has_failed: whether it has exited with an error status, as opposed to being killed by a signal.
    :ivar is_paused: whether it is waiting at a debugger prompt.
    """

    transport: Any

    def __init__(
        self,
        server: Server,
        logs: server_logs.ServerLogs,
        when_ended: Callable[[ServerProcess], None],
        when_told: Callable[[ServerProcess, list[Any]], None],
    ) -> None:
        self.server, self.mark = server, secrets.token_hex(16)
        self.how_it_ended = self.refusal = self.code = self.need = ""
        self.carried: Carried | None = None
        self.ended: Deferred[None] = Deferred()
        self.files: dict[str, str | None] = {}
        self.version = 0
        self.has_begun = self.has_failed = self.is_loaded = self.is_paused = self._is_terminated = False
        self._logs = logs
        self._when_ended, self._when_told = when_ended, when_told
        self._partial = {1: b"", 2: b""}

    @property
    def is_running(self) -> bool:
        return self.transport is not None and not self.how_it_ended

    def begin(self) -> None:
        """Let a process that has loaded the code start its server."""
        self.has_begun = True
        self.answer([Step.SERVE])

    def answer(self, value: object) -> None:
        """Send the reply to the process's last message."""
        if self.is_running and not self._is_terminated:
            self.transport.write(json.dumps(value).encode() + b"\n")

    def terminate(self) -> None:
        """Ask the process to stop, at most once. This also closes its debugger prompt."""
        if self.is_running and not self._is_terminated:
            self._is_terminated = True
            self.signal("TERM")
            self.transport.closeStdin()

    def signal(self, name: str) -> None:
        """Send a signal to the process, unless it has exited."""
        if self.is_running:
            with contextlib.suppress(ProcessExitedAlready):
                self.transport.signalProcess(name)

    def childDataReceived(self, childFD: int, data: bytes) -> None:
        *lines, self._partial[childFD] = (self._partial[childFD] + data).split(b"\n")
        for line in lines:
            text, mark, message = line.partition(self.mark.encode())
            if text or not mark:
                self._logs.add(self.server.name, text.decode("utf-8", "replace"))
            if mark:
                # A process may be killed in the middle of a line.
                with contextlib.suppress(json.JSONDecodeError):
                    self._take(json.loads(message))

    def _take(self, message: list[Any]) -> None:
        match message:
            case [Message.FILE, path, digest]:
                self.files[path] = digest
            case [Message.REFUSED, text]:
                self.refusal = text
            case [Message.LOADED, code, version, need]:
                self.is_loaded, self.code, self.version, self.need = True, code, version, need
            case [Message.CARRIED, *fields]:
                self.carried = Carried(*fields)
            case [Message.RESUME]:
                self.is_paused = False
            case _ if not self._is_terminated:
                self._when_told(self, message)

    def processExited(self, reason: Failure) -> None:
        self.transport.closeChildFD(_LIFELINE)

    def processEnded(self, reason: Failure) -> None:
        value: Any = reason.value
        if reason.check(ProcessDone):
            self.how_it_ended = "exited with status 0"
        elif value.signal is not None:
            self.how_it_ended = f"was killed by signal {value.signal}"
        else:
            self.how_it_ended = f"exited with status {value.exitCode}"
            self.has_failed = True
        for channel, rest in self._partial.items():
            if rest:
                self.childDataReceived(channel, b"\n")
        self.is_paused = False
        self._when_ended(self)
        self.ended.callback(None)


class DevCluster:
    """
    Runs the development cluster's `servers` from `start` to `stop`.

    `say` prints a line, and `advice` is printed when the cluster is ready. `exit_status` is 0 only if a leader was
    elected and no server exited on its own.

    :param afresh: advice on how to delete the data of an earlier run; empty if there is no such data.
    :param settings: `key=value` for all servers.
    :param is_verbose: show all log lines of the servers.
    :param terminal: for questions to the user, and for the debugger of a single server.
    :param port_advice: what to print if startup fails because a port is in use.
    """

    def __init__(
        self,
        reactor: Any,
        servers: Sequence[Server],
        asker: Asker,
        say: Callable[[str], None],
        advice: str,
        afresh: str = "",
        settings: Sequence[str] = (),
        is_verbose: bool = False,
        terminal: Terminal | None = None,
        port_advice: str = "",
    ) -> None:
        self._terminal = terminal
        self._may_prompt = True
        self._afresh, self._port_advice = afresh, port_advice
        self._settings = settings
        self._may_kill = False
        self._final_lines: list[str] = []
        self.exit_status = 0
        self._asker = asker
        self._advice = advice
        self._reactor = reactor
        self._say = say
        self._is_stopping = False
        self._has_leader = False
        self._logs = server_logs.ServerLogs({server.name: server.log_path for server in servers}, say, is_verbose)
        self._directory = os.path.dirname(os.path.dirname(servers[0].log_path))
        self._log_files = os.path.join(self._directory, "*", server_logs.FILE)
        self._processes = [*map(self._new_process, servers)]
        # All running child processes, including those that are only loading code.
        self._spawned: list[ServerProcess] = []

    def start(self) -> Deferred[None]:
        """Start all servers, and print the table of servers as soon as all of them know a leader and can serve."""
        self._say(f"Starting the servers. Their full logs are in {self._log_files}.")
        return Deferred.fromCoroutine(self._run()).addErrback(self._failed)

    async def _run(self) -> None:
        for process in self._processes:
            self._spawn(process)
        self._show_table(await self._until_serving())

    def _failed(self, failure: Failure) -> None:
        if self._is_stopping:
            return
        if failure.check(NotServing):
            self._give_up(failure.getErrorMessage(), self._start_advice())
        else:
            self._give_up(failure.getTraceback())

    def _start_advice(self) -> str:
        if self._logs.has_port_conflict:
            return self._port_advice
        if self._afresh and self._settings:
            # A wrong path can look like damaged data, so don't advise deleting that.
            return "check the values of --set. To start afresh, and keep this cluster's data, choose another --dir"
        return self._afresh

    async def _pause(self, seconds: float = POLL_S) -> None:
        """Sleep for `seconds`, and then raise `CancelledError` if the cluster is stopping."""
        await deferLater(self._reactor, seconds)
        if self._is_stopping:
            raise CancelledError

    def _new_process(self, server: Server) -> ServerProcess:
        return ServerProcess(server, self._logs, self._server_ended, self._handle_message)

    def _spawn(self, process: ServerProcess, order: dict[str, Any] | None = None) -> None:
        """
        Start a server's child process.

        :param order: the reload options, see `txraft.dev.server`. With None, the process starts serving immediately.
        """
        # A variable such as TXRAFT_DATA_DIR would give all servers the same value.
        environment = {name: value for name, value in os.environ.items() if not name.startswith(PREFIX)}
        command = [sys.executable, "-u", "-c", _TWISTD, process.mark, json.dumps(order), *self._arguments(process)]
        process.has_begun = order is None
        self._reactor.spawnProcess(process, sys.executable, command, environment, childFDs=_PIPES)
        self._spawned = [each for each in (*self._spawned, process) if each.is_running]

    def _discard(self, processes: Sequence[ServerProcess]) -> None:
        """Terminate those processes that are only loading code, and kill them if their import is stuck."""
        for process in processes:
            if not process.has_begun:
                process.terminate()
                self._reactor.callLater(KILL_S, process.signal, "KILL")

    def _handle_message(self, process: ServerProcess, message: list[Any]) -> None:
        terminal = self._terminal if len(self._processes) == 1 else None
        match message:
            case [Message.SLOW, stack] if process.server is self._processes[0].server:
                self._say(f"raftctl: the import is slow. If it hangs, correct the code and save it. It is at:\n{stack}")
            case [Message.PAUSE] if self._may_prompt:
                process.is_paused = terminal is not None and terminal.has_input
                process.answer(process.is_paused)
            case [Message.PAUSE]:
                process.answer(None)
            case [Message.SHOW, text] if terminal:
                terminal.show(text)
            case [Message.READ] if terminal:
                terminal.read(process.answer)

    def _arguments(self, process: ServerProcess) -> list[str]:
        server = process.server
        # Not in raft.conf, which must stay the same from run to run.
        own = {plain_key(name): f"{name}={port}" for name, port in server.ports.items()}
        common = [each for each in self._settings if plain_key(each.partition("=")[0].strip()) not in own]
        settings = [word for setting in (*common, *own.values()) for word in ("--set", setting)]
        return ["-n", "--pidfile=", "raftcore", "--config", server.config_path, *settings]

    async def _until_serving(self, gives_up: Callable[[], bool] = bool) -> list[Answer]:
        """
        Poll until all servers can serve, however long their replay takes, and return their statuses.

        Return an empty list as soon as `gives_up` returns True.

        :raises NotServing: a server has exited, the code is refused, or no leader is elected in time.
        """
        busy_at = accepted_at = self._reactor.seconds()
        goal_index, tell_at = 0, busy_at + SLOW_START_S
        while not gives_up():
            answers = [await self._ask(process) for process in self._processes]
            await self._pause(0)
            for each in self._processes:
                if each.how_it_ended:
                    raise NotServing(f"{each.server.name} {each.how_it_ended}; see its log lines above")
            now, refusal = self._reactor.seconds(), _refusal_in(answers)
            if not refusal:
                accepted_at = now
            elif now >= accepted_at + REFUSAL_S:
                raise NotServing(refusal)
            if all(each.get("leader_id") for each in answers) and any(each["role"] == "leader" for each in answers):
                # Only a server that has applied its log knows whether the code has changed.
                goal_index, busy_at = goal_index or max(each["last_index"] for each in answers), now
                if all(_serves(each, goal_index) for each in answers) and self._has_version(answers):
                    return answers
            elif any(not each or _problem(each, reason_codes.RESTORING) for each in answers):
                # A server doesn't respond while it is reading its log or applying a slow command.
                busy_at = now
            elif now >= busy_at + LEADER_TIMEOUT_S:
                raise NotServing(f"no leader was elected within {LEADER_TIMEOUT_S:.0f} s; see {self._log_files}")
            if now >= tell_at and not any(each.is_paused for each in self._processes):
                tell_at = now + LEADER_TIMEOUT_S
                self._explain_wait(answers)
            await self._pause()
        return []

    def _has_version(self, answers: Sequence[Answer]) -> bool:
        """
        Return whether the loaded class's version is active on all servers, or its migration has failed. True for a
        plugin.
        """
        version = self._processes[0].version
        actives = (each["machine"]["version"].partition(",")[0] for each in answers)
        return not version or {*actives} == {str(version)} or bool(failed_migration(answers))

    def _explain_wait(self, answers: Sequence[Answer]) -> None:
        self._logs.release(is_serving=False)
        reasons = (sentence for each in answers for sentence in each.get("waiting_for", ()))
        self._say(f"raftctl: still waiting for the servers. {next(reasons, f'See {self._log_files}.')}")

    async def _ask(self, process: ServerProcess) -> Answer:
        """Return the server's status, or an empty dict if it doesn't respond."""
        try:
            return await self._asker.ask(f"127.0.0.1:{process.server.http_port}", "GET", "/v1/status", timeout_s=1.0)
        except TxraftError:
            return {}

    def _show_table(self, answers: Sequence[Answer]) -> None:
        self._has_leader = True
        widths = {title: max(17, len(title) + 2) for title in self._processes[0].server.columns}
        self._say(f"{'':4}{'role':10}{''.join(map(str.ljust, widths, widths.values()))}{'pid':>7}")
        for process, answer in zip(self._processes, answers, strict=True):
            server = process.server
            role = "leader" if answer["role"] == "leader" else "follower"
            addresses = "".join(f"127.0.0.1:{port}".ljust(widths[title]) for title, port in server.columns.items())
            self._say(f"{server.name:4}{role:10}{addresses}{process.transport.pid:>7}")
        self._say(self._advice)
        self._logs.release(is_serving=True)

    def _server_ended(self, process: ServerProcess) -> None:
        if self._is_stopping:
            return
        self.exit_status = 1
        self._logs.release(is_serving=self._has_leader)
        self._say(f"raftctl: {process.server.name} {process.how_it_ended}")
        if not self._has_leader:
            self._give_up(_CANNOT_RUN, self._start_advice())
            return
        self._say(f"raftctl: to start it again: {shlex.join(['twistd', *self._arguments(process)])}")
        if not any(other.is_running for other in self._processes):
            Deferred.fromCoroutine(self._leave())

    async def _leave(self) -> None:
        """
        Exit because our last child server has ended. Name any servers that the user has restarted, as in a rolling
        deployment.
        """
        if names := [process.server.name for process in self._processes if await self._ask(process)]:
            self._give_up(
                f"exiting, because the servers that it started have exited. Still running: {', '.join(names)}"
            )
        else:
            self._give_up(_CANNOT_RUN, self._afresh)

    def interrupt(self) -> None:
        """Handle Ctrl-C: start a clean shutdown, or kill the servers if the shutdown is already taking long."""
        if self._may_kill:
            self._kill()
        elif not self._is_stopping:
            self._is_stopping = True
            self._reactor.stop()

    def _give_up(self, *lines: str) -> None:
        """
        Shut down with exit status 1. `lines` are printed last, after the servers' output, where the user will see them.
        """
        self._final_lines = [f"raftctl: {line}" for line in lines if line]
        self.exit_status = 1
        if not self._is_stopping:
            self._is_stopping = True
            self._reactor.stop()

    def stop(self) -> Deferred[None]:
        """Stop all servers, allowing time for their final snapshots. The Deferred fires when all have exited."""
        self._is_stopping = True
        if not self._has_leader:
            self.exit_status = 1
        self._logs.release(is_serving=False)
        if not self._final_lines:
            self._say("raftctl: stopping the servers")
        self._discard(self._spawned)
        for process in self._spawned:
            process.terminate()
        timers = [self._reactor.callLater(*each) for each in ((SLOW_STOP_S, self._wait), (STOP_TIMEOUT_S, self._kill))]
        gone = DeferredList([process.ended for process in self._spawned])

        def stopped(_: object) -> None:
            for timer in timers:
                if timer.active():
                    timer.cancel()
            for line in self._final_lines:
                self._say(line)

        return gone.addCallback(stopped)

    def _wait(self) -> None:
        self._may_kill = True
        self._say("raftctl: waiting for the servers' snapshots. Ctrl-C kills the servers, which slows their next start")

    def _kill(self) -> None:
        self.exit_status = 1
        self._say("raftctl: killing the servers that are still running")
        for process in self._spawned:
            process.signal("KILL")


def _serves(status: Answer, goal_index: int) -> bool:
    """
    Return whether a server is ready to serve, according to its `status`.

    It must have applied `goal_index`, not be unconfirmed (waiting for its state to be verified), and report no member
    as a standby.
    """
    is_active = all(member["has_active_code"] is not False for member in status["members"])
    return (
        is_active
        and status["applied_index"] >= goal_index
        and not _problem(status, reason_codes.CONFIRMING, reason_codes.PAST_UNCONFIRMED)
    )


def failed_migration(answers: Sequence[Answer]) -> str:
    """Return the message about a failed migration in these servers' statuses, or an empty string if there is none."""
    return next(filter(None, (_problem(each, reason_codes.MIGRATION_FAILED) for each in answers)), "")


def _refusal_in(answers: Sequence[Answer]) -> str:
    """Return the reason for refusing changed code if every status in `answers` reports one, or else an empty string."""
    sentences = [
        _problem(status, reason_codes.PAST_UNCONFIRMED, reason_codes.NO_COMMON_CODE) if status else ""
        for status in answers
    ]
    return sentences[0] if all(sentences) else ""


def _problem(status: Answer, *codes: str) -> str:
    """Return the message of the first problem with one of `codes` that concerns the reporting server itself, or ""."""
    own = (each for each in status["verdict"]["problems"] if status["server_id"] in each["server_ids"])
    return next((each["sentence"] for each in own if each["code"] in codes), "")
