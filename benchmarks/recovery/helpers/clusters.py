"""
The clusters of `recovery/measure.py`, behind the same methods. Each keeps accounts, and a call adds 1 to a balance.

A cluster lives in one directory, with a subdirectory for each server, so a copy of it can be started again. The copy
needs the same ports, because the members' addresses are in the data.
"""

from __future__ import annotations

import abc
import asyncio
import base64
import contextlib
import http.client
import json
import pathlib
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Self, TypeVar

import psutil
from bank import Bank
from recovery_machines import SqlBank

from benchmarks import MACHINES
from benchmarks.recovery.helpers import log
from benchmarks.support import postgres, stores
from benchmarks.support.servers import BANK, DEADLINE_S, LOOPBACK, Server, free_ports, launch, leader_of
from txraft.client import AsyncClient, connect
from txraft.errors import OutcomeUnknown, Unavailable

T = TypeVar("T")

NAMES = "n1", "n2", "n3"
ACCOUNTS = [f"{number:02}" for number in range(100)]
RECOVERY_DEADLINE_S = 3600
NO_FSYNC = "fsync=no\naccept_data_loss=yes\n"
NO_DELAY = "import txraft.deploy.{module} as module; module.RESTART_DELAY_S = 0\n"
"""Nothing verifies the replay of copied calls, so the ageing would wait ten minutes for its first timed snapshot."""
REPLAY_KEY = "max_replay_time=3s\n"
PRELUDE = """
import importlib.util, twisted.plugins
twisted.plugins.__path__[:] = [{checkout!r} + "/twisted/plugins"]
assert importlib.util.find_spec("txraft").origin == {checkout!r} + "/txraft/__init__.py", "this is another txraft"
"""
"""Keeps a server from loading the installed txraft, or its plugins, instead of the checkout's."""


class NotReady(Exception):
    """The cluster can't give the wanted answer yet."""


def copy(source: pathlib.Path, target: pathlib.Path) -> None:
    """Copy a directory. Unlike `shutil`, this keeps the files' owners, which Postgres needs."""
    subprocess.run(["cp", "--archive", "--sparse=never", "--no-target-directory", source, target], check=True)


def require_running(servers: Iterable[Server]) -> None:
    for server in servers:
        if server.process.poll() is not None:
            output = (server.directory / "output").read_text()
            raise RuntimeError(f"{server.directory.name} has ended. Its output ends with:\n{output[-2000:]}")


def has_replay_key(checkout: pathlib.Path) -> bool:
    return "max_replay_time" in (checkout / "txraft" / "config" / "keys.py").read_text()


