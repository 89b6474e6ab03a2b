"""A simulated cluster whose calls take time, with the typed port, the HTTP port, and callers that give up."""

from __future__ import annotations

import random
from collections import Counter
from functools import partial

import attrs

from tests.support import simulated_api
from tests.support.simulated_clients import Network, Wire
from txraft import Machine, command, query
from txraft.api.port import listen
from txraft.client.driver import result_of
from txraft.errors import Unavailable
from txraft.frontend.admission import admission_of
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import name_of_call
from txraft.typed.calls.packs import calls_in
from txraft.typed.state_machine import TypedStateMachine

SECONDS = {"grind": 0.02, "note": 0.00002, "weigh": 0.005, "count": 0.00002}
"""How long each method takes."""


class Mill(Machine):
    done: list[int]

    @command
    def grind(self, number: int) -> int:
        self.done.append(number)
        return number

    @command
    def note(self, number: int) -> int:
        self.done.append(number)
        return number

    @query
    def weigh(self, number: int) -> int:
        return len(self.done)

    @query
    def count(self, number: int) -> int:
        return len(self.done)


class TimedReplica(TypedStateMachine):
    """Each call keeps its server busy. This object is also the server's `CallTimes`."""

    def __init__(self, machine, seconds, be_busy):
        self._seconds, self._be_busy = seconds, be_busy
        super().__init__(machine)

    def _carry_out(self, data, *arguments):
        self._be_busy(self._seconds_of(data))
        return super()._carry_out(data, *arguments)

    def _seconds_of(self, call):
        """A scout's probe is empty."""
        return self._seconds.get(name_of_call(call), 0) if call else 0

    def call_costs(self):
        return {name: int(self._seconds.get(name, 0) * 1e6) + 1 for name in super().call_costs()}

    def estimate_us(self, call):
        return sum(int(self._seconds_of(each) * 1e6) + 1 for each in calls_in(call) or [call])

    def average_us(self, calls):
        return sum(map(self.estimate_us, calls)) // len(calls)

    def busiest(self):
        return max(self.counts.values(), key=lambda each: each.calls * self._seconds.get(each.name, 0)).name


class _Wire(Wire):
    """A busy server reads nothing, and what it writes leaves when it is written."""

    def __init__(self, network, server_id, link):
        self._process = network.cluster.servers[server_id].clock
        super().__init__(network, server_id, link)
        if self._is_open:
            link.abort = self._close

    def _close(self):
        """What a client has written still arrives."""
        clock = self._network.cluster.clock
        clock.callLater(max(0, self._arrivals[True] - clock.now) + 1e-6, self.abortConnection)

    def _later(self, to_server, data):
        clock = self._network.cluster.clock
        if not to_server:
            written_at = clock.now + self._process.busy_seconds
            self._arrivals[False] = max(self._arrivals[False], written_at)
        super()._later(to_server, data)

    def _arrive(self, to_server, data):
        arrive = partial(super()._arrive, to_server, data)
        self._process.when_awake(arrive) if to_server else arrive()

    def abortConnection(self):
        """The server learns of the end after the data that has reached it."""
        if self._is_open and self._process.is_alive and self._process.is_paused:
            self._process.when_awake(self.abortConnection)
        else:
            super().abortConnection()


class _Network(Network):
    def __init__(self, cluster, seed, has_users):
        super().__init__(cluster, seed, has_users)
        self.http = {}

    def _open_port(self, server):
        super()._open_port(server)
        host = self.factories[server.server_id].host
        admission_of(host).times = server.machine
        self.factories[server.server_id]._make.keywords["machine"] = server.machine
        self.http[server.server_id] = listen(host, server.machine, "127.0.0.1", 2, (), [])

    def _made(self, link, host):
        if self.cluster.servers[host].node is None:
            link.lost("Connection refused")
        else:
            _Wire(self, host, link)


@attrs.define(eq=False)
class TimedCall:
    """One call of a test. `outcome` is its result or its error; a `TimeoutError` if the caller has cancelled it."""

    number: int
    began: float
    ended: float | None = None
    outcome: object = None
    id: int = 0

    @property
    def is_answered(self):
        return isinstance(self.outcome, int)

    @property
    def seconds(self):
        return self.ended - self.began


