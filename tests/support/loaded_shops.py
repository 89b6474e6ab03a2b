"""A simulated cluster and its clients, each with a class `Shop` that is imported from a source text."""

import importlib.util
import itertools
import sys

from tests.support.simulated_api import Ports
from tests.support.simulated_clients import Network
from txraft.client.driver import result_of
from txraft.config.plugins import id_of
from txraft.testing.world import server as simulated
from txraft.testing.world.cluster import Cluster
from txraft.typed.plugin import TypedPlugin
from txraft.typed.state_machine import TypedStateMachine

_numbers = itertools.count()


def loader(tmp_path, monkeypatch):
    """Return a function that imports a source text as a new module."""
    monkeypatch.setattr(simulated, "DEATHS", 0)

    def load(source):
        path = tmp_path / f"renumbered_{next(_numbers)}.py"
        path.write_text(source)
        module = importlib.util.module_from_spec(spec := importlib.util.spec_from_file_location(path.stem, path))
        monkeypatch.setitem(sys.modules, path.stem, module)
        spec.loader.exec_module(module)
        return module

    return load


class Shops:
    """Servers of a module's `Shop`, and one long-lived client for each module."""

    def __init__(self, module, size=3):
        self.cluster = Cluster(0, size, machine_of=lambda name: TypedStateMachine(self.machine))
        self.network, self.clients = Network(self.cluster, 0), {}
        self.ports = Ports(self.cluster)
        self.cluster.on_start = lambda server: (self.network._open_port(server), self.ports.open(server))
        self.deploy(module)

    def deploy(self, module):
        self.restart(module)
        self.wait_for_version()
        self.cluster.run(3)

    def restart(self, module):
        self.machine = module.Shop
        for name in self.cluster.founders:
            server = self.cluster.servers[name]
            if server.node is not None:
                self.network.crash(name)
            server.machine_id = id_of(TypedPlugin(module.Shop))
            self.cluster.start(name)

    def wait_for_version(self):
        servers = [self.cluster.servers[name] for name in self.cluster.founders]
        assert self.cluster.run_until(
            lambda: {it.machine.version_in_force for it in servers} == {self.machine.version}, 60
        )

    def client(self, module):
        if module not in self.clients:
            servers = ",".join(f"{name}:1" for name in self.cluster.founders)
            self.clients[module] = self.network.client(60, module.Shop, servers=servers)
        return self.clients[module]

    def outcome(self, module, method, *args, **options):
        outcomes = []
        self.client(module).call(method, args, {}, outcomes.append, **options)
        assert self.cluster.run_until(lambda: bool(outcomes), 60)
        return outcomes[0]

    def call(self, module, method, *args, **options):
        return result_of(self.client(module).methods[method], self.outcome(module, method, *args, **options))
