"""A user's project in a temporary directory, which this process imports, and a server with it."""

import asyncio
import contextlib
import functools
import importlib
import sys
import textwrap

import txraft
from tests.support.processes import free_ports
from txraft.deploy.replay.replay_job import ReplayRequest
from txraft.sessions.active_code import Activate
from txraft.typed.model.stores import fingerprinted

BROKEN = "raise SystemExit('a file of today has run')"


def bank(body="self.total += amount", top="", version=1):
    """Return the source of a machine whose command `add` has this body."""
    lines = ["from txraft import Machine, command, migration, query", textwrap.dedent(top), "class Bank(Machine):"]
    lines += [f"    version = {version}", "    total: int = 0", "    @query", "    def read(self) -> int:"]
    lines += ["        return self.total", "    @command", "    def add(self, amount: int) -> int:"]
    return "\n".join([*lines, textwrap.indent(textwrap.dedent(body), " " * 8), "        return self.total", ""])


class Project:
    def __init__(self, directory, monkeypatch, name="app"):
        self.directory, self.data_dir = directory / name, directory / "data"
        self.directory.mkdir(exist_ok=True)
        self._tops = set()
        self._ports = dict(zip(("rpc_port", "client_port"), free_ports(2), strict=True))
        self.server_id = f"127.0.0.1:{self._ports['rpc_port']}"
        monkeypatch.syspath_prepend(self.directory)

    def write(self, files):
        """Write files by their paths. None deletes one."""
        for name, text in files.items():
            path = self.directory / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.unlink() if text is None else path.write_text(textwrap.dedent(text))
            self._tops.add(name.partition("/")[0].removesuffix(".py"))
        importlib.invalidate_caches()

    def load(self, reference, files=None):
        """Import `module:attribute` as a new process would."""
        self.write(files or {})
        self.forget()
        for cached in self.directory.rglob("*.pyc"):
            cached.unlink()
        module, _, attribute = reference.partition(":")
        return getattr(importlib.import_module(module), attribute)

    def forget(self):
        for name in [name for name in sys.modules if name.partition(".")[0] in self._tops]:
            del sys.modules[name]

    @contextlib.asynccontextmanager
    async def serving(self, machine, **settings):
        settings = {"data_dir": self.data_dir, "http_server_port": None, **self._ports, **settings}
        async with txraft.serve(machine, servers=self.server_id, **settings) as server:
            yield server

    def kept(self):
        return sorted(path.name for path in (self.data_dir / "kept-source").iterdir())


def in_asyncio(test):
    return functools.wraps(test)(lambda *arguments, **named: asyncio.run(test(*arguments, **named)))


async def outcome(deferred):
    return await asyncio.wait_for(deferred.asFuture(asyncio.get_running_loop()), 60)


def entry_of(fingerprint, **fields):
    return Activate(fingerprint, {}, 1, **fields)


def order_for(node, fingerprint, snapshot=None):
    """Return the order and the runs that lead from a snapshot to the state that a node has now."""
    meta = node.snapshots.describe()
    first_index = snapshot.meta.last_index + 1 if snapshot else 1
    return ReplayRequest(entry_of(fingerprint), snapshot, meta), [*node.raft.log.runs(first_index, meta.last_index + 1)]


async def replay_all(server, machine, snapshot=None):
    """Assert that a child comes to the server's state."""
    expected = [*server.node.machine.snapshot()]
    order, runs = order_for(server.node, fingerprinted(machine).fingerprint, snapshot)
    assert await replayed(server.node, order, runs) == expected


async def replayed(node, order, runs):
    """Return the machine's chunks in the snapshot that a child makes."""
    store = node._store.snapshots
    reader = await outcome(store.open(await outcome(node.kept_code.replay(order, runs, store))))
    chunks = []
    while (chunk := await outcome(reader.next_chunk())) is not None:
        chunks.append(chunk)
    await outcome(reader.close())
    return chunks