class Cluster(abc.ABC):
    """Three servers and one client."""

    tenth_calls = 100_000
    """The calls that fill about a tenth of the log."""
    stop_signal, kill_signal = signal.SIGTERM, signal.SIGKILL
    transient_errors: tuple[type[Exception], ...] = (OSError, http.client.HTTPException, NotReady)

    def __init__(self, directory: pathlib.Path, checkout: pathlib.Path) -> None:
        self.directory, self.checkout = directory, checkout
        self.servers: list[Server] = []
        self._connection: contextlib.ExitStack | None = None

    # -- what each kind of cluster defines

    @abc.abstractmethod
    def configure(self) -> list[list[int]]:
        """Write the files of a new cluster. Return the ports of each server, beginning with the port for clients."""

    @abc.abstractmethod
    def launch(self, directory: pathlib.Path, ports: list[int], is_ageing: bool) -> Server:
        """Start one server."""

    @abc.abstractmethod
    def connect(self, stack: contextlib.ExitStack) -> None:
        """Connect the client. Closing `stack` must disconnect it."""

    @abc.abstractmethod
    def deposit(self, account: str) -> Any:
        """Add 1 to a balance. The clusters of txraft return the new balance."""

    @abc.abstractmethod
    def balance(self, account: str) -> int: ...

    @abc.abstractmethod
    def require_caught_up(self) -> None:
        """Raise `NotReady` unless each server has applied all writes."""

    def describe_log(self) -> str:
        """Return how much a start after a crash would replay; empty if that is unknown."""
        return ""

    # -- the servers

    def create(self) -> None:
        for name in NAMES:
            (self.directory / name).mkdir(parents=True)
        (self.directory / "ports.json").write_text(json.dumps(self.configure()))

    @contextlib.contextmanager
    def running(self, is_ageing: bool = False) -> Iterator[None]:
        """Start the servers without waiting for them, and kill them after the block."""
        for port in (port for own in self.ports for port in own):
            try:
                socket.create_server(("127.0.0.1", port)).close()
            except OSError:
                raise SystemExit(f"port {port} is in use; stop any other copy of this cluster first") from None
        try:
            self.start(is_ageing)
            yield
        finally:
            self.stop(self.kill_signal)

    @property
    def ports(self) -> list[list[int]]:
        return json.loads((self.directory / "ports.json").read_text())

    def start(self, is_ageing: bool) -> None:
        self.servers = []
        for name, own in zip(NAMES, self.ports, strict=True):
            self.servers.append(self.launch(self.directory / name, own, is_ageing))

    def stop(self, signal_number: int) -> list[int]:
        """Send the signal to all servers at once, and return their exit statuses."""
        self.disconnect()
        for server in self.servers:
            server.process.send_signal(signal_number)
        return [server.process.wait() for server in self.servers]

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        """Suspend the servers and their children. Meanwhile, their files are as `kill -9` would leave them."""

        def send(process: psutil.Process, signal_number: int) -> None:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(signal_number)

        with contextlib.ExitStack() as stack:
            pending = [psutil.Process(server.process.pid) for server in self.servers]
            while pending:
                process = pending.pop(0)
                stack.callback(send, process, signal.SIGCONT)
                send(process, signal.SIGSTOP)
                with contextlib.suppress(psutil.NoSuchProcess):
                    pending += process.children()
            # A write that has begun still ends.
            time.sleep(0.1)
            yield

    # -- the client

    def retry(self, action: Callable[..., T], *arguments: object) -> T:
        """Repeat `action` until it succeeds, connecting first if needed. Fail if a server ends."""
        deadline = time.monotonic() + RECOVERY_DEADLINE_S
        while True:
            try:
                self.ensure_connected()
                return action(*arguments)
            except self.transient_errors as error:
                if not isinstance(error, NotReady):
                    self.disconnect()
                require_running(self.servers)
                if time.monotonic() > deadline:
                    raise
            time.sleep(0.1)

    def another_client(self) -> Self:
        """Return a client of the same servers, with a connection of its own."""
        client = type(self)(self.directory, self.checkout)
        client.servers = self.servers
        return client

    def ensure_connected(self) -> None:
        if self._connection is None:
            with contextlib.ExitStack() as stack:
                self.connect(stack)
                self._connection = stack.pop_all()

    def disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def work(self, numbers: range) -> None:
        """Make the calls with these numbers one by one, so that each gets its own entry and its own record on disk."""
        for number in numbers:
            self.retry(self.deposit, ACCOUNTS[number % len(ACCOUNTS)])

    def work_quickly(self, numbers: range) -> None:
        """Leave the same data as `work`, by a quicker way if there is one."""
        self.work(numbers)

    def work_in_parallel(self, numbers: range, clients: int) -> None:
        """Share the calls among clients that each make one at a time, so that each call still has its own entry."""

        def work(first: int) -> None:
            client = self.another_client()
            client.work(numbers[first::clients])
            client.disconnect()

        pool = ThreadPoolExecutor(clients)
        try:
            list(pool.map(work, range(clients)))
        finally:
            # After an interruption, the threads end only when the servers do.
            pool.shutdown(wait=False)

    def balances(self) -> list[int]:
        return [self.retry(self.balance, account) for account in ACCOUNTS]

    def verify(self, expected: list[int]) -> None:
        # If two copies start at once, the answers may come from the other copy, which has taken the ports.
        require_running(self.servers)
        if (found := self.balances()) != expected:
            raise RuntimeError(f"the recovered balances are {found}, but should be {expected}")


