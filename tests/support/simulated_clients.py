"""Clients of a simulated cluster, over connections in memory that are slow and can break."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import Any

from twisted.internet.defer import execute
from twisted.internet.error import ConnectionLost
from twisted.python.failure import Failure

from tests.support.client_bank import Bank
from txraft import Machine
from txraft.client.driver import Driver, Link, decode_watch, result_of
from txraft.client.protocol import ClientSettings
from txraft.frontend import Connection, ConnectionFactory, Host
from txraft.testing.world.cluster import Cluster
from txraft.typed.port import listen
from txraft.typed.state_machine import TypedStateMachine


class Wire:
    """One connection. It's also the server's transport."""

    def __init__(self, network: Network, server_id: str, link: Link) -> None:
        self.server_id = server_id
        self._network = network
        self.link = link
        self._is_open = True
        self._arrivals = {True: 0.0, False: 0.0}
        self._server: Connection = network.factories[server_id].buildProtocol(None)
        self._server.makeConnection(self)
        network.wires.add(self)
        link.made(partial(self._later, True), self.abortConnection)

    def write(self, data: bytes) -> None:
        self._later(False, data)

    def _later(self, to_server: bool, data: bytes) -> None:
        clock = self._network.cluster.clock
        arrival = max(
            self._arrivals[to_server], clock.now + self._network.delay_s + self._network.rng.uniform(0.0001, 0.002)
        )
        self._arrivals[to_server] = arrival
        clock.callLater(arrival - clock.now, self._arrive, to_server, data)

    def _arrive(self, to_server: bool, data: bytes) -> None:
        if self.server_id in self._network.frozen:
            self._network.held.append(partial(self._arrive, to_server, data))
        elif self._is_open and to_server:
            self._server.dataReceived(data)
        elif self._is_open:
            self.link.received(data)

    def abortConnection(self) -> None:
        """Close it. Data under way is lost."""
        if self._is_open:
            self._is_open = False
            self._network.wires.discard(self)
            self._server.connectionLost(Failure(ConnectionLost()))
            self.link.lost("broken")

    def registerProducer(self, producer: object, streaming: bool) -> None: ...

    def unregisterProducer(self) -> None: ...

    loseConnection = abortConnection


class Replica:
    """A server's machine as its port sees it. Each call takes 20 µs, so that a seed always has the same run."""

    def __init__(self, machine: Any) -> None:
        self._machine = machine

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._machine, name)
        return (lambda: dict.fromkeys(found(), 20)) if name == "call_costs" else found


class Network:
    """
    The ports of all servers of a cluster. Clients can't reach the servers in `unreachable`, and their attempts
    to connect to those in `silent` get no answer. `attempts` has the server of each attempt. Those in `frozen`
    accept connections, but their data waits for `thaw`. All data takes `delay_s` longer in each direction.
    A server advertises its id as its host, unless `hosts` maps another host to it when it starts.

    :param has_users: whether clients may have to log in.
    """

    def __init__(self, cluster: Cluster, seed: int, has_users: bool = False) -> None:
        self._has_users = has_users
        self.unreachable: set[str] = set()
        self.silent: set[str] = set()
        self.hosts: dict[str, str] = {}
        self.attempts: list[str] = []
        self.frozen: set[str] = set()
        self.held: list[Callable[[], None]] = []
        self.delay_s = 0.0
        self.cluster = cluster
        self.rng = random.Random(seed)
        self.wires: set[Wire] = set()
        self.factories: dict[str, ConnectionFactory] = {}
        cluster.on_start = self._open_port

    def _open_port(self, server: Any) -> None:
        name = next((host for host, each in self.hosts.items() if each == server.server_id), server.server_id)
        server.node.advertise(client_address=f"{name}:1")
        host = Host(server.node, server.clock, ("127.0.0.1", 1, ""))
        self.factories[server.server_id] = listen(host, Replica(server.machine))
        host.logins._run_in_thread = execute
        if self._has_users:
            server.clock.callLater(0, host.logins.start)
        else:
            host.logins.is_ready = True

    def crash(self, server_id: str) -> None:
        self.cluster.crash(server_id)
        self.reset(lambda wire: wire.server_id == server_id)

    def thaw(self) -> None:
        held, self.held, self.frozen = self.held, [], set()
        for arrive in held:
            arrive()

    def reset(self, is_hit: Callable[[Wire], bool]) -> None:
        """Break these connections."""
        for wire in sorted(self.wires, key=lambda wire: wire.server_id):
            if is_hit(wire):
                wire.abortConnection()

    def connect(self, link: Link, host: str, port: int) -> None:
        self.attempts.append(host)
        if host in self.silent:
            return
        host = self.hosts.get(host, host)
        if self.cluster.servers[host].node is None or host in self.unreachable:
            self.cluster.clock.callLater(0.001, link.lost, "Connection refused")
        else:
            self.cluster.clock.callLater(0.001 + 2 * self.delay_s, self._made, link, host)

    def _made(self, link: Link, host: str) -> None:
        if self.cluster.servers[host].node is None:
            link.lost("Connection refused")
        else:
            Wire(self, host, link)

    def client(
        self,
        timeout_s: float = 30.0,
        machine: type[Machine] = Bank,
        login: tuple[str, str] = ("", ""),
        servers: str = "s1:1,s2:1,s3:1",
        spread: bool = False,
    ) -> Driver:
        """Return a client's driver. Its protocol object and that of the servers are the real ones."""
        clock, rng = self.cluster.clock, random.Random(self.rng.getrandbits(64))
        times = clock.seconds, clock.callLater, partial(clock.callLater, 0)
        return Driver(machine, ClientSettings(servers, timeout_s, None, login, spread), *times, self.connect, rng)


class Site:
    """Servers of the bank, with a leader. `balances` has the results of `deposit`."""

    def __init__(self, seed=0, size=3):
        self.cluster = Cluster(seed, size, machine=lambda: TypedStateMachine(Bank))
        self.network = Network(self.cluster, seed)
        self.cluster.start()
        self.leader = self.cluster.elect().settings.server_id
        self.follower, self.third, *_ = self.others(self.leader)
        self.cluster.run(0.5)
        self.balances = []

    def others(self, server_id):
        return sorted({*self.cluster.servers} - {server_id})

    def cut_off(self, server_id):
        self.cluster.network.partition([server_id], self.others(server_id))

    def deposit(self, client):
        client.call(Bank.deposit, ("ann", 1), {}, lambda got: self.balances.append(result_of(Bank.deposit, got)))

    def has_deposits(self, count, within_s):
        return self.cluster.run_until(lambda: sorted(self.balances) == [*range(1, count + 1)], within_s)


class Watcher:
    """
    Watches the balance.

    `values` has what it was told. It asks for the next value after up to `pause_s`, at random. `options` are for
    `Network.client`.
    """

    def __init__(self, network: Network, pause_s: float = 0.0, **options: Any) -> None:
        self.values: list[int] = []
        self.error: Exception | None = None
        self._network = network
        self._pause_s = pause_s
        self.client = network.client(**options)
        self._ask(b"")

    def _ask(self, seen: bytes) -> None:
        self.call_id = self.client.call(Bank.balance, ("ann",), {}, self._answered, seen)

    def _answered(self, outcome: bytes | Exception) -> None:
        try:
            value, seen = decode_watch(Bank.balance, outcome)
        except Exception as error:
            self.error = error
            return
        self.values.append(value)
        self._network.cluster.clock.callLater(self._network.rng.uniform(0, self._pause_s), self._ask, seen)