class BusySite:
    """Three servers of the mill, with a leader. `calls` has all calls."""

    def __init__(self, seed=0, seconds=SECONDS, machine=Mill, has_users=False, **settings):
        self.cluster = Cluster(seed, machine_of=lambda name: self.new_machine(name, machine, seconds), **settings)
        self.clock = self.cluster.clock
        self.network = _Network(self.cluster, seed, has_users)
        self.rng = random.Random(seed)
        self.calls = []
        self.cluster.start()
        self.leader = self.cluster.elect().settings.server_id
        self.follower, self.third = sorted({*self.cluster.founders} - {self.leader})
        self.cluster.run(0.5)

    def new_machine(self, server_id, machine, seconds):
        be_busy = self.cluster.servers[server_id].be_busy if server_id in self.cluster.servers else float
        return TimedReplica(machine, seconds, be_busy)

    def admission(self, server_id=None):
        return self.cluster.servers[server_id or self.leader].node.admission

    def done(self, server_id=None):
        """Return the numbers of the commands that a server has applied, in order."""
        return self.cluster.servers[server_id or self.leader].machine.machine.done

    def client(self, timeout_s=30.0, at=None):
        """Return a client with a session at the leader. If it is `at` another server, the leader is out of reach."""
        if at not in (None, self.leader):
            self.network.unreachable.add(self.leader)
        client = self.network.client(timeout_s, Mill, servers=f"{at or self.leader}:1")
        self.finish([self.call(client, Mill.note)])
        return client

    def _new_call(self):
        self.calls.append(TimedCall(len(self.calls), self.clock.now))
        return self.calls[-1]

    def _end(self, call, outcome):
        if call.ended is None:
            call.ended, call.outcome = self.clock.now, outcome

    def call(self, client, method=Mill.grind, cancel_after_s=None, timeout_s=None):
        """Begin a call. Its caller may cancel it, as `asyncio.wait_for` does."""
        call = self._new_call()

        def end(outcome):
            self._end(call, outcome if isinstance(outcome, Exception) else result_of(method, outcome))

        call.id = client.call(method, (call.number,), {}, end, timeout_s=timeout_s)
        if cancel_after_s is not None:
            self.clock.callLater(cancel_after_s, self.cancel, client, call)
        return call

    def cancel(self, client, call):
        client.give_up(call.id)
        self._end(call, TimeoutError())

    def post(self, method="grind", close_after_s=None, at=None):
        """Begin a call over HTTP, on a connection of its own. Return it and that connection. An error is its status."""
        call, process = self._new_call(), self.cluster.servers[at or self.leader].clock
        client = simulated_api.Client(self.cluster, self.network.http[at or self.leader])
        write = client.transport.write

        def respond(data):
            write(data)
            response = client.response
            self._end(call, response.json if response.status == 200 else OSError(response.status))
            self.clock.callLater(0.001, process.when_awake, partial(lose, client))

        def close():
            if call.ended is None:
                self._end(call, TimeoutError())
                process.when_awake(client.connection.readConnectionLost)

        client.transport.write = respond
        process.when_awake(partial(client.begin, "POST", f"/call/{method}", {"number": call.number}))
        if close_after_s is not None:
            self.clock.callLater(close_after_s, close)
        return call, client

    def finish(self, calls, within_s=60):
        """Run until these calls are over, and return them."""
        pending = [*calls]

        def are_over():
            while pending and pending[-1].ended is not None:
                pending.pop()
            return not pending

        assert self.cluster.run_until(are_over, within_s)
        return calls

    def offer(self, begin, per_second, seconds):
        """Begin calls at random times, whether or not earlier ones are answered. Return them."""
        calls, end = [], self.clock.now + seconds
        while self.clock.now < end:
            calls.append(begin())
            self.cluster.run(self.rng.expovariate(per_second))
        return calls

    def check(self):
        """Check, when all has settled, that each command ran at most once, and that "nothing was done" was true."""
        self.finish(self.calls)
        running = [each for each in self.cluster.servers.values() if each.node is not None]
        assert self.cluster.run_until(lambda: all(_is_idle(each.node) for each in running), 60)
        self.cluster.run(1)
        for server in running:
            runs = Counter(self.done(server.server_id))
            assert max(runs.values(), default=1) == 1
            refused = [each.number for each in self.calls if _says_nothing_was_done(each.outcome)]
            assert not [number for number in refused if runs[number]]


def lose(client):
    """End an HTTP connection altogether."""
    if client.connection in client.connection.factory.connections:
        client.connection.connectionLost()


def _is_idle(node):
    """Also that each request has returned its part of the budget."""
    admission = node.admission
    is_applied = node.raft.applied_index == node.raft.log.last_index
    return is_applied and not (admission.lines or any(admission.load_us) or any(admission.counts))


def _says_nothing_was_done(outcome):
    return isinstance(outcome, Unavailable) or (isinstance(outcome, OSError) and outcome.args == (503,))