class Txraft(Cluster):
    state_machine: str
    port_key: str
    source: pathlib.Path | None = MACHINES / "recovery_machines.py"
    """Each server gets a copy of this file. Otherwise, an edit would turn the start of kept data into a deployment."""
    needs_replay_key = False
    """Whether the machine gets timed snapshots only with `max_replay_time`."""

    def configure(self) -> list[list[int]]:
        ports = [free_ports(3) for _ in NAMES]
        members = ",".join(f"127.0.0.1:{rpc_port}" for _, rpc_port, _ in ports)
        for name, (client_port, rpc_port, admin_port) in zip(NAMES, ports, strict=True):
            (self.directory / name / "raft.conf").write_text(
                f"servers={members}\ninterface=127.0.0.1\nstate_machine={self.state_machine}\n"
                f"{self.port_key}={client_port}\nrpc_port={rpc_port}\nhttp_server_port={admin_port}\n"
            )
            if self.source:
                shutil.copy(self.source, self.directory / name)
        return ports

    def launch(self, directory: pathlib.Path, ports: list[int], is_ageing: bool) -> Server:
        config = directory / "raft.conf"
        # Another checkout may have written this file.
        text = config.read_text().removesuffix(NO_FSYNC).removesuffix(REPLAY_KEY)
        if self.needs_replay_key and has_replay_key(self.checkout):
            text += REPLAY_KEY
        config.write_text(text + (NO_FSYNC if is_ageing else ""))
        return Server(ports[0], directory, self.spawn(directory), admin_port=ports[2])

    def prelude(self, directory: pathlib.Path) -> str:
        """Return the Python code that the server in `directory` runs first."""
        prelude = PRELUDE.format(checkout=str(self.checkout))
        is_ageing = (directory / "raft.conf").read_text().endswith(NO_FSYNC)
        module = "probation" if (self.checkout / "txraft/deploy/probation.py").exists() else "timed_snapshots"
        return prelude + (NO_DELAY.format(module=module) if is_ageing and has_replay_key(self.checkout) else "")

    def spawn(self, directory: pathlib.Path) -> subprocess.Popen[bytes]:
        return launch(directory, self.prelude(directory), self.checkout)

    def work_quickly(self, numbers: range) -> None:
        """Make the first and the last calls, and write the others into the logs of the stopped servers."""
        real = len(ACCOUNTS)
        self.work(numbers[:real])
        if copied := numbers[real:-real]:
            # After this comparison, no entry is under way, so all logs have the same end.
            self.retry(self.compare_replicas)
            self.retry(self.require_caught_up)
            self.stop(self.kill_signal)
            for name in NAMES:
                log.repeat_last_calls(self.directory / name, real, len(copied))
            self.start(is_ageing=True)
            self.balances()
            self.retry(self.require_caught_up)
        self.work(numbers[real + len(copied) :])
        self.retry(self.compare_replicas)

    def leader(self) -> Server:
        return leader_of(self.servers, Server.reports_leading)

    def require_caught_up(self) -> None:
        statuses = [json.loads(server.request(server.admin_port, "/v1/status")) for server in self.servers]
        if min(each["applied_index"] for each in statuses) < max(each["commit_index"] for each in statuses):
            raise NotReady("a server is behind")

    def describe_log(self) -> str:
        leader = self.leader()
        status = json.loads(leader.request(leader.admin_port, "/v1/status"))
        entries, size = status["last_index"] - status["snapshots"]["index"], status["snapshots"]["log_bytes"]
        return f"{entries:,} entries ({size / 2**20:.1f} MiB) are in no snapshot."

    def compare_replicas(self) -> None:
        leader = self.leader()
        comparison = json.loads(leader.request(leader.admin_port, "/v1/check", {}, DEADLINE_S))["comparison"]
        if comparison["differing"]:
            raise RuntimeError(f"the replicas differ: {comparison}")
        if len(comparison["equal"]) < len(self.servers):
            raise NotReady(f"a server wasn't compared: {comparison}")

    def verify(self, expected: list[int]) -> None:
        super().verify(expected)
        self.retry(self.compare_replicas)


class TypedBank(Txraft):
    state_machine, port_key = "bank:Bank", "client_port"
    source: pathlib.Path | None = BANK / "bank.py"
    machine: type[Any] = Bank
    transient_errors = (*Cluster.transient_errors, Unavailable, OutcomeUnknown)

    @property
    def addresses(self) -> str:
        return ",".join(f"{server.host}:{server.port}" for server in self.servers)

    def connect(self, stack: contextlib.ExitStack) -> None:
        self._bank = stack.enter_context(connect(self.machine, self.addresses, timeout=DEADLINE_S))

    def deposit(self, account: str) -> int:
        return self._bank.deposit(account, 1)

    def balance(self, account: str) -> int:
        return self._bank.balance(account)

    def work_in_parallel(self, numbers: range, clients: int) -> None:
        """Use one event loop for all clients, which needs less CPU time than threads."""
        remaining = iter(numbers)

        async def one_by_one() -> None:
            async with AsyncClient(self.machine, self.addresses, timeout=10 * DEADLINE_S) as client:
                for number in remaining:
                    await client.call(self.machine.deposit, ACCOUNTS[number % len(ACCOUNTS)], 1)

        async def work() -> None:
            await asyncio.gather(*(one_by_one() for _ in range(clients)))

        asyncio.run(work())


