"""
A server inside your own program: `serve` for blocking code and asyncio, and `RaftService` for Twisted.

A failure of the server doesn't end the program. The server leaves the program's event loop, signal handlers and garbage
collector alone. It logs to Python's `logging`, unless the program has set up Twisted's logging. Stopping the server
undoes its monkey patches.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncGenerator, Callable, Iterator
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Self, TypeVar, cast

from twisted.application.service import Service
from twisted.internet.defer import Deferred, DeferredList, fail, succeed
from twisted.internet.interfaces import IDelayedCall
from twisted.logger import Logger

from txraft import features
from txraft.call_signatures import TIMEOUT_S, AnyClient, AsyncioClient, ThreadClient, TwistedClient, typed_like
from txraft.config import embedded
from txraft.config.plugins import plugin_of
from txraft.config_values import service_keys_of
from txraft.core.quorum import is_quorum
from txraft.errors import CannotStart, ConfigError, FatalError, Stopped, WrongVersion
from txraft.frontend import Host
from txraft.interfaces import IStateMachinePlugin
from txraft.machine_extras import ClassPlugin
from txraft.net.addresses import format_address
from txraft.node import RaftNode
from txraft.server import late_addresses
from txraft.server.assembly import Server, build_machine, make_server, read_code, with_collector
from txraft.server.embedded import processes
from txraft.server.embedded.blocking import ServerThread
from txraft.server.embedded.conch_import import import_conch
from txraft.server.embedded.loop_reactor import LoopReactor, outcome_of, run_in_new_thread
from txraft.server.embedded.stdlib_log import forward_log
from txraft.server.plan import Plan, make_plan
from txraft.server.process import children
from txraft.server.service import FrontEnd, ServerService
from txraft.storage.files import READERS_WAIT_S
from txraft.util.home_loop import FORKED, HomeLoop
from txraft.util.patches import nothing_to_undo
from txraft.util.system import IS_WINDOWS, needs_wsl

if TYPE_CHECKING:
    from txraft.features import Machine, OwnClient

    Served = type[Machine] | IStateMachinePlugin
else:
    Served = type | IStateMachinePlugin

R = TypeVar("R")
Path = str | os.PathLike[str]

POLL_S = 0.1
"""How often a web or pool worker process checks whether the worker that runs the server has exited."""
LOCKING_S = READERS_WAIT_S + 3.0
"""How long a worker process that has bound the ports may take to lock the data directory."""
FAILOVER_S = 5.0
"""How long the other servers get to answer the calls that were pending when this server failed."""

_STARTED_TWICE = (
    "Process {owner} has already started this server. Stop that process, or call its server with `connect`. If a "
    "reloader runs your program twice, turn it off: `flask run --no-reload`, or Django's `runserver --noreload`"
)

_ORPHANED = "this worker won't run the server, because the parent of its process pool has ended"

_log = Logger()


def _waiting(may_wait: bool = True) -> late_addresses.Waiting:
    limit_s = late_addresses.WAIT_S if may_wait else 0
    return late_addresses.Waiting(lambda sentence: _log.warn("{sentence}", sentence=sentence), limit_s)


@contextlib.contextmanager
def _naming_arguments() -> Iterator[None]:
    """Re-raise configuration errors as `CannotStart`, worded for function arguments instead of `--set` options."""
    try:
        yield
    except (ConfigError, CannotStart) as error:
        kind = type(error) if isinstance(error, CannotStart) else CannotStart
        raise kind(str(error).replace("--set ", "the argument ")) from None


def _require_addresses(made: Server) -> None:
    with _naming_arguments():
        late_addresses.require_addresses(made.hosts)


class RaftService(Service):
    """
    One server of a cluster, as a Twisted service.

        server = RaftService("raft.conf", Bank)
        server.startService()
        balance = await server.call(Bank.deposit, "ann", 20)

    It can be started again after a stop, and after a failure.

    :param path: the configuration file. Without one, leave it out: `RaftService(Bank, data_dir="bank-data")`.
    :param machine: the class of the state machine, or a plugin. It replaces the key `state_machine`.
    :param reactor: None for the installed one.
    :param user: the user that `call` and `watch` log in as, with `password`. Empty: the cluster has no users.
    :param timeout: how many seconds a call may take.
    :param settings: keys of raft.conf, which replace those in the file. None removes a key, or turns a port off.
    """

    def __init__(
        self,
        path: Path | Served | None = None,
        machine: Served | None = None,
        reactor: Any = None,
        user: str = "",
        password: str = "",
        *,
        timeout: float = TIMEOUT_S,
        **settings: object,
    ) -> None:
        if machine is None and not isinstance(path, str | os.PathLike):
            path, machine = None, path
        if machine is None or isinstance(path, type):
            raise TypeError(
                "pass the machine's class, after the configuration file if there is one: ('raft.conf', Bank)"
            )
        if not (isinstance(timeout, int | float) and timeout > 0):
            raise ValueError(f"timeout is {timeout!r}; pass a number of seconds, such as 5")
        self._timeout_s = timeout
        # The program may change its directory before the start.
        self._path = None if path is None else os.path.abspath(cast(Path, path))
        self._overrides = embedded.as_overrides(settings)
        self._pid = os.getpid()
        self._machine = machine
        self._login = user, password
        self._reactor = reactor
        self._server: ServerService | None = None
        self._client: OwnClient | None = None
        self._made: Server | None = None
        # After a failure: the timer that aborts the pending calls, and the function that it calls.
        self._failover: tuple[IDelayedCall, Callable[[], None]] | None = None
        self._stopped: Deferred[Any] = succeed(None)
        self._stop_logging = nothing_to_undo
        self._why_stopped = "this server hasn't been started"

    @cached_property
    def node(self) -> RaftNode:
        """
        The server's `RaftNode`. Its `failure` says why it has failed, and `when_failed` waits for that.

        :raises AttributeError: this server hasn't been started. Each start creates a new node.
        """
        # Starting the server assigns an instance attribute, which shadows this property.
        raise AttributeError(
            "`node` exists once this server has started: after startService(), or inside `with serve(...)`. twistd "
            "starts services after it has read the tac file, so in a tac file, use `node` in the startService of a "
            "later service, or in a function passed to reactor.callWhenRunning"
        )

    def startService(self) -> None:
        """
        Start the server. It needs some time to find or elect a leader, and calls wait for that.

        If one of the server's addresses isn't available on this host yet, as at boot, this blocks for up to two
        minutes. It doesn't wait if the reactor is already running.

        :raises CannotStart: the configuration is invalid, a port is in use, or the data can't be used.
        """
        self._require_may_start()
        self._prepare()
        waiting = _waiting(may_wait=not getattr(self._reactor, "running", True))
        try:
            plan = waiting.until(self._plan)
            made = make_server(plan, self._reactor)
            waiting.until(partial(_require_addresses, made))
            self._start_server(plan, made)
            self._start_client(plan)
        except BaseException:
            self._stop("this server couldn't start")
            raise
        super().startService()

    def _require_may_start(self, is_in_use: bool = False) -> None:
        if IS_WINDOWS:
            raise CannotStart(needs_wsl("a txraft server"))
        if is_in_use or self._server is not None or not self._stopped.called:
            raise CannotStart(
                "this server is still running; wait for the Deferred that stopService returns, or leave its `with`"
            )

    def _prepare(self) -> None:
        if self._reactor is None:
            from twisted.internet import reactor

            self._reactor = reactor
        self._pid = os.getpid()
        self._stop_logging = forward_log()
        user, password = self._login
        if password and not user:
            _log.warn(
                "the argument password is ignored without user, and doesn't protect the cluster; pass user to log in, "
                "and set tls_dir to keep other servers and clients out"
            )

    def _plan(self) -> Plan:
        with _naming_arguments():
            plugin = plugin_of(self._machine, repr(self._machine))
            plan = make_plan(self._path, self._overrides, plugin)
        if plan.config.manhole_port is not None or plan.config.manhole_ssh_port is not None:
            import_conch()
        return plan

    def _start_server(self, plan: Plan, made: Server) -> None:
        self.node = made.node
        parts = with_collector(made, plan.config, self._reactor, by_default=False)
        # Only a worker process that has waited for another worker's server has a client already.
        on_failure = partial(self._fail, made.node, is_taken_over=self._client is not None)
        self._server = ServerService(made.node, parts, on_failure)
        children.own(self._server, plan.config, self._server.client_ports, may_share=True)
        try:
            self._server.privilegedStartService()
            self._server.startService()
        except CannotStart as error:
            self._why_stopped = "this server couldn't start"
            self._stop_server()
            if processes.is_port_in_use(error) and (owner := processes.other_owner(plan.config)):
                raise CannotStart(f"{error} {_STARTED_TWICE.format(owner=owner)}") from error.__cause__
            raise
        if self._server is not None:
            # A web server's children must not keep any port, since another worker may be waiting to take it over.
            children.own(self._server, plan.config, self._server.client_ports)
            self._write_settings(plan)
            self._made = made
            self._attach_client()

    def _write_settings(self, plan: Plan) -> None:
        """
        Write the server's settings and state machine to a file, so that commands such as `raftctl recover` find them.
        """
        config, reference = plan.config, embedded.reference_to(self._machine)
        try:
            embedded.write_settings(config, reference, service_keys_of(plan.plugin))
        except OSError as error:
            _log.warn("the settings for raftctl can't be written: {error}", error=str(error))
        if "state_machine" in config.places and config.state_machine not in (reference, plan.plugin.name) and reference:
            _log.warn(
                "{where}: this program runs {reference}, but raftctl will use state_machine={value}; correct that line",
                where=config.places["state_machine"],
                reference=reference,
                value=config.state_machine,
            )

    def _start_client(self, plan: Plan) -> None:
        if isinstance(plan.plugin, ClassPlugin):
            address = format_address(plan.config.rpc_bind_ip, plan.config.client_port)
            self._client = features.OwnClient(
                self._reactor, plan.plugin.machine, address, self._timeout_s, plan.config.tls_dir, *self._login
            )
            if isinstance(self._reactor, LoopReactor):
                self._client.use_loop(self._reactor.loop, self._reactor.call_next)
            self._attach_client()
        elif self._server is not None:
            self._why_stopped = "a plugin has no typed calls; use `node.propose` and `node.read`, or the plugin's port"

    def _attach_client(self) -> None:
        """
        Connect the client to the server in memory, once both exist.

        The client may exist first: a worker process uses it while waiting to take over the server from another worker.
        """
        if self._client is None or self._made is None:
            return
        for part in self._made.parts:
            for host in part:
                if isinstance(part, FrontEnd) and isinstance(host, Host):
                    self._client.attach(self._made.node, host.ports[0].factory, part.accepting)

    def stopService(self) -> Deferred[Any]:
        """Stop the server, and fail any pending calls. The Deferred fires when its ports and files are closed."""
        super().stopService()
        # A forked child shares the sockets, so stopping there would close the parent's connections.
        if self._pid != os.getpid():
            return succeed(None)
        self._stop("this server has stopped")
        stopped = DeferredList([self._stopped])
        self._end_failover()
        return stopped

    def _fail(self, node: RaftNode, is_taken_over: bool) -> None:
        """
        Stop after a failure. If the other servers form a quorum, give them time to answer the pending calls.

        A worker process that has taken over the server with the wrong version remains a client, if its earlier
        calls have taught it the other servers' addresses. During a reload, it may be an old worker that is finishing
        its last requests.
        """
        why, client = f"this server has stopped: {node.failure}", self._client
        if client is None or not _others_are_a_quorum(node):
            self._stop(why)
            return
        if is_taken_over and isinstance(node.failure, WrongVersion) and client.knows_other_servers:
            self._stop_server()
            return
        self._why_stopped, self._client = why, None
        self._end_failover()
        self._failover = self._reactor.callLater(FAILOVER_S, self._end_failover), partial(client.close, why)
        self._stop(why)

    def _end_failover(self) -> None:
        failover, self._failover = self._failover, None
        if failover is not None:
            timer, end_calls = failover
            if timer.active():
                timer.cancel()
            end_calls()

    def _stop(self, why: str) -> None:
        """Stop the server, the client and the log forwarding, unless they are already stopping."""
        stop_logging = self._stop_logging
        if self._server is not None or self._client is not None:
            self._why_stopped = why
            client, self._client = self._client, None
            self._stop_server(None if client is None else partial(client.close, why))
        DeferredList([self._stopped]).addCallback(lambda _: stop_logging())

    def _stop_server(self, end_calls: Callable[[], object] | None = None) -> None:
        server, self._server, self._made = self._server, None, None
        # Set `_stopped` before calls fail. Their callbacks may start this server again, and must wait until it has
        # stopped.
        if server is not None:
            self._stopped = Deferred().addCallback(lambda _: children.disown(server))
        stopped = self._stopped
        if end_calls is not None:
            end_calls()
        if server is not None:
            server.stopService().chainDeferred(stopped)

    @typed_like(TwistedClient.call)
    def call(self, method: Callable[..., R], /, *args: Any, **kwargs: Any) -> Deferred[R]:
        """
        Execute a command, or answer a query, whichever server leads. Fires with the method's result, or fails with
        its exception.

        Fails with `Stopped` if this server isn't running, and otherwise like the calls of `txraft.client.connect`.

        :param method: such as `Bank.deposit`, or `Shop.mails.put` for a part.
        :raises TypeError: the arguments are wrong.
        """
        if self._client is None:
            return fail(Stopped(self._why_stopped))
        self._require_own_process()
        return self._client.call(method, *args, **kwargs)

    @typed_like(AnyClient.call_blocking)
    def call_blocking(self, method: Callable[..., R], /, *args: Any, **kwargs: Any) -> R:
        """
        Like `call`, but for threads other than the reactor's: block, and return the result or raise the exception.

        :raises RuntimeError: called on the reactor's thread, or in a different process.
        """
        # Go through `call`, since a subclass may have overridden it.
        call: Any = partial(self.call, method, *args, **kwargs)
        return cast(R, self._running_client().block_on(call))

    @typed_like(AnyClient.watch)
    def watch(self, method: Callable[..., R], /, *args: Any, **kwargs: Any) -> AsyncGenerator[R, None]:
        """
        Yield the result of a query now, and again whenever it has changed. For coroutines that Twisted runs.

        See `txraft.client.AsyncClient.watch`.

        :raises Stopped: this server isn't running.
        """
        return self._running_client().watch(method, *args, **kwargs)

    @typed_like(AnyClient.part)
    def part(self, part: Any, /) -> Any:
        """
        Return an object with the helpers of a part, which works until this server stops.

        See `txraft.client.AsyncClient.part`.

        :raises Stopped: this server isn't running.
        """
        return self._running_client().part(part)

    def _running_client(self) -> OwnClient:
        if self._client is None:
            raise Stopped(self._why_stopped)
        self._require_own_process()
        return self._client

    def _require_own_process(self) -> None:
        if self._pid != os.getpid():
            raise RuntimeError(FORKED)


def _others_are_a_quorum(node: RaftNode) -> bool:
    raft = node.raft
    return raft is not None and is_quorum(raft.membership, {*raft.membership.members} - {raft.server_id})


def serve(
    path: Path | Served | None = None,
    machine: Served | None = None,
    user: str = "",
    password: str = "",
    *,
    timeout: float = TIMEOUT_S,
    **settings: object,
) -> AsyncServer:
    """
    Run one server of a cluster, on its own thread or in asyncio.

        with txraft.serve("raft.conf", Bank) as server:
            server.call_blocking(Bank.deposit, "ann", 20)

        async with txraft.serve("raft.conf", Bank) as server:
            await server.call(Bank.deposit, "ann", 20)

    Or without a file: `serve(Bank, data_dir="bank-data")`.

    Entering the block raises `CannotStart` if the server can't start. If one of the server's addresses isn't available
    on this host yet, as at boot, it first waits for up to two minutes. See `RaftService` for the parameters. The ports
    of a `txraft.frontend.Plugin` are opened. Those of other plugins stay closed; call `server.node.propose` instead.

    The first use of `txraft.serve` imports Twisted, which blocks a running event loop. To avoid that, write `from
    txraft import serve` at the top of your module.
    """
    return AsyncServer(RaftService(path, machine, None, user, password, timeout=timeout, **settings))


class AsyncServer:
    """
    The embedded server that `serve` returns.

    In `async with`, it runs on the current event loop. Other threads may call it, too.

    In a plain `with`, it runs on a private thread. Then `watch`, `when_failed`, the objects from `part` and the methods
    of `node` block, and need no `await`. Type checkers see the blocking methods only on the name after `as`.

    The workers of gunicorn or uvicorn share one server of a typed machine. The first worker runs the server, and the
    others send their calls to it. When that worker exits, another one takes over.

    While the server is on standby during a deployment of a typed class, `call` is answered by another server, but
    `node.propose` and `node.read` fail with `Quarantined`.

    To wait for a Deferred of `node`, use `await deferred.asFuture(loop)`.
    """

    def __init__(self, service: RaftService) -> None:
        self._service = service
        self._home: HomeLoop | None = None
        self._standby: asyncio.Task[FatalError | None] | None = None
        self._orphan_watch: asyncio.Task[None] | None = None
        self._thread: ServerThread | None = None

    def __enter__(self) -> _Blocking:
        thread = ServerThread(self)
        self._begin_block(thread)
        thread.start()
        return cast("_Blocking", self)

    def __exit__(self, *_: object) -> None:
        if self._thread is not None:
            self._thread.stop()

    async def __aenter__(self) -> Self:
        self._begin_block(None)
        await self._start()
        return self

    def _begin_block(self, thread: ServerThread | None) -> None:
        """
        On entering `with`, replace this instance's methods with the blocking ones of `thread`; with None, restore them.

        On the class they remain coroutine functions, since frameworks check for that.
        """
        self._service._require_may_start(is_in_use=self._thread is not None and self._thread.is_running)
        self._thread = thread
        for name in ("call", "call_blocking", "watch", "part", "when_failed"):
            if thread is not None:
                setattr(self, name, getattr(thread, name))
            elif isinstance(getattr(getattr(self, name), "__self__", None), ServerThread):
                delattr(self, name)

    async def _start(self) -> None:
        service = self._service
        self._home, self._standby = HomeLoop(), None
        self._reactor = service._reactor = LoopReactor(self._home.loop)
        try:
            service._prepare()
            if features.has_typed_classes():
                # These imports would block the program's event loop.
                await run_in_new_thread(lambda: (features.TypedPlugin, features.OwnClient))
            waiting = _waiting()
            plan = await waiting.until_async(service._plan, self._repeat)
            if owner := await self._start_or_join(plan, waiting):
                _log.info(
                    "process {owner} runs the server; this worker takes over when that process exits", owner=owner
                )
                self._standby = asyncio.create_task(self._take_over(plan))
            service._start_client(plan)
        except BaseException:
            await self.__aexit__()
            raise

    async def _repeat(self, after_s: float, step: Callable[[], R]) -> R:
        """Retry a startup step after a delay. It runs in a thread, because DNS is slow while the network is down."""
        await asyncio.sleep(after_s)
        return await run_in_new_thread(step)

    async def _start_or_join(self, plan: Plan, waiting: late_addresses.Waiting) -> int | None:
        """Start the server and return None or, if another worker process already runs it, return that worker's pid."""
        deadline = None
        while True:
            machine = build_machine(plan)
            # A child process imports the machine's module, which takes a second with a library such as FastAPI.
            await run_in_new_thread(partial(read_code, plan, machine))
            made = make_server(plan, self._reactor, machine=machine)
            await waiting.until_async(partial(_require_addresses, made), self._repeat)
            deadline = deadline or self._reactor.seconds() + LOCKING_S
            try:
                self._service._start_server(plan, made)
                if processes.is_in_pool() or processes.is_being_spawned():
                    self._orphan_watch = asyncio.create_task(self._stop_when_orphaned())
                return None
            except CannotStart as error:
                may_join = processes.is_worker() and isinstance(plan.plugin, ClassPlugin)
                if not (may_join and processes.is_port_in_use(error) and self._reactor.seconds() < deadline):
                    raise
            await asyncio.shield(DeferredList([self._service._stopped]).asFuture(asyncio.get_running_loop()))
            if owner := processes.other_owner(plan.config):
                return owner
            await asyncio.sleep(POLL_S)

    async def _take_over(self, plan: Plan) -> FatalError | None:
        """
        Wait until no other worker process runs the server, and then start it here.

        Return None once it has started, or an error that says why this worker will never start it.
        """
        try:
            while not processes.is_orphan():
                may_start = not processes.is_fork_server() and processes.is_rpc_port_free(plan.config)
                if may_start and not await self._start_or_join(plan, _waiting()):
                    self._standby = None
                    return None
                await asyncio.sleep(POLL_S)
        except CannotStart as error:
            _log.critical("this worker can't take over the server: {error}", error=str(error))
            self._service._stop(f"this server couldn't start: {error}")
            return FatalError(str(error))
        _log.info(_ORPHANED)
        return FatalError(_ORPHANED)

    async def _stop_when_orphaned(self) -> None:
        """
        Stop the server once this process pool's parent has died, or if this process is the pool's fork server.

        Otherwise the program, or its next run, couldn't start the server.
        """
        while not (processes.is_orphan() or processes.is_fork_server()):
            await asyncio.sleep(POLL_S)
        self._service._stop(
            _ORPHANED if processes.is_orphan() else "a multiprocessing fork server can't run the server"
        )

    async def __aexit__(self, *_: object) -> None:
        if self._home is None or self._home.is_forked:
            return
        if self._orphan_watch is not None:
            self._orphan_watch.cancel()
        if self._standby is not None:
            self._standby.cancel()
        try:
            # Do this before the server stops. Afterwards, the cluster may have no server left to handle it.
            if (client := self._service._client) is not None:
                await client.give_back()
        finally:
            try:
                await _wait_until_done(self._service.stopService().asFuture(asyncio.get_running_loop()))
            finally:
                await self._reactor.close()

    @property
    def node(self) -> RaftNode:
        """
        The server's `RaftNode`. Its `failure` says why it has failed, and is None if it hasn't.

        :raises Stopped: another worker process runs the server.
        """
        return self._own_node() if self._thread is None else cast(RaftNode, self._thread.node)

    def _own_node(self) -> RaftNode:
        if self._standby is not None:
            raise Stopped("another worker of this program runs the server; use `call` or `watch`")
        return self._service.node

    @typed_like(AsyncioClient.call)
    async def call(self, method: Callable[..., R], /, *args: Any, **kwargs: Any) -> R:
        """
        Execute a command or a query; see `RaftService.call`. A command may still be executed if you cancel its call.
        """
        home, client = self._home, self._service._client
        if home is None or client is None:
            raise Stopped(self._service._why_stopped)
        result: R = await client.call_on(home, method, args, kwargs)
        return result

    @typed_like(AnyClient.call_blocking)
    def call_blocking(self, method: Callable[..., R], /, *args: Any, **kwargs: Any) -> R:
        """
        Like `call`, but block for the result. Use this from other threads, such as that of a `def` endpoint.

        :raises RuntimeError: called on the thread of the server's event loop, or in a different process.
        """
        self._home_loop().require_may_block()
        result: R = self._service._running_client().call_from_thread(method, args, kwargs)
        return result

    @typed_like(AnyClient.watch)
    async def watch(self, method: Callable[..., R], /, *args: Any, **kwargs: Any) -> AsyncGenerator[R, None]:
        """
        Yield the result of a query now, and again whenever it has changed. Fails with `Stopped` like `call`.

        See `txraft.client.AsyncClient.watch`.
        """
        results = self._service._running_client().watch_on(self._home_loop(), method, args, kwargs)
        async with contextlib.aclosing(results):
            async for result in results:
                yield result

    @typed_like(AnyClient.part)
    def part(self, part: Any, /) -> Any:
        """Return an object with the helpers of a part. See `RaftService.part`."""
        return self._service._running_client().part_on(self._home_loop(), part)

    async def when_failed(self) -> FatalError:
        """Wait until this server fails, and return the reason. Stopping the server doesn't count as a failure."""
        return await self._home_loop().run(self._failure)

    async def _failure(self) -> FatalError:
        if self._standby is not None and (failure := await asyncio.shield(self._standby)):
            return failure
        return await outcome_of(self._own_node().when_failed)

    def _home_loop(self) -> HomeLoop:
        if self._home is None:
            raise Stopped(self._service._why_stopped)
        return self._home


if TYPE_CHECKING:

    class _Blocking(ThreadClient, AsyncServer):  # type: ignore[misc]
        """For type checkers only: the interface of an `AsyncServer` in a plain `with`, whose methods block."""


async def _wait_until_done(future: asyncio.Future[Any]) -> None:
    """
    Wait for a future, even if this task is cancelled during the wait. The cancellation is raised afterwards.

    The loop may end right after the task, and an unfinished shutdown could leave the data directory locked.
    """
    cancellation = None
    while not future.done():
        try:
            await asyncio.wait([future])
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation is not None:
        raise cancellation
