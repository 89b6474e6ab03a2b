"""A wallet and a lease plugin, whose running servers `raftctl rehearse` compares with a new release."""

from __future__ import annotations

import json
import pathlib
import tempfile

from tests.support.processes import RAFTCTL, run

WALLET = """
import datetime as dt
from dataclasses import dataclass

from txraft import Machine, command, query
from txraft.parts import Jobs, Locks

FEES = {"basic": 1}


class Refused(Exception):
    pass


@dataclass
class Entry:
    account: str
    amount: int


class Bank(Machine):
    balances: dict[str, int]
    tiers: dict[str, str]
    entries: list[Entry]
    holds: dict[str, dt.datetime]
    mails: Jobs[str]
    locks: Locks

    @command
    def open(self, account: str, tier: str) -> tuple[float, dt.datetime]:
        self.balances[account], self.tiers[account] = 100, tier
        self.mails.put(account)
        return self.random.random(), self.now

    @command
    def transfer(self, source: str, target: str, amount: int) -> int:
        fee = 1
        self.entries.append(Entry(source, amount))
        if self.balances[source] < amount:
            raise Refused("insufficient funds")
        self.balances[source] -= amount + fee
        self.balances[target] += amount
        return self.balances[source]

    @command
    def accounts(self) -> tuple[set[str], dict[str, str]]:
        return {*self.tiers}, {name: self.tiers[name] for name in self.tiers}

    @command
    def names(self) -> list[str]:
        return list({*self.balances})

    @command
    def hold(self, account: str) -> None:
        self.holds[account] = self.now + dt.timedelta(milliseconds=50)

    def wake_at(self) -> dt.datetime | None:
        return min(self.holds.values(), default=None)

    def wake(self) -> None:
        self.holds = {name: until for name, until in self.holds.items() if until > self.now}

    @query
    def held(self) -> int:
        return len(self.holds)
"""

LEASES = """
import json

from twisted.application.internet import TCPServer
from twisted.internet.protocol import Factory
from twisted.protocols.basic import LineReceiver
from zope.interface import implementer

from txraft.frontend import Plugin
from txraft.interfaces import IComparedMachine, IStateMachine


@implementer(IStateMachine, IComparedMachine)
class Pool:
    digest_method = "1"

    def __init__(self):
        self.leases = {}

    def apply(self, first_index, commands, time_ms):
        return [self.lease(*each.decode().split()) for each in commands]

    def lease(self, host, password):
        address = self.leases.get(host) or f"10.0.0.{len(self.leases) + 1}"
        self.leases = self.leases | {host: address}
        return address

    def query(self, request):
        return self.leases

    def snapshot(self):
        return [json.dumps(self.leases).encode()]

    def restore(self, chunks):
        self.leases = json.loads(b"".join(chunks))

    def digest(self, progress):
        return {"leases": ascii(sorted(self.leases.items())).encode(), "hosts": ascii(sorted(self.leases)).encode()}


class LeasePlugin(Plugin):
    name, description = "lease", "Leases addresses."

    def build(self, options):
        return Pool()

    def command_to_text(self, command):
        return f"lease for {command.split()[0].decode()}"

    def service(self, node, machine, options):
        class Desk(LineReceiver):
            def lineReceived(self, line):
                node.propose(line).addBoth(lambda result: self.sendLine(str(result).encode()))

        return TCPServer(int(options["lease_port"]), Factory.forProtocol(Desk), interface="127.0.0.1")


plugin = LeasePlugin()
"""


def edited(source: str, *pairs: str) -> str:
    """Return `source` with these replacements: old text, new text, and so on. Each old text must occur."""
    for old, new in zip(pairs[::2], pairs[1::2], strict=True):
        assert old in source, old
        source = source.replace(old, new)
    return source


def release(server, source: str, **modules: str) -> pathlib.Path:
    """Return a new directory beside the server's, with `source` as its `bank.py`."""
    directory = pathlib.Path(tempfile.mkdtemp(dir=server.directory.parent))
    directory.chmod(0o755)
    for name, text in {"bank": source, **modules}.items():
        (directory / f"{name}.py").write_text(text)
    return directory


def command_for(server, *arguments: str) -> list[str]:
    return [*RAFTCTL, "rehearse", "--config", str(server.directory / "raft.conf"), *arguments]


def rehearse(server, source: str, *arguments: str, status: int, **modules: str) -> str:
    """Rehearse a release in its own directory, check the exit status, and return the output."""
    done = run(command_for(server, *arguments), release(server, source, **modules))
    assert done.returncode == status and "Traceback" not in done.stderr, done.stdout + done.stderr
    return done.stdout if "--json" in arguments else done.stdout + done.stderr


def report(server, source: str, *arguments: str, status: int, **modules: str) -> dict:
    """Like `rehearse`, but return the report of `--json`."""
    return json.loads(rehearse(server, source, "--json", *arguments, status=status, **modules))