class QuietBank(TypedBank):
    """
    A leader compares the replicas 2 s after a call. Instead of waiting for that, the client asks for the comparison.

    The log gets the same entries: the call, the check, and a digest from each server.
    """

    tenth_calls = 8_000
    work_quickly = Cluster.work_quickly

    def work(self, numbers: range) -> None:
        for number in numbers:
            super().work(range(number, number + 1))
            self.retry(self.compare_replicas)


class DatabaseBank(TypedBank):
    state_machine = "recovery_machines:SqlBank"
    source = Txraft.source
    machine = SqlBank


class PackedDatabaseBank(DatabaseBank):
    """The client keeps many commands in flight, so it sends them in packs."""

    tenth_calls = 200_000
    in_flight = 256
    work_quickly = Cluster.work_quickly

    def work(self, numbers: range) -> None:
        asyncio.run(self._work(iter(numbers)))

    async def _work(self, numbers: Iterator[int]) -> None:
        async def one_by_one() -> None:
            for number in numbers:
                await client.call(SqlBank.deposit, ACCOUNTS[number % len(ACCOUNTS)], 1)

        async with AsyncClient(SqlBank, self.addresses, timeout=10 * DEADLINE_S) as client:
            await asyncio.gather(*(one_by_one() for _ in range(self.in_flight)))


class LineBank(Txraft):
    """A machine that takes the lines `incr NAME` and `get NAME`."""

    name_bytes: int
    """Names are padded to this length, so that an entry is about as large as that of a typed call."""

    def connect(self, stack: contextlib.ExitStack) -> None:
        connection = stack.enter_context(self.leader().connected())
        connection.settimeout(DEADLINE_S)
        self._socket, self._answers = connection, stack.enter_context(connection.makefile("rb"))

    def _ask(self, verb: str, account: str) -> int:
        self._socket.sendall(f"{verb} {account.zfill(self.name_bytes)}\r\n".encode())
        answer = self._answers.readline().strip()
        if not (number := answer.removeprefix(b"OK ").removeprefix(b":")).isdigit():
            raise ConnectionError(f"the server answers {answer!r}")
        return int(number)

    def deposit(self, account: str) -> int:
        return self._ask("incr", account)

    def balance(self, account: str) -> int:
        return self._ask("get", account)


class PluginBank(LineBank):
    state_machine, port_key = "recovery_machines:plugin", "accounts_port"
    name_bytes = 54
    needs_replay_key = True


class KeyValueBank(LineBank):
    state_machine, port_key = "kv", "kv_port"
    source = None
    name_bytes = 40


def spawn(directory: pathlib.Path, command: list[str], **options: Any) -> subprocess.Popen[bytes]:
    with open(directory / "output", "ab") as output:
        return subprocess.Popen(command, cwd=directory, stdout=output, stderr=output, **options)


class Etcd(Cluster):
    """A balance is the version of a key, which each write increments."""

    def configure(self) -> list[list[int]]:
        ports = [free_ports(2) for _ in NAMES]
        members = [f"{name}=http://127.0.0.1:{port}" for name, (_, port) in zip(NAMES, ports, strict=True)]
        (self.directory / "members").write_text(",".join(members))
        return ports

    def launch(self, directory: pathlib.Path, ports: list[int], is_ageing: bool) -> Server:
        client_url, peer_url = (f"http://127.0.0.1:{port}" for port in ports)
        members = (self.directory / "members").read_text()
        command = ["etcd", f"--name={directory.name}", f"--initial-cluster={members}", *stores.SAME_TIMEOUTS]
        command += [f"--{flag}-peer-urls={peer_url}" for flag in ("listen", "initial-advertise")]
        command += [f"--{flag}-client-urls={client_url}" for flag in ("listen", "advertise")]
        return Server(ports[0], directory, spawn(directory, command))

    def connect(self, stack: contextlib.ExitStack) -> None:
        leader = stores.Etcd(self.servers).roles()[0]
        self._http = http.client.HTTPConnection(leader.host, leader.port, timeout=DEADLINE_S)
        stack.callback(self._http.close)

    def _ask(self, verb: str, account: str) -> Any:
        key = base64.b64encode(account.zfill(KeyValueBank.name_bytes).encode()).decode()
        self._http.request("POST", f"/v3/kv/{verb}", json.dumps({"key": key}).encode())
        answer = self._http.getresponse()
        if answer.status != 200:
            raise ConnectionError(f"etcd answers {answer.read()!r}")
        return json.load(answer)

    def deposit(self, account: str) -> None:
        self._ask("put", account)

    def work_quickly(self, numbers: range) -> None:
        """Use several clients, which share their syncs. Each write still has its own entry."""
        self.work_in_parallel(numbers, 32)

    def balance(self, account: str) -> int:
        return sum(int(each["version"]) for each in self._ask("range", account).get("kvs", ()))

    def require_caught_up(self) -> None:
        statuses = [json.loads(server.request(server.port, "/v3/maintenance/status", {})) for server in self.servers]
        if len({each["header"]["revision"] for each in statuses}) > 1:
            raise NotReady("a server is behind")


