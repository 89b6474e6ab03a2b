"""Which member's backup of an earlier state is downloaded."""

import pytest

from tests.support.admin_stub import SimulatedServers
from txraft.admin.client.admin_client import AdminClient
from txraft.admin.client.asking import Asker
from txraft.admin.problems import BadRequest
from txraft.errors import SnapshotRefused
from txraft.testing.world.cluster import Cluster

VERIFIED = {"state": "ready", "problem": ""}
NO_DIGEST = {"state": "ready", "problem": "the log has no later digest to compare with"}
# The words of release 0.10.
GAP = {"state": "ready", "problem": "no digest. If the cluster compares its replicas, try a server other than s1"}
REFUSED = {"state": "refused", "problem": "no history"}
REPLAYING = {"state": "running", "step": "replaying", "index": 2}
DROPPED = VERIFIED | {"verified_index": 2}
"""Its download is refused."""


class Discard:
    received = 0
    size = None

    def begin(self, size):
        self.size = size

    def write(self, data):
        self.received += len(data)


class Scripted:
    """`EarlierStates` that logs a small letter for a request, and a capital for a download."""

    reach = None

    def __init__(self, node, letter, answers, calls):
        self.node, self.letter, self.answers, self.calls = node, letter, answers, calls

    def prepare(self, *request):
        answer = self.answers[min(self.calls.count(self.letter), len(self.answers) - 1)]
        self.calls.append(self.letter)
        if isinstance(answer, Exception):
            raise answer
        return answer

    def take(self, id):
        self.calls.append(self.letter.upper())
        if self.answers == [DROPPED]:
            raise SnapshotRefused("no such backup")
        return self.node.snapshots.hold(1)


@pytest.mark.parametrize(
    ("scripts", "expected"),
    [
        (([GAP], [GAP], [VERIFIED]), "abcC"),
        (([GAP], [REPLAYING, VERIFIED], []), "ababB"),
        (([GAP], [NO_DIGEST], [REFUSED]), "abcaA"),
        (([GAP], [BadRequest("no")], [DROPPED]), "abcCaA"),
        (([GAP, REFUSED], [GAP], [REFUSED]), "abcabB"),
        (([NO_DIGEST], [], []), "aA"),
        (([GAP],), "aA"),
    ],
)
def test_a_member_with_a_gap_is_the_last_resort(scripts, expected):
    cluster = Cluster(seed=4, size=len(scripts))
    cluster.start()
    servers = SimulatedServers(cluster)
    cluster.elect()
    cluster.run(1)
    nodes = sorted(cluster.running(), key=lambda node: node is not cluster.leader())
    names = dict(zip("abc", (node.settings.server_id for node in nodes), strict=False))
    calls = []
    for node, letter, script in zip(nodes, names, scripts, strict=True):
        servers.admins[names[letter]].operations.earlier = Scripted(node, letter, script, calls)
    client = AdminClient(Asker(servers, servers.clock), [f"{names['a']}:29998"])
    answers = servers.result(client.backup_before(Discard(), {"index": 3}, None, lambda answer: None))
    assert "".join(calls) == expected
    assert answers[-1]["server_id"] == names[expected[-1].lower()]
