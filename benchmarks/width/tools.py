"""The rows for what operators and developers run: raftctl, a new server, the checks before a start, and tests."""

from __future__ import annotations

import pathlib
import pickle
import sys
from collections.abc import Callable, Sequence
from functools import partial

import msgspec
from bank import Bank
from shapes import Order

from benchmarks.state.deployments import get
from benchmarks.state.source_check import write_project
from benchmarks.support import servers
from benchmarks.support.calls import inside
from benchmarks.support.servers import Server
from benchmarks.width.calls import orders
from benchmarks.width.clusters import CHECKOUT, STORE, Cluster, fill, program, started
from benchmarks.width.pairs import Pairs, Row, Side
from txraft import Machine, command
from txraft.parts import Database, Jobs, Locks, Schedule
from txraft.testing import InMemory
from txraft.typed.state_machine import TypedStateMachine

RAFTCTL = sys.executable, "-P", "-c", "import sys; from txraft.admin.cli.raftctl import main; sys.exit(main())"
CHECK_CONFIG = *servers.TWISTD, "raftcore", "--config", "raft.conf", "--check-config"
LOGGED_CALLS = 3


def raftctl(cluster: Cluster, *arguments: object) -> Side:
    return cluster.side(program(*RAFTCTL, *arguments, "--config", "raft.conf", cwd=cluster.leader.directory).run)


def unpickling(directory: pathlib.Path, count: int, then: str = "pass") -> Side:
    """Return a Python program that loads this many pickled orders as `orders`, and then runs a statement."""
    path = directory / "orders.pickle"
    path.write_bytes(pickle.dumps(orders(count)))
    return program(
        sys.executable, "-P", "-c", f"import pickle; orders = pickle.load(open({str(path)!r}, 'rb')); {then}"
    )


def log(sizes: Sequence[int]) -> Pairs:
    for size in sizes:
        with started() as cluster:
            store = cluster.client()
            for _ in range(LOGGED_CALLS):
                store.take(orders(size))
            yield raftctl(cluster, "log"), unpickling(cluster.leader.directory, size, f"repr({LOGGED_CALLS} * orders)")


def on_state(arguments: str, then: str, sizes: Sequence[int]) -> Pairs:
    """Run raftctl on a state with as many orders as each size, and after a new command."""
    with started() as cluster:
        store = cluster.client()
        for size in sizes:
            fill(store, size)
            tool = raftctl(cluster, *arguments.split())
            changed = cluster.side(partial(lambda run: (store.place(0), run()), tool.run))
            yield changed, unpickling(cluster.leader.directory, size, then)


def new_server(sizes: Sequence[int]) -> Pairs:
    def join_and_leave() -> None:
        port, rpc_port, admin_port = servers.free_ports(3)
        server_id, directory = f"127.0.0.1:{rpc_port}", cluster.leader.directory.with_name(str(port))
        directory.mkdir()
        ports = f"client_port={port}\nrpc_port={rpc_port}\nhttp_server_port={admin_port}"
        (directory / "raft.conf").write_text(f"{STORE}\ninterface=127.0.0.1\nserver_id={server_id}\n{ports}\n")
        with servers.launch(directory, checkout=CHECKOUT) as process:
            try:
                new = Server(port, directory, process, admin_port=admin_port)
                servers.leader_of([new], lambda server: bool(get(server, "/v1/status")))
                cluster.admin("members/add", {"servers": [server_id], "learner": True})
                servers.leader_of([new], lambda server: bool(get(server, "/readyz")))
                cluster.admin("members/remove", {"servers": [server_id]})
            finally:
                process.kill()

    with started() as cluster:
        store = cluster.client()
        for size in sizes:
            fill(store, size)
            # Without the purge, the new server would replay the few commands, and need no snapshot.
            cluster.admin("snapshot", {"purge": True})
            yield cluster.side(join_and_leave), unpickling(cluster.leader.directory, size)


def source_check(sizes: Sequence[int]) -> Pairs:
    for size in sizes:
        with servers.scratch_directory() as name:
            write_project(pathlib.Path(name), size)
            (pathlib.Path(name) / "raft.conf").write_text("state_machine=large:Shop\ninterface=127.0.0.1\n")
            yield program(*CHECK_CONFIG, cwd=name), program(sys.executable, "-c", "import large", cwd=name)