class Postgres(Cluster):
    """The first server is the primary. It has the tables and the statements of `SqlBank`."""

    # Unlike SIGKILL, SIGQUIT also ends its children and frees its shared memory.
    stop_signal, kill_signal = signal.SIGINT, signal.SIGQUIT
    SCHEMA = """
        CREATE TABLE accounts (name text PRIMARY KEY, balance bigint NOT NULL);
        CREATE TABLE deposits (id bigserial PRIMARY KEY, account text NOT NULL, amount bigint NOT NULL);
        CREATE FUNCTION deposit(text, bigint) RETURNS bigint LANGUAGE sql AS '
            INSERT INTO deposits VALUES (DEFAULT, $1, $2);
            INSERT INTO accounts VALUES ($1, $2) ON CONFLICT (name) DO UPDATE SET balance = accounts.balance + $2;
            SELECT balance FROM accounts WHERE name = $1';
    """

    def configure(self) -> list[list[int]]:
        with postgres.cluster(LOOPBACK) as new:
            subprocess.run([postgres.programs() / "psql", "-Xqc", self.SCHEMA, new.url], cwd="/", check=True)
            (self.directory / "url").touch(0o600)
            (self.directory / "url").write_text(new.url)
            for name, port, process in zip(NAMES, new.ports, new.processes, strict=True):
                process.send_signal(self.stop_signal)
                process.wait()
                copy(new.directory / str(port), self.directory / name / "data")
        return [[port] for port in new.ports]

    def launch(self, directory: pathlib.Path, ports: list[int], is_ageing: bool) -> Server:
        # By now, another process may have the id in this file.
        (directory / "data" / "postmaster.pid").unlink(missing_ok=True)
        command = [str(postgres.programs() / "postgres"), "-D", "data", "-h", "127.0.0.1", "-p", str(ports[0])]
        return Server(ports[0], directory, spawn(directory, command, **postgres.account()))

    def connect(self, stack: contextlib.ExitStack) -> None:
        # The other clusters work without this package.
        import asyncpg

        self._run = stack.enter_context(asyncio.Runner()).run
        try:
            self._client = self._run(asyncpg.connect((self.directory / "url").read_text()))
        except asyncpg.CannotConnectNowError as error:
            raise NotReady(str(error)) from None
        stack.callback(self._client.terminate)

    def _value(self, statement: str, *arguments: str) -> int:
        return self._run(self._client.fetchval(statement, *arguments, timeout=DEADLINE_S)) or 0

    def deposit(self, account: str) -> None:
        self._value("SELECT deposit($1, 1)", account)

    def work_quickly(self, numbers: range) -> None:
        """Let the server run the loop, with a transaction for each call. Only the last one waits for the disks."""
        call = f"PERFORM deposit(lpad((number % {len(ACCOUNTS)})::text, 2, '0'), 1)"
        body = f"SET LOCAL synchronous_commit = off; {call}; COMMIT"
        loop = f"DO $$ BEGIN FOR number IN {numbers[0]}..{numbers[-1] - 1} LOOP {body}; END LOOP; END $$"
        self.retry(self.require_caught_up)
        self._run(self._client.execute(loop))
        self.work(numbers[-1:])

    def balance(self, account: str) -> int:
        return self._value("SELECT balance FROM accounts WHERE name = $1", account)

    def require_caught_up(self) -> None:
        if self._value("SELECT count(*) FROM pg_stat_replication WHERE replay_lsn >= pg_current_wal_flush_lsn()") < 2:
            raise NotReady("a standby is behind")
