"""Real servers, each with its own hash seed, roll out a plugin whose results have sets or can't be sent."""

import contextlib

import pytest

from tests.support.plugin_rollouts import PluginCluster, ask
from tests.support.processes import wait_until
from tests.support.rollouts import Release

pytestmark = [pytest.mark.process, pytest.mark.full]

SHOP = """\
import json
from twisted.application.internet import TCPServer
from twisted.internet.protocol import Factory
from twisted.protocols.basic import LineReceiver
from zope.interface import implementer
from txraft.frontend import Plugin
from txraft.interfaces import IComparedMachine, IStateMachine

EDITION = "%s"

@implementer(IStateMachine, IComparedMachine)
class Book:
    digest_method = "1"
    count = 0

    def apply(self, first_index, commands, time_ms):
        self.count += len(commands)
        return [*map(self.query, commands)]

    def query(self, request):
        if request == b"new" and EDITION == "old":
            raise KeyError(request)
        return {"ann", "bob", "cy", "dee", "eve"} if request == b"set" else iter([EDITION])

    def digest(self, progress):
        return {"count": str(self.count).encode()}

    def snapshot(self):
        return [str(self.count).encode()]

    def restore(self, chunks):
        self.count = int(b"".join(chunks))

class ShopPlugin(Plugin):
    name, description = "shop", "Takes orders."

    def build(self, options):
        return Book()

    def service(self, node, machine, options):
        class Counter(LineReceiver):
            def lineReceived(self, line):
                kind, request = line.split()
                key = line if kind == b"keyed" else None
                asked = node.read(request) if kind == b"read" else node.propose(request, key=key)
                asked.addCallbacks(sorted, lambda failure: failure.type.__name__)
                asked.addCallback(lambda result: self.sendLine(json.dumps(result).encode()))

        return TCPServer(int(options["shop_port"]), Factory.forProtocol(Counter), interface="127.0.0.1")

Shop = ShopPlugin()
"""
OLD, NEW = (Release({"app/shop.py": SHOP % edition}) for edition in ("old", "new"))
NAMES = ["ann", "bob", "cy", "dee", "eve"]


def test_standbys_give_no_result_of_their_own_and_the_switch_copies_no_state(tmp_path):
    with contextlib.ExitStack() as stack:
        cluster = PluginCluster(tmp_path, stack, OLD, 3)
        stack.callback(lambda: print(cluster.logs()))
        *standbys, last = cluster.hosts
        wait_until(lambda: all(host.serves() for host in cluster.hosts), "all servers serve")
        assert ask(standbys[0], "keyed set") == NAMES
        for host in standbys:
            host.stop()
            host.start(NEW)
            wait_until(lambda host=host: ask(host, "keyed set") == NAMES, "the standby relays calls")
        calls = "plain lazy", "keyed lazy", "read lazy", "read new"
        errors = ["OutcomeUnknown", "AnswerNotKept", "Quarantined", "KeyError"]
        assert [ask(standbys[0], call) for call in calls] == errors
        last.stop()
        wait_until(lambda: ask(standbys[0], "read new") == ["new"], "the new code is active")
        assert [ask(host, "keyed set") for host in standbys] == [NAMES] * 2
        assert "sends the snapshot" not in cluster.logs()
