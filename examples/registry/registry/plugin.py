from twisted.application.internet import TCPServer
from twisted.application.service import IService
from twisted.web.server import Site
from zope.interface import implementer

from registry.leases_pb2 import Claim
from registry.machine import Registry
from registry.web import Leases
from txraft.frontend import set_tls
from txraft.interfaces import IStateMachinePlugin
from txraft.node import RaftNode


@implementer(IStateMachinePlugin)
class RegistryPlugin:
    name, description = "registry", "Leases names to owners, over HTTP."
    service_keys = {"registry_port", "registry_interface", "registry_tls"}

    def build(self, options: dict[str, str]) -> Registry:
        return Registry()

    def service(self, node: RaftNode, machine: Registry, options: dict[str, str]) -> IService:
        site = Site(Leases(node))
        set_tls(site, options.get("registry_tls", "mutual"))
        port = int(options.get("registry_port", 8877))
        return TCPServer(port, site, interface=options.get("registry_interface", "127.0.0.1"))

    def command_to_text(self, command: bytes) -> str:
        claim = Claim.FromString(command)
        return f"claim {claim.name} for {claim.owner}, {claim.seconds} s"


plugin = RegistryPlugin()