def status(sizes: Sequence[int]) -> Pairs:
    with started() as cluster:
        for size in sizes:
            with servers.scratch_directory() as name:
                write_project(pathlib.Path(name), size)
                port = cluster.leader.admin_port
                (pathlib.Path(name) / "large.conf").write_text(f"state_machine=large:Shop\nhttp_server_port={port}\n")
                flags = "--config=large.conf", f"--server=127.0.0.1:{port}"
                with_config, with_server = (program(*RAFTCTL, "status", flag, cwd=name) for flag in flags)
                yield with_config, with_server


def large_class(sizes: Sequence[int]) -> Pairs:
    def new_command(name: str) -> Callable[..., None]:
        def method(self: Machine, key: str, order: Order) -> Order | None: ...

        method.__name__ = name
        return command(method)

    def load(count: int) -> None:
        methods = {f"take_{number}": new_command(f"take_{number}") for number in range(count)}
        TypedStateMachine(type("Large", (Machine,), methods)).active_marks()

    def build_decoders(count: int) -> None:
        for _ in range(count):
            msgspec.msgpack.Decoder(msgspec.defstruct("Call", [("key", str), ("order", Order)]))

    for size in sizes:
        yield Side(partial(load, size)), Side(partial(build_decoders, size))


def check_config(sizes: Sequence[int]) -> Pairs:
    """The plugin isn't protected, so the check restores its snapshot although the code is unchanged."""
    with started(1, "state_machine=bank_plugin:unprotected", "bank_port") as cluster:
        for size in sizes:
            inside(cluster.leader, b"open", size, 256)
            cluster.admin("snapshot", {})
            check = partial(program, *CHECK_CONFIG, cwd=cluster.leader.directory)
            yield check(), check("--set", "data_dir=empty")


def simulate(sizes: Sequence[int]) -> Pairs:
    with servers.scratch_directory() as name:
        for size in sizes:
            seeds = *RAFTCTL, "simulate", "--jobs=1", "--first-seed=1", f"--seeds={size}"
            yield program(*seeds, "--machine=bank:Bank", cwd=name), program(*seeds, cwd=name)


class Office(Machine):
    db: Database = Database("CREATE TABLE notes (id INTEGER PRIMARY KEY, text TEXT)")
    mails: Jobs[str]
    locks: Locks
    schedule: Schedule


def in_memory(sizes: Sequence[int]) -> Pairs:
    def create(machine: type[Machine], count: int) -> None:
        for _ in range(count):
            InMemory(machine)

    for size in sizes:
        yield Side(partial(create, Office, size)), Side(partial(create, Bank, size))


UNPICKLING = "a program that unpickles them"
ROWS = [
    Row("log", f"`raftctl log`, with {LOGGED_CALLS} calls of n orders", f"{UNPICKLING} and calls `repr`", 1000, log),
    Row(
        "show",
        "`raftctl show`, with n orders",
        f"{UNPICKLING} and calls `repr`",
        2000,
        partial(on_state, "show", "repr(orders)"),
    ),
    Row(
        "backup",
        "`raftctl backup`, with n orders",
        f"{UNPICKLING} and pickles them",
        5000,
        partial(on_state, "backup --force backup", "pickle.dumps(orders)"),
    ),
    Row("new-server", "a new server that starts, joins and gets n orders", UNPICKLING, 5000, new_server),
    Row("status", "`raftctl status --config`, with n modules of ten methods", "with `--server`", 4, status),
    Row("large-class", "loading a class with n commands, and greeting a client", "n msgspec decoders", 30, large_class),
    Row("source-check", "`--check-config`, with n modules of ten methods", "their import", 4, source_check),
    Row(
        "check-config",
        "`--check-config`, with a plugin's snapshot of n accounts",
        "without data",
        10_000,
        check_config,
    ),
    Row("simulate", "`raftctl simulate`, with n seeds of the README's bank", "the built-in machine", 1, simulate),
    Row("in-memory", "n new `InMemory` objects with four parts", "the README's bank", 1, in_memory),
]
